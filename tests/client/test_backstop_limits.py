"""Code that the asyncio backstop must not cancel, although it runs for longer than a session timeout after a loss."""

import asyncio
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


class Scenario:
    """The parts of a program. ``group`` encloses the block, and belongs to the holder's task."""

    def __init__(self):
        self.handle, self.group, self.has_finished = LockHandle("/lock/holder", 1), None, False

    async def check(self):
        await asyncio.sleep(LOSS_AT_S)
        self.handle.check()

    async def finish(self, seconds=3 * TIMEOUT_S):
        await asyncio.sleep(seconds)
        self.has_finished = True


async def with_finally(cleanup):
    try:
        await anyio.sleep_forever()
    finally:
        await cleanup()  # noqa: ASYNC102


async def swallow():
    with suppress(asyncio.CancelledError):
        await anyio.sleep_forever()


async def abandoned_child_in_finally(s):
    await asyncio.gather(s.check(), with_finally(s.finish))


async def abandoned_child_cleans_up_in_new_tasks(s):
    async def clean_up():
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(asyncio.wait_for(s.finish(), 100))

    await asyncio.gather(s.check(), with_finally(clean_up))


async def abandoned_child_in_anyio_shield(s):
    async def child():
        await swallow()
        with anyio.CancelScope(shield=True):
            await s.finish()

    await asyncio.gather(s.check(), child())


async def gather_fails_in_asyncio_shield(s):
    async def commit():
        with suppress(SessionExpiredError):
            await asyncio.gather(s.check(), s.finish())

    await asyncio.shield(commit())


async def gather_fails_in_a_handler(s):
    await with_finally(lambda: asyncio.gather(s.check(), s.finish()))


async def task_of_the_outer_group_reads_the_handle(s):
    async def monitor():
        with suppress(SessionExpiredError):
            await asyncio.gather(s.check())
        await s.finish()

    s.group.create_task(monitor())
    await swallow()
    await anyio.sleep_forever()


async def task_of_the_outer_group_has_its_own_cancellation(s):
    async def child():
        await swallow()
        await s.finish()

    async def service():
        with suppress(TimeoutError):
            async with asyncio.timeout(LOSS_AT_S):
                await asyncio.gather(child(), anyio.sleep_forever())

    s.group.create_task(service())
    await asyncio.gather(s.check(), with_finally(lambda: asyncio.sleep(5)), return_exceptions=True)


async def handler_drains_a_worker(s):
    worker = asyncio.create_task(s.finish())
    await with_finally(lambda: worker)


async def late_handler_cancels_a_helper(s):
    async def help_out():
        await swallow()
        await s.finish(TIMEOUT_S - 1)

    async def clean_up():
        await asyncio.sleep(2 * TIMEOUT_S)
        helper.cancel()
        await helper

    helper = asyncio.create_task(help_out())
    await with_finally(clean_up)


async def child_of_a_failing_group_in_finally(s):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(s.check())
        tasks.create_task(with_finally(s.finish))


async def holder_continues_after_the_block(s):
    s.after_block = s.finish
    await asyncio.gather(s.check(), with_finally(lambda: asyncio.sleep(2 * TIMEOUT_S)))


SCENARIOS = [
    abandoned_child_in_finally,
    abandoned_child_cleans_up_in_new_tasks,
    abandoned_child_in_anyio_shield,
    gather_fails_in_asyncio_shield,
    gather_fails_in_a_handler,
    task_of_the_outer_group_reads_the_handle,
    task_of_the_outer_group_has_its_own_cancellation,
    handler_drains_a_worker,
    late_handler_cancels_a_helper,
    child_of_a_failing_group_in_finally,
    holder_continues_after_the_block,
]


@pytest.mark.parametrize("timer_delay_s", [-0.001, 0.001])
@pytest.mark.parametrize("body", SCENARIOS)
def test_the_program_finishes(body, timer_delay_s):
    async def main():
        loop, s = asyncio.get_running_loop(), Scenario()
        s.handle._hold, s.after_block = Hold(lease := Lease(loop.time)), anyio.lowlevel.checkpoint
        lease.timeout_s, lease.expires_at = TIMEOUT_S, LOSS_AT_S
        loop.call_at(LOSS_AT_S + timer_delay_s, s.handle._hold.lose, "lost")
        async with asyncio.TaskGroup() as group:
            s.group = group
            with pytest.raises(SessionExpiredError):
                async with while_held(s.handle):
                    await body(s)
            await s.after_block()
        await asyncio.sleep(5 * TIMEOUT_S)
        assert s.has_finished

    run("asyncio", main)
