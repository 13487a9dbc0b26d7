"""A peer's health measurements of its own machine."""

import pytest
import trio
from trio.testing import MockClock

from trioquorum.events import Event, Events, StandsStill
from trioquorum.limits import Limits
from trioquorum.server.peer.upkeep.health import POLL_S, Health
from trioquorum.server.pipeline.stats import ServerStats
from trioquorum.server.storage.log_queue import LogQueue


@pytest.mark.parametrize("computes", [False, True])
async def test_late_timer_counts_as_stall_unless_loop_was_busy(autojump_clock: MockClock, computes: bool) -> None:
    said: list[Event] = []
    events, stats, cpu_s = Events(said.append), ServerStats(), [0.0]
    log = LogQueue(0, Limits(), events, 0, trio.current_time, list, list)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Health(log, stats, events, 0.5, lambda: cpu_s[0]).watch)
        for _ in range(5):
            await trio.sleep(4 * POLL_S + 0.001)
            autojump_clock.jump(1.5)
            cpu_s[0] += 1.5 * computes
        await trio.sleep(0.001)
        assert stats.standstill_ms == pytest.approx(0 if computes else 1000, abs=10)
        await trio.sleep(20)
        assert stats.standstill_ms == 0
        assert [type(event) for event in said] == ([] if computes else [StandsStill])
        nursery.cancel_scope.cancel()
