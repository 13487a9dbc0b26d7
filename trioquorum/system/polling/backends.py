"""Poller backends: a dedicated epoll, or a fallback built on Trio's waits where the system has no epoll."""

import select
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final, cast

import trio

from trioquorum.system.platforms.sockets import POLLIN, POLLOUT, has_epoll, new_poll
from trioquorum.system.polling.nested_epoll import NestedEpoll
from trioquorum.system.polling.simulated import SimulatedPoll

if TYPE_CHECKING:
    Epoll = select.epoll


_TRIOS_EPOLL: Final = attrgetter("_core._run.GLOBAL_RUN_CONTEXT.runner.io_manager._epoll")
"""Gets Trio's private epoll from the ``trio`` module. No public API reports pending I/O without a turn of the loop."""

_TRIOS_NEXT_DEADLINE: Final = attrgetter("_core._run.GLOBAL_RUN_CONTEXT.runner.deadlines.next_deadline")
"""Gets the function that returns Trio's next deadline. The public ``current_statistics`` visits every descriptor."""


class TrioPoll:
    """An epoll substitute built on ``select.poll``. Between rounds, one Trio task waits for each descriptor."""

    def __init__(self) -> None:
        self._poll = new_poll()
        self._masks: dict[int, int] = {}
        self._waits: dict[int, trio.CancelScope] = {}
        self._nursery: trio.Nursery | None = None
        self._ready = trio.Event()

    def register(self, fd: int, mask: int) -> None:
        """Start polling ``fd`` for the events in ``mask``."""
        self._poll.register(fd, mask)
        self._masks[fd] = mask
        self._wait_for(fd)

    def modify(self, fd: int, mask: int) -> None:
        """Change the event mask of ``fd``."""
        self._forget(fd)
        self._poll.modify(fd, mask)
        self._masks[fd] = mask
        self._wait_for(fd)

    def unregister(self, fd: int) -> None:
        """Stop polling ``fd``."""
        self._forget(fd)
        self._poll.unregister(fd)
        del self._masks[fd]

    def poll(self, timeout: float) -> list[tuple[int, int]]:
        """Return the ready descriptors and their events, waiting at most ``timeout`` seconds."""
        return self._poll.poll(timeout * 1000)

    def close(self) -> None:
        """Do nothing; this backend holds no descriptor of its own."""

    def _wait_for(self, fd: int) -> None:
        if self._nursery is not None and fd not in self._waits:
            scope = self._waits[fd] = trio.CancelScope()
            self._nursery.start_soon(self._wait, fd, self._masks[fd], scope, name="poll")

    def _forget(self, fd: int) -> None:
        scope = self._waits.pop(fd, None)
        if scope is not None:
            scope.cancel(reason="the event mask changed")

    async def _wait(self, fd: int, mask: int, scope: trio.CancelScope) -> None:
        with scope:
            await trio.lowlevel.checkpoint()  # The descriptor may have been closed meanwhile.
            if mask == POLLIN | POLLOUT:
                await wait_any((trio.lowlevel.wait_readable, fd), (trio.lowlevel.wait_writable, fd))
            elif mask:
                await (trio.lowlevel.wait_readable if mask & POLLIN else trio.lowlevel.wait_writable)(fd)
            else:
                await trio.sleep_forever()
            if self._waits.get(fd) is scope:
                del self._waits[fd]
                self._ready.set()

    async def wait(self) -> None:
        """Wait until a registered descriptor is ready."""
        self._ready = trio.Event()
        for fd in self._masks:
            self._wait_for(fd)
        await self._ready.wait()

    @asynccontextmanager
    async def waiting(self) -> AsyncIterator[None]:
        """Open the nursery for the waiter tasks. ``wait`` may be called only inside this block."""
        async with trio.open_nursery() as self._nursery:
            try:
                yield
            finally:
                self._nursery.cancel_scope.cancel(reason="the dispatcher has stopped")
                self._nursery = None
                self._waits.clear()


async def wait_any(*waits: tuple[Callable[[int], Awaitable[None]], int]) -> None:
    """Wait until one of these calls returns; the others are cancelled."""
    async with trio.open_nursery() as nursery:

        async def wait(call: Callable[[int], Awaitable[None]], fd: int) -> None:
            await call(fd)
            nursery.cancel_scope.cancel(reason="another descriptor is ready")

        for call, fd in waits:
            nursery.start_soon(wait, call, fd, name="poll")


def cancel_status() -> object:
    """Return Trio's private cancel status of the current task (it has ``effectively_cancelled``), or ``None``."""
    status = getattr(trio.lowlevel.current_task(), "_cancel_status", None)
    return status if hasattr(status, "effectively_cancelled") else None


def find_deadline_reader() -> Callable[[], float] | None:
    """Return a function for the seconds until Trio's next timer, or ``None`` if Trio has different internals."""
    try:
        next_deadline: Callable[[], float] = _TRIOS_NEXT_DEADLINE(trio)
    except AttributeError:
        return None
    to_sleep_time = trio.lowlevel.current_clock().deadline_to_sleep_time
    return lambda: to_sleep_time(next_deadline())


def missing_trio_internals() -> list[str]:
    """Return the private Trio names that the poller would use but cannot find; it is slower without them."""
    missing = [] if cancel_status() is not None else ["Task._cancel_status"]
    missing += ["deadlines.next_deadline"] if find_deadline_reader() is None else []
    try:
        _TRIOS_EPOLL(trio)
    except AttributeError:
        missing += ["io_manager._epoll"] if has_epoll() else []
    return missing


def new_epoll() -> "Epoll":
    """Create the best poller backend available on this system."""
    if not has_epoll():
        return cast("Epoll", TrioPoll())
    try:
        return cast("Epoll", NestedEpoll(_TRIOS_EPOLL(trio)))
    except AttributeError:  # This Trio release has different internals.
        return select.epoll()


@asynccontextmanager
async def readiness_waiter(epoll: "Epoll | TrioPoll | SimulatedPoll") -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Yield an async function that waits until a descriptor in ``epoll`` is ready."""
    if isinstance(epoll, TrioPoll):
        async with epoll.waiting():
            yield epoll.wait
    elif isinstance(epoll, SimulatedPoll):
        yield epoll.wakeup.wait
    else:
        yield partial(trio.lowlevel.wait_readable, epoll.fileno())
