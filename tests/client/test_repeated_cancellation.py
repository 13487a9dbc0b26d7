"""When asyncio code that has lost its lock is cancelled, and cancelled again. Virtual time makes the times exact."""

import asyncio
import math
from contextlib import asynccontextmanager, suppress
from functools import partial

import anyio
import pytest

from tests.client.kit import run
from trioquorum.client import SessionExpiredError
from trioquorum.client.asyncio_support.backstop import REPEAT_INTERVAL_S, REPEATS_PER_INTERVAL_MAX
from trioquorum.client.leases.lease import Lease
from trioquorum.client.leases.loss import Hold
from trioquorum.client.recipes import LockHandle
from trioquorum.client.recipes.places import while_held
from trioquorum.client.tasks import cancel_scope
from trioquorum.errors import Code

TIMEOUT_S = 10
LOSS_AT_S = 1


def new_handle(path="/lock/holder"):
    lease = Lease(asyncio.get_running_loop().time)
    lease.timeout_s, lease.expires_at = TIMEOUT_S, math.inf
    handle = LockHandle(path, 1)
    handle._hold = Hold(lease)
    return handle


def play(work, cause="loss"):
    """Run ``work(handle)`` under a lock, and stop it. Return how long it continued, and the class of its exception."""
    results = []

    async def hold(handle, handover):
        with handover:
            async with while_held(handle):
                await work(handle)

    async def main():
        handle, handover = new_handle(), cancel_scope()
        task = asyncio.create_task(hold(handle, handover), name="worker")
        if cause == "stall":  # The lease has lapsed when the process resumes, but the client has yet to notice.
            handle._hold.lease.expires_at = LOSS_AT_S
        await asyncio.sleep(LOSS_AT_S + (0.001 if cause == "stall" else 0))
        handover.cancel() if cause == "handover" else handle._hold.lose("lost")
        if cause == "loss and cancel":
            task.cancel()
        await asyncio.wait([task])
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        results.extend((round(anyio.current_time() - LOSS_AT_S, 2), error and type(error)))

    run("asyncio", main)
    return tuple(results)


def forever():
    return asyncio.Event().wait()


async def in_task_group(work):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(work)
        tasks.create_task(forever())


async def in_generator(work):
    async def generate():  # noqa: ASYNC900
        yield await work

    async for _ in generate():
        pass


NESTINGS = {
    "plain": lambda work: work,
    "task": asyncio.ensure_future,
    "gather": lambda work: asyncio.gather(work, forever(), return_exceptions=True),
    "task group": in_task_group,
    "generator": in_generator,
}


async def swallow_once():
    with suppress(asyncio.CancelledError):
        await forever()


async def suppresses():
    await swallow_once()
    await forever()


async def uncancels():
    await swallow_once()
    asyncio.current_task().uncancel()
    await forever()


async def keeps_the_exception():
    try:
        await forever()
    except asyncio.CancelledError as error:  # noqa: ASYNC103
        kept = error
    await forever()
    return kept


async def replaces_the_exception():
    try:
        try:
            await forever()
        finally:
            raise OSError
    except OSError:
        await forever()


async def swallows_nearly_always():
    while True:
        await swallow_once()
        await asyncio.sleep(0.01)


SWALLOWERS = [suppresses, uncancels, keeps_the_exception, replaces_the_exception, swallows_nearly_always]


@pytest.mark.parametrize("cause", ["loss", "handover"])
@pytest.mark.parametrize("nesting", NESTINGS)
@pytest.mark.parametrize("work", SWALLOWERS)
def test_a_swallowed_cancellation_is_repeated_after_one_timeout(work, nesting, cause, caplog):
    assert play(lambda _: NESTINGS[nesting](work()), cause) == (
        TIMEOUT_S,
        SessionExpiredError if cause == "loss" else None,
    )
    (warning,) = caplog.messages
    assert "/lock/holder" in warning
    assert "'worker'" in warning or nesting not in ("plain", "generator")


async def finally_clause():
    try:
        await forever()
    finally:
        await asyncio.sleep(3 * TIMEOUT_S)  # noqa: ASYNC102


async def nested_handler():
    try:
        await forever()
    except asyncio.CancelledError:
        try:
            raise OSError  # noqa: ASYNC104
        except OSError:
            await asyncio.sleep(3 * TIMEOUT_S)  # noqa: ASYNC102
        raise


async def context_manager():
    @asynccontextmanager
    async def consumer():
        try:
            yield
        finally:
            await asyncio.sleep(3 * TIMEOUT_S)  # noqa: ASYNC102

    async with consumer():
        await forever()


async def anyio_shield():
    await swallow_once()
    with anyio.CancelScope(shield=True):
        await asyncio.sleep(3 * TIMEOUT_S)


async def handler_of_the_repeated_cancellation():
    await swallow_once()
    try:
        await forever()
    finally:
        await asyncio.sleep(2 * TIMEOUT_S)  # noqa: ASYNC102


