"""The epochs of restored data, and the leaders that descend from an earlier restore."""

import pytest

from tests.zab.kit import zx
from trioquorum.wire.zxid import EPOCH_MAX
from trioquorum.zab.gaps import Gap
from trioquorum.zab.restores import choose_epochs, predates_restore

NOW_MS = 1_800_000_000_000


def started_in(epoch):
    """Return the gaps of an ensemble whose first leader had ``epoch``, and which has elected another since."""
    return [Gap(zx("1.5"), zx(f"{epoch}.0")), Gap(zx(f"{epoch}.3"), zx(f"{epoch + 1}.0"))]


@pytest.mark.parametrize(("first_epoch", "predates"), [(8, True), (9, True), (10, False)])
def test_leader_predates_a_restore_if_one_of_its_epochs_is_at_or_below_the_restore_epoch(first_epoch, predates):
    assert predates_restore(started_in(first_epoch), restore_epoch=9) == predates


def test_data_that_was_not_restored_accepts_a_gap_in_epoch_0():
    # A standalone server records such a gap when a snapshot is installed while it runs.
    assert not predates_restore([Gap(3, 9, rollback=True)], restore_epoch=0)


def test_later_restore_rejects_the_ensemble_of_an_earlier_one_without_any_trace_of_it():
    earlier, later = choose_epochs(NOW_MS, 2, 0), choose_epochs(NOW_MS + 1000, 2, 0)
    assert later.accepted > earlier.accepted + 1
    assert predates_restore(started_in(earlier.accepted + 1), later.restore_epoch)
    assert not predates_restore(started_in(later.accepted + 1), later.restore_epoch)


def test_machines_of_one_restore_accept_each_other_although_the_clock_was_set_back():
    one, other = choose_epochs(0, 2, 500), choose_epochs(0, 2, 503)
    assert predates_restore(started_in(503), one.restore_epoch)
    assert not predates_restore(started_in(one.accepted + 1), other.restore_epoch)


@pytest.mark.parametrize(("now_ms", "used"), [(1 << 60, 0), (NOW_MS, EPOCH_MAX - 2)])
def test_restore_leaves_an_epoch_for_an_election(now_ms, used):
    epochs = choose_epochs(now_ms, 2, used)
    assert used < epochs.restore_epoch <= epochs.accepted < EPOCH_MAX
