"""How rounds wait for their descriptors: by an epoll of their own or, where the system has none, by Trio's waiting."""

import select
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final, cast

import trio

if TYPE_CHECKING:
    Epoll = select.epoll


PASSED_OVER_MAX: Final = 8
"""So many rounds in a row may begin while a task waits for its turn."""

_TRIOS_EPOLL: Final = attrgetter("_core._run.GLOBAL_RUN_CONTEXT.runner.io_manager._epoll")
"""Of the ``trio`` module. Nothing public tells that a task could go on, short of a turn of Trio's loop."""


class TrioPoll:
    """As much of an epoll as rounds use. ``poll`` asks the system; between rounds a task waits for each descriptor."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self._masks: dict[int, int] = {}
        self._waits: dict[int, trio.CancelScope] = {}
        self._nursery: trio.Nursery | None = None
        self._ready = trio.Event()

    def register(self, fd: int, mask: int) -> None:
        """Begin to wait for ``fd``."""
        self._poll.register(fd, mask)
        self._masks[fd] = mask
        self._wait_for(fd)

    def modify(self, fd: int, mask: int) -> None:
        """Wait for something else with ``fd``."""
        self._forget(fd)
        self._poll.modify(fd, mask)
        self._masks[fd] = mask
        self._wait_for(fd)

    def unregister(self, fd: int) -> None:
        """Wait for ``fd`` no longer."""
        self._forget(fd)
        self._poll.unregister(fd)
        del self._masks[fd]

    def poll(self, timeout: float) -> list[tuple[int, int]]:
        """What is ready, after at most ``timeout`` seconds."""
        return self._poll.poll(timeout * 1000)

    def close(self) -> None:
        """Nothing is held."""

    def _wait_for(self, fd: int) -> None:
        if self._nursery is not None and fd not in self._waits:
            scope = self._waits[fd] = trio.CancelScope()
            self._nursery.start_soon(self._wait, fd, self._masks[fd], scope, name="poll")

    def _forget(self, fd: int) -> None:
        scope = self._waits.pop(fd, None)
        if scope is not None:
            scope.cancel(reason="it is polled for something else")

    async def _wait(self, fd: int, mask: int, scope: trio.CancelScope) -> None:
        with scope:
            await trio.lowlevel.checkpoint()  # By now it may be closed.
            if mask == select.POLLIN | select.POLLOUT:
                await wait_any((trio.lowlevel.wait_readable, fd), (trio.lowlevel.wait_writable, fd))
            elif mask:
                await (trio.lowlevel.wait_readable if mask & select.POLLIN else trio.lowlevel.wait_writable)(fd)
            else:
                await trio.sleep_forever()
            if self._waits.get(fd) is scope:
                del self._waits[fd]
                self._ready.set()

    async def wait(self) -> None:
        """Wait until something is ready."""
        self._ready = trio.Event()
        for fd in self._masks:
            self._wait_for(fd)
        await self._ready.wait()

    @asynccontextmanager
    async def waiting(self) -> AsyncIterator[None]:
        """The block in which ``wait`` may be called."""
        async with trio.open_nursery() as self._nursery:
            try:
                yield
            finally:
                self._nursery.cancel_scope.cancel(reason="nobody works the rounds")
                self._nursery = None
                self._waits.clear()


async def wait_any(*waits: tuple[Callable[[int], Awaitable[None]], int]) -> None:
    """Wait until one of these calls returns; the others are cancelled."""
    async with trio.open_nursery() as nursery:

        async def wait(call: Callable[[int], Awaitable[None]], fd: int) -> None:
            await call(fd)
            nursery.cancel_scope.cancel(reason="another one is ready")

        for call, fd in waits:
            nursery.start_soon(wait, call, fd, name="poll")


class EpollBesideTrio:
    """An epoll that waits for descriptors of tasks as well, so that rounds may stay for longer than without.

    One call waits for everything: Trio's epoll stands in this one. Trio in turn waits between rounds for ``fileno``, so
    that has to be another epoll with the same descriptors: the two would be a ring otherwise.
    """

    def __init__(self, tasks: "Epoll") -> None:
        """``tasks`` is what Trio waits with."""
        self._epoll = select.epoll()
        self._between_rounds = select.epoll()
        self._tasks_fd = tasks.fileno()
        self._epoll.register(self._tasks_fd, select.EPOLLIN)
        self._passed_over = 0
        self.fileno = self._between_rounds.fileno

    def register(self, fd: int, mask: int) -> None:
        """Begin to wait for ``fd``."""
        self._epoll.register(fd, mask)
        self._between_rounds.register(fd, mask)

    def modify(self, fd: int, mask: int) -> None:
        """Wait for something else with ``fd``."""
        self._epoll.modify(fd, mask)
        self._between_rounds.modify(fd, mask)

    def unregister(self, fd: int) -> None:
        """Wait for ``fd`` no longer."""
        self._epoll.unregister(fd)
        self._between_rounds.unregister(fd)

    def close(self) -> None:
        """Forget all of them."""
        self._epoll.close()
        self._between_rounds.close()

    def poll(self, timeout: float) -> list[tuple[int, int]]:
        """What is ready, after at most ``timeout`` seconds; nothing when a task is to have its turn first."""
        ready = self._epoll.poll(timeout)
        for at, (fd, _) in enumerate(ready):
            if fd == self._tasks_fd:
                del ready[at]
                if timeout == 0:
                    return ready
                if ready and self._passed_over < PASSED_OVER_MAX:
                    self._passed_over += 1
                    return ready
                self._passed_over = 0
                return []
        self._passed_over = 0
        return ready


def cancel_status() -> object:
    """What Trio knows of this task's cancellation: an object with ``effectively_cancelled``, or None."""
    status = getattr(trio.lowlevel.current_task(), "_cancel_status", None)
    return status if hasattr(status, "effectively_cancelled") else None


def new_epoll() -> "Epoll":
    """An epoll, or what does the same."""
    if not hasattr(select, "epoll"):
        return cast("Epoll", TrioPoll())
    try:
        return cast("Epoll", EpollBesideTrio(_TRIOS_EPOLL(trio)))
    except AttributeError:  # This release of Trio keeps it elsewhere.
        return select.epoll()


@asynccontextmanager
async def wake_ups(epoll: "Epoll | TrioPoll") -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """In this block, what waits until something of ``epoll`` is ready."""
    if isinstance(epoll, TrioPoll):
        async with epoll.waiting():
            yield epoll.wait
    else:
        yield partial(trio.lowlevel.wait_readable, epoll.fileno())
