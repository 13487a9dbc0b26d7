"""The tasks that a client needs for itself: they outlive whatever cancels its user, and end when it is closed.

Trio's shield holds every cancellation back, so there they are children of the block that opened the client. asyncio has
no such thing: ``asyncio.timeout``, ``wait_for``, ``TaskGroup``, Ctrl-C and ``asyncio.run`` at its end all call
``Task.cancel``, which no shield of anyio stops. There they are tasks of their own kind, and the block only waits for
them. So it may also begin in one task and end in another, as fixtures do. ``asyncio_tasks`` is loaded only where
asyncio runs.
"""

import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final, Protocol

import anyio
from anyio.abc import TaskGroup

from trioquorum.errors import Code, RequestFailed, leaves

_GRAVEST_FIRST: Final = (Code.SESSIONEXPIRED, Code.CONNECTIONLOSS, Code.REQUESTTIMEOUT)
"""What a server that is lost means for several tasks at once: all of them have the same reason."""


@asynccontextmanager
async def task_group() -> AsyncIterator[TaskGroup]:
    """A task group; what is raised alone, ``SystemExit`` and the like too, leaves it as itself, not in a group.

    So does the end of a session, or of a connection, however many tasks it reaches.
    """
    alone: BaseException | None = None
    try:
        async with anyio.create_task_group() as tasks:
            yield tasks
    except BaseExceptionGroup as group:
        alone = group.exceptions[0] if len(group.exceptions) == 1 else _common_reason(group)
        if alone is None:
            raise
    if alone is not None:  # raised out here, its own context stays as it is
        raise alone


def _common_reason(group: BaseExceptionGroup[BaseException]) -> BaseException | None:
    found = {error.code if isinstance(error, RequestFailed) else None: error for error in leaves(group)}
    return found[min(found, key=_GRAVEST_FIRST.index)] if found.keys() <= set(_GRAVEST_FIRST) else None


class Background(Protocol):
    """Tasks that run together; one that fails cancels the others, and its error leaves the block."""

    def start_soon(self, work: Callable[..., Coroutine[Any, Any, Any]], /, *args: Any) -> object:
        """Run ``work`` in a task of its own."""

    def cancel(self) -> None:
        """Cancel all of them."""


class _Children:
    """Tasks of Trio."""

    def __init__(self, tasks: TaskGroup) -> None:
        self._tasks = tasks

    def start_soon(self, work: Callable[..., Coroutine[Any, Any, Any]], /, *args: Any) -> object:
        return self._tasks.start_soon(work, *args)

    def cancel(self) -> None:
        self._tasks.cancel_scope.cancel()


def on_trio() -> bool:
    """Whether this runs under Trio; who does not use it does not import it."""
    trio = sys.modules.get("trio")
    return trio is not None and bool(trio.lowlevel.in_trio_run())


@asynccontextmanager
async def background() -> AsyncIterator[Background]:
    """Run tasks of the client's own, in another one of them. The block itself must only start them, and not wait."""
    if on_trio():
        async with task_group() as tasks:
            yield _Children(tasks)
    else:
        from trioquorum.client.asyncio_tasks import Group

        async with Group() as group:
            yield group


def beside(
    life: Callable[[], Coroutine[Any, Any, None]],
    leave: Callable[[], object],
    on_cancelled: Callable[[], object],
    *,
    alone: bool = False,
) -> AbstractAsyncContextManager[None]:
    """Run ``life`` during the user's block, at whose end ``leave`` must let it come to its own end soon.

    What ``life`` raises cancels the block and leaves it. On asyncio a block that is ``alone`` is not cancelled: it has
    no task of its own. ``on_cancelled`` is called when all tasks of the program are cancelled: then perhaps nobody ends
    the block.
    """
    if on_trio():
        return _beside_on_trio(life, leave)
    from trioquorum.client.asyncio_tasks import Beside

    return Beside(life, leave, on_cancelled, alone=alone)


@asynccontextmanager
async def _beside_on_trio(
    life: Callable[[], Coroutine[Any, Any, None]], leave: Callable[[], object]
) -> AsyncIterator[None]:
    async def shielded() -> None:
        with anyio.CancelScope(shield=True):
            await life()

    async with task_group() as tasks:
        tasks.start_soon(shielded)
        try:
            yield
        finally:
            leave()
