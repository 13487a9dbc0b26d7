"""The history that a replica protects, and the leaders that it vouches for."""

import pytest

from tests.zab.kit import zx
from trioquorum.zab.losses import Loss, LossKind
from trioquorum.zab.standing import Standing, vouches_for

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


@pytest.mark.parametrize(("leader_zxid", "vouches"), [("1.8", False), ("1.9", True), ("1.10", True)])
def test_damaged_replica_vouches_for_a_leader_that_has_all_that_its_files_may_hold(leader_zxid, vouches):
    damaged = Standing(last_zxid=0, current_epoch=1, damaged_up_to=zx("1.9"), loss=LOSS)
    assert vouches_for(damaged, 1, zx(leader_zxid), in_every_quorum=False) == vouches
