"""A leader reports why it cannot be established only once the obstacle has lasted, and then ever less often."""

import pytest

from tests.storage.kit import Heard, load
from trioquorum.events import PAUSE_S, VotersWithoutData
from trioquorum.peer.history_guard import FORGET_AFTER_S, REPORT_AFTER_S, HistoryGuard
from trioquorum.storage.epochs import Epochs
from trioquorum.storage.memory_disk import MemoryDisk
from trioquorum.zab.handshake import Obstacle

OBSTACLE = Obstacle(incomplete=(2,), missing=(3,), best=1)
OTHER_OBSTACLE = Obstacle(incomplete=(3,), missing=(2,), best=1)


@pytest.fixture
async def is_reported(mock_clock):
    """A function that waits, passes an obstacle to a guard, and returns whether the guard has reported it."""
    disk, heard = MemoryDisk(), Heard()
    guard = HistoryGuard(await load(disk), await Epochs.load(disk, 0), None, heard.events, lambda: 0, 1)

    def report(after_s, obstacle=OBSTACLE):
        mock_clock.jump(after_s)
        heard.all.clear()
        guard.report_obstacle(obstacle)
        return bool(heard.of(VotersWithoutData))

    return report


async def test_obstacle_is_reported_once_it_has_lasted(mock_clock, is_reported):
    assert not is_reported(0)
    assert not is_reported(REPORT_AFTER_S - 1)
    assert is_reported(1)
    assert not is_reported(0, OTHER_OBSTACLE)


async def test_lasting_obstacle_is_reported_at_doubling_intervals(mock_clock, is_reported):
    assert not is_reported(0)
    assert is_reported(REPORT_AFTER_S)
    assert [step for step in range(1, 15) if is_reported(PAUSE_S / 2)] == [2, 6, 14]


@pytest.mark.parametrize(("absent_s", "is_new"), [(FORGET_AFTER_S - 1, False), (FORGET_AFTER_S, True)])
async def test_obstacle_that_returns_after_a_long_time_must_last_again(mock_clock, is_reported, absent_s, is_new):
    assert not is_reported(0)
    assert is_reported(absent_s) != is_new
    assert is_reported(REPORT_AFTER_S) == is_new
