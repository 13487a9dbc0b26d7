"""Runs a handwritten asyncio program in virtual time, under a lock that is then lost."""

import asyncio
import math
from contextlib import suppress

import anyio
import pytest

from tests.client.kit import run
from trioquorum.client import SessionExpiredError
from trioquorum.client.leases.lease import Lease
from trioquorum.client.leases.loss import Hold
from trioquorum.client.recipes import LockHandle
from trioquorum.client.recipes.places import while_held

TIMEOUT_S = 10
LOSS_AT_S = 1
STEP_S = 0.1


class Program:
    """The parts from which a test builds the code under a lock."""

    def __init__(self, handle):
        self.handle, self.stopped_at, self.is_cleaned, self.tasks = handle, LOSS_AT_S, False, []

    async def compute(self):
        """Return at the moment at which the lease lapses."""
        await asyncio.sleep(LOSS_AT_S)

    async def check(self):
        await self.compute()
        self.handle.check()

    async def poll(self):
        while not self.handle.lost:
            await self.compute()

    async def work(self):
        self.stopped_at = math.inf
        try:
            await anyio.sleep_forever()
        finally:
            self.stopped_at = anyio.current_time()

    async def swallow_and_work(self):
        with suppress(asyncio.CancelledError):
            await anyio.sleep_forever()
        await self.work()

    async def clean_up(self):
        await asyncio.sleep(5 * STEP_S)
        self.is_cleaned = True

    def start(self, function):
        self.tasks.append(asyncio.create_task(function()))
        return self.tasks[-1]


def play(body, timer_delay_s=0.001):
    """Run ``body(program)`` under a lock. Return how long the work outlived the lock, and whether cleanup completed."""
    results = []

    async def hold(program):
        with pytest.raises(SessionExpiredError):
            async with while_held(program.handle):
                await body(program)

    async def main():
        loop, handle = asyncio.get_running_loop(), LockHandle("/lock/holder", 1)
        handle._hold = Hold(lease := Lease(loop.time))
        lease.timeout_s, lease.expires_at = TIMEOUT_S, LOSS_AT_S
        loop.call_at(LOSS_AT_S + timer_delay_s, handle._hold.lose, "lost")
        holder = asyncio.create_task(hold(program := Program(handle)))
        await asyncio.sleep(5 * TIMEOUT_S)
        results.extend((round(program.stopped_at - LOSS_AT_S, 2), program.is_cleaned))
        if holder.done():
            holder.result()
        for task in program.tasks:  # ``asyncio.run`` could not cancel a long chain that awaits one of them.
            task.cancel()
        await asyncio.sleep(STEP_S)

    run("asyncio", main)
    return tuple(results)
