"""The zxid below which a replica refuses to discard its history."""

import pytest

from tests.zab.kit import zx
from trioquorum.zab.losses import Loss, LossKind
from trioquorum.zab.standing import Standing

LOSS = Loss(LossKind.UNSPECIFIED, "the log is lost", usable=False)


@pytest.mark.parametrize(
    ("state", "protected"),
    [
        pytest.param({"snapshot_zxid": zx("1.5")}, "1.3", id="a complete replica trusts its origin file"),
        pytest.param({"snapshot_zxid": zx("1.5"), "loss": LOSS}, "1.5", id="without a log the snapshot counts"),
        pytest.param({"snapshot_zxid": zx("1.2"), "loss": LOSS}, "1.3", id="an older snapshot does not"),
        pytest.param({"snapshot_zxid": zx("2.0"), "loss": LOSS}, "1.3", id="an epoch's start is no transaction"),
        pytest.param({"last_zxid": zx("1.2"), "loss": LOSS}, "1.2", id="lost transactions are not protected"),
        pytest.param({"last_zxid": 0, "damaged_up_to": zx("1.9")}, "1.3", id="damaged files may still hold them"),
    ],
)
def test_protected_zxid(state, protected):
    assert Standing(**{"last_zxid": zx("2.7"), "committed": zx("1.3")} | state).protected_zxid == zx(protected)
