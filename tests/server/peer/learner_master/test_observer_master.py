"""The heartbeats between a follower and the observers that replicate from it, counted in virtual time."""

from itertools import pairwise

import pytest
import trio

from tests.simulator.kit import events_of
from trioquorum.config import Settings
from trioquorum.events import LearnerLeft, LearnerSynced
from trioquorum.server.peer.learner_master.handler import LearnerHandler
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork

MASTER, OBSERVER = 1, 4
SETTINGS = Settings(tick_time_ms=1000, sync_limit_ticks=3)


@pytest.fixture
async def ensemble():
    async with open_ensemble(MemoryNetwork(), observers=2, observer_masters=[MASTER], settings=SETTINGS) as ensemble:
        await ensemble.wait_serving()
        assert ensemble.peers[OBSERVER].established.master == MASTER != ensemble.leader()
        yield ensemble


async def test_heartbeats_are_sent_every_half_tick(autojump_clock, ensemble, monkeypatch):
    sent, ping = [], LearnerHandler.ping

    def record_ping(handler, *args, **kwargs):
        if handler.sid == OBSERVER:
            sent.append(trio.current_time())
        ping(handler, *args, **kwargs)

    monkeypatch.setattr(LearnerHandler, "ping", record_ping)
    await trio.sleep(4)
    assert {round(after - before, 3) for before, after in pairwise(sent)} == {0.5}


async def test_silent_observer_is_dropped_after_the_sync_limit(autojump_clock, ensemble):
    await trio.sleep(5)
    assert not events_of(ensemble, LearnerLeft, MASTER)
    ensemble.network.cut(f"peer{MASTER}", f"peer{OBSERVER}")
    cut_at = trio.current_time()
    await ensemble.wait_until(lambda: bool(events_of(ensemble, LearnerLeft, MASTER)))
    # The last heartbeat arrived up to half a tick before the cut, and silence is checked once per tick.
    assert SETTINGS.sync_limit_ticks - 0.5 <= trio.current_time() - cut_at <= SETTINGS.sync_limit_ticks + 1


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("delay_s", [0.1, 0.35, 0.6, 0.85])
async def test_observer_that_falls_silent_right_after_its_sync_is_dropped_in_time(autojump_clock, ensemble, delay_s):
    """The other observer keeps the ticks running, so the delays end the sync in different parts of a tick."""
    synced_at = []

    def cut_once_synced(sid, event):
        if sid == MASTER and isinstance(event, LearnerSynced):
            synced_at.append(trio.current_time())
            ensemble.network.cut(f"peer{MASTER}", f"peer{OBSERVER}")

    await ensemble.stop(OBSERVER)
    await trio.sleep(delay_s)
    ensemble.subscribe(cut_once_synced)
    await ensemble.start(OBSERVER)
    await ensemble.wait_until(lambda: len(events_of(ensemble, LearnerLeft, MASTER)) == 2)
    assert SETTINGS.sync_limit_ticks <= trio.current_time() - synced_at[0] <= SETTINGS.sync_limit_ticks + 1