CLEANUPS = [finally_clause, nested_handler, context_manager, anyio_shield, handler_of_the_repeated_cancellation]


@pytest.mark.parametrize("nesting", NESTINGS)
@pytest.mark.parametrize("work", CLEANUPS)
def test_cleanup_is_never_interrupted(work, nesting, caplog):
    assert play(lambda _: NESTINGS[nesting](work())) == (3 * TIMEOUT_S, SessionExpiredError)
    assert len(caplog.messages) == (work is handler_of_the_repeated_cancellation)


def test_a_handler_of_the_loss_that_began_after_a_swallowed_cancellation_completes():
    async def work(handle):
        await swallow_once()
        try:
            await asyncio.sleep(TIMEOUT_S - 1)
            handle.check()
        finally:
            await asyncio.sleep(5)  # noqa: ASYNC102

    assert play(work) == (TIMEOUT_S + 4, SessionExpiredError)


def test_a_loop_that_swallows_every_cancellation_does_not_spin(caplog):
    async def work(_):
        for _ in range(1 + 3 * REPEATS_PER_INTERVAL_MAX):
            await swallow_once()

    assert play(work) == (TIMEOUT_S + 2 * REPEAT_INTERVAL_S, SessionExpiredError)
    assert len(caplog.messages) == 1


async def check_at_the_loss(handle):
    await asyncio.sleep(LOSS_AT_S)
    handle.check()


@pytest.mark.parametrize("nesting", ["plain", "task", "task group", "generator"])
@pytest.mark.parametrize("cleanup_s", [TIMEOUT_S - 1, 3 * TIMEOUT_S])
def test_the_cancellation_waits_up_to_one_timeout_for_code_that_has_seen_the_loss(cleanup_s, nesting):
    async def work(handle):
        try:
            await NESTINGS[nesting](check_at_the_loss(handle))
        finally:
            await asyncio.sleep(cleanup_s)  # noqa: ASYNC102

    assert play(work, "stall") == (min(cleanup_s, TIMEOUT_S), SessionExpiredError)


def test_a_loss_that_only_another_task_has_seen_postpones_nothing():
    async def monitor(handle):
        await asyncio.sleep(LOSS_AT_S)
        assert handle.lost

    async def work(handle):
        await asyncio.gather(monitor(handle), forever())

    assert play(work, "stall") == (0, SessionExpiredError)


def test_cleanup_between_two_lost_locks_completes():
    async def work(outer):
        inner = new_handle("/inner/holder")
        inner._hold.lease.expires_at = LOSS_AT_S
        try:
            async with while_held(inner):
                await asyncio.sleep(LOSS_AT_S)
                assert inner.lost
        finally:
            await asyncio.sleep(5)  # noqa: ASYNC102

    assert play(work, "stall") == (5, SessionExpiredError)


def test_the_loss_of_an_inner_lock_leaves_the_outer_block_alone():
    async def work(outer):
        inner = new_handle("/inner/holder")
        asyncio.get_running_loop().call_soon(inner._hold.lose, "lost")
        with pytest.raises(SessionExpiredError):
            async with while_held(inner):
                await suppresses()
        await asyncio.sleep(3 * TIMEOUT_S)
        outer._hold.lose("lost")
        await swallow_once()
        await asyncio.sleep(TIMEOUT_S - 1)

    async def main():
        with pytest.raises(SessionExpiredError):
            async with while_held(outer := new_handle()):
                await work(outer)
        assert (anyio.current_time(), asyncio.current_task().cancelling()) == (5 * TIMEOUT_S - 1, 0)

    run("asyncio", main)


@pytest.mark.parametrize("cause", ["loss", "handover"])
@pytest.mark.parametrize("is_caught", [False, True])
@pytest.mark.parametrize("lead", range(-3, 4))
def test_a_failing_task_group_causes_no_cancellation_that_nobody_sent(lead, is_caught, cause):
    """The child fails ``lead`` turns of the event loop before the block is told to stop."""

    async def after_turns(turns, action):
        for _ in range(3 + turns):
            await asyncio.sleep(0)
        action()

    def fail():
        raise SessionExpiredError(Code.SESSIONEXPIRED)

    async def hold(handle, handover):
        stop = handover.cancel if cause == "handover" else partial(handle._hold.lose, "lost")
        with suppress(SessionExpiredError, ExceptionGroup), handover:
            async with while_held(handle):
                stopper = asyncio.create_task(after_turns(lead, stop))
                with suppress(*[ExceptionGroup] * is_caught):
                    await in_task_group(after_turns(0, fail))
        await stopper

    async def main():
        await asyncio.wait([task := asyncio.create_task(hold(new_handle(), cancel_scope()))])
        assert not task.cancelled()
        task.result()

    run("asyncio", main)


def test_the_program_keeps_its_own_cancellation_if_the_work_catches_it_at_a_loss():
    async def work(_):
        await swallow_once()
        await asyncio.sleep(1)

    assert play(work, "loss and cancel") == (1, asyncio.CancelledError)
