"""The timers and heartbeats of an idle ensemble, counted in virtual time."""

from itertools import pairwise

import pytest
import trio

from trioquorum.config import Settings
from trioquorum.server.peer.learner_master.handler import LearnerHandler
from trioquorum.testing import open_ensemble
from trioquorum.tree.sessions import SessionTracker
from trioquorum_transports.memory import MemoryNetwork


class StepRecorder(trio.abc.Instrument):
    def __init__(self):
        self.times, self.tasks = set(), set()

    def before_task_step(self, task):
        self.times.add(trio.current_time())
        self.tasks.add(task.name)


async def test_idle_tasks_sleep_or_share_wake_ups(autojump_clock):
    async with open_ensemble(MemoryNetwork(), peers=3, settings=Settings()) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/a")
        await trio.sleep(7)
        trio.lowlevel.add_instrument(steps := StepRecorder())
        await trio.sleep(20)
        trio.lowlevel.remove_instrument(steps)
    assert "health" in steps.tasks
    assert not steps.tasks & {"slow flushes", "leader monitor"}
    assert len(steps.times) <= 5 * 20


@pytest.mark.parametrize(
    ("min_timeout_ms", "sync_limit", "interval_s"), [(0, 5, 0.1), (799, 5, 0.1), (800, 4, 0.1), (800, 5, 0.2)]
)
async def test_heartbeat_interval_follows_the_shortest_timeout(
    autojump_clock, monkeypatch, min_timeout_ms, sync_limit, interval_s
):
    sent, ping = set(), LearnerHandler.ping

    def record_ping(*args, **kwargs):
        sent.add(trio.current_time())
        ping(*args, **kwargs)

    settings = Settings(tick_time_ms=200, min_session_timeout_ms=min_timeout_ms, sync_limit_ticks=sync_limit)
    async with open_ensemble(MemoryNetwork(), peers=3, settings=settings) as ensemble:
        await ensemble.wait_serving()
        monkeypatch.setattr(LearnerHandler, "ping", record_ping)
        await trio.sleep(3)
        assert {round(after - before, 3) for before, after in pairwise(sorted(sent))} == {interval_s}


def test_tracker_notices_a_shorter_timeout_granted_by_another_server():
    tracker = SessionTracker(200)
    tracker.add(1, 2000, 0)
    assert tracker.shortest_timeout_ms == 2000
    tracker.touch(1, 10, 400)
    tracker.add(2, 3000, 20)
    assert tracker.shortest_timeout_ms == 400
