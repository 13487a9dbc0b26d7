"""Timers that share wake-ups."""

import pytest
import trio

from trioquorum.system.polling.timers import sleep_aligned


@pytest.mark.parametrize("period_s", [0.1, 1 / 3, 1.0, 5.0])
@pytest.mark.parametrize("clock_s", [0, 123_456.789, 3e8])
async def test_tasks_that_start_apart_wake_together_once_per_period(autojump_clock, period_s, clock_s):
    autojump_clock.jump(clock_s)
    await sleep_aligned(period_s)
    began, woken = trio.current_time(), set()

    async def sample(delay_s):
        await trio.sleep(delay_s)
        for _ in range(20):
            await sleep_aligned(period_s)
            woken.add(trio.current_time())

    async with trio.open_nursery() as nursery:
        for fraction in (0, 0.3, 0.9):
            nursery.start_soon(sample, fraction * period_s)
    assert [round((at - began) / period_s, 3) for at in sorted(woken)] == list(range(1, 21))
