"""A wakeup flag and a poller backend without file descriptors, for the simulator's log files.

With a real descriptor, the order of task steps would depend on the system's poller, and a seed would give different
runs on Linux, macOS and Windows.
"""

import errno

import trio

from trioquorum.system.platforms.sockets import POLLIN


class SimulatedWakeup:
    """A ``platforms.sockets.Wakeup`` that is set from the event loop's own thread."""

    def __init__(self) -> None:
        self.fd = -1
        self.is_set = False
        self._waiters = trio.lowlevel.ParkingLot()

    def set(self) -> None:
        """Set the flag and wake the waiting task."""
        self.is_set = True
        self._waiters.unpark_all()

    def clear(self) -> None:
        """Clear the flag.

        Raises:
            BlockingIOError: the flag is not set.
        """
        if not self.is_set:
            raise BlockingIOError(errno.EAGAIN, "the flag is not set")
        self.is_set = False

    async def wait(self) -> None:
        """Wait until the flag is set."""
        if self.is_set:
            await trio.lowlevel.checkpoint()
        else:
            await self._waiters.park()

    def close(self) -> None:
        """Do nothing; there is no descriptor to release."""


class SimulatedPoll:
    """An epoll substitute that polls one ``SimulatedWakeup``."""

    def __init__(self, wakeup: SimulatedWakeup) -> None:
        self.wakeup = wakeup
        self._masks: dict[int, int] = {}

    def register(self, fd: int, mask: int) -> None:
        """Start polling the flag."""
        self._masks[fd] = mask

    def unregister(self, fd: int) -> None:
        """Stop polling the flag."""
        del self._masks[fd]

    def poll(self, timeout: float) -> list[tuple[int, int]]:
        """Return the flag's entry if it is registered and set. Never waits."""
        del timeout
        return [(fd, POLLIN) for fd in self._masks] if self.wakeup.is_set else []
