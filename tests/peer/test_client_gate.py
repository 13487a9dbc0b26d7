"""What a service does bit by bit has an end for those who wait for it."""

from types import SimpleNamespace
from typing import Any

import trio
import trio.testing

from trioquorum.peer.client_gate import run_slices, wait_idle
from trioquorum.pipeline.slices import Slices


async def test_wait_idle_returns_under_continuous_work() -> None:
    slices = Slices()
    flushed: list[bool] = []
    service: Any = SimpleNamespace(flush=lambda: flushed.append(slices.busy))

    async def ask() -> None:
        while True:
            left = iter(range(3))
            slices.begin_in_order(lambda left=left: next(left, None) is None)
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_slices, service, slices)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(ask)
        with trio.fail_after(30):
            while len(flushed) < 10:
                await trio.lowlevel.checkpoint()
            assert all(flushed)
            await wait_idle(slices)
            assert not slices.busy
            flushed.clear()
            while not flushed:
                await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
