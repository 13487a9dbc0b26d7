"""The client's background tasks: they survive the cancellation of user code, and end when the client is closed.

On Trio a shield blocks every cancellation, so they are children of the block that opened the client. asyncio has no
such shield: ``asyncio.timeout``, ``wait_for``, ``TaskGroup``, Ctrl-C and the end of ``asyncio.run`` all call
``Task.cancel``, which anyio cannot block. There they are tasks of a special class, and the block only waits for them.
So the block may also be entered in one task and exited in another, as fixtures do. ``asyncio_support.tasks`` is
imported only under asyncio.
"""

import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, NamedTuple, cast

import anyio
from anyio.abc import TaskGroup

from trioquorum.client.failures import common_reason, reraise
from trioquorum.client.leases.loss import HeldLock
from trioquorum.system.introspection.loops import on_trio


@asynccontextmanager
async def task_group() -> AsyncIterator[TaskGroup]:
    """Open a task group that re-raises a single exception, including ``SystemExit``, without an exception group.

    Session expiry or connection loss is also raised as one exception, however many tasks it affects. An exception
    replaces a simultaneous cancellation from outside, which Trio raises again at the next checkpoint.
    """
    alone: BaseException | None = None
    try:
        async with anyio.create_task_group() as tasks:
            yield tasks
    except BaseExceptionGroup as group:
        errors = group.split(anyio.get_cancelled_exc_class())[1] or group
        alone = errors.exceptions[0] if len(errors.exceptions) == 1 else common_reason(errors)
        if alone is None:
            raise
    if alone is not None:
        reraise(alone)


def cancel_scope(lock: HeldLock | None = None) -> anyio.CancelScope:
    """Return a scope for the program's code. It cancels every ``await`` on Trio, and at first only one on asyncio.

    Pass ``lock`` for the block that holds it; ``asyncio_support.scopes`` then makes sure that the block ends.
    """
    if on_trio():
        return anyio.CancelScope()
    from trioquorum.client.asyncio_support.scopes import OneShotScope
    from trioquorum.client.asyncio_support.tasks import is_client_task

    return anyio.CancelScope() if is_client_task() else cast("anyio.CancelScope", OneShotScope(lock))


class Background(NamedTuple):
    """A group of background tasks. A failing task cancels the others, and its exception propagates from the block."""

    start_soon: Callable[..., object]
    """Runs an async function with the given arguments in a new task."""
    cancel: Callable[[], None]
    """Cancels all tasks of the group."""


def loop_getter() -> Callable[[], object]:
    """Return a fast function that identifies the running event loop; without one it raises RuntimeError."""
    if on_trio():
        return cast("Callable[[], object]", sys.modules["trio"].lowlevel.current_trio_token)
    return cast("Callable[[], object]", sys.modules["asyncio"].get_running_loop)


@asynccontextmanager
async def background() -> AsyncIterator[Background]:
    """Open a ``Background`` group inside a client task. The body of the block must only start tasks, not wait."""
    if on_trio():
        async with task_group() as tasks:
            yield Background(tasks.start_soon, tasks.cancel_scope.cancel)
    else:
        from trioquorum.client.asyncio_support.tasks import Group

        async with Group() as group:
            yield Background(group.start_soon, group.cancel)


def beside(
    main: Callable[[], Coroutine[Any, Any, None]],
    leave: Callable[[], object],
    on_cancelled: Callable[[], object],
    *,
    alone: bool = False,
) -> AbstractAsyncContextManager[None]:
    """Run ``main`` in the background during the user's block; on exit, call ``leave``, which must make it return.

    An exception from ``main`` cancels the block and propagates from it. On asyncio a block that is ``alone`` has no
    task of its own and is not cancelled. ``on_cancelled`` is called when all tasks of the program are cancelled, in
    which case the block may never be exited.
    """
    if on_trio():
        return _run_in_background_on_trio(main, leave)
    from trioquorum.client.asyncio_support.tasks import BackgroundRunner

    return BackgroundRunner(main, leave, on_cancelled, alone=alone)


@asynccontextmanager
async def _run_in_background_on_trio(
    main: Callable[[], Coroutine[Any, Any, None]], leave: Callable[[], object]
) -> AsyncIterator[None]:
    async def shielded() -> None:
        with anyio.CancelScope(shield=True):
            await main()

    async with task_group() as tasks:
        tasks.start_soon(shielded)
        try:
            yield
        finally:
            leave()
