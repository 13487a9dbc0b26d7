"""The poller backend for Linux. It is a module of its own so that it is compiled: it runs at every wake-up."""

import select
from typing import Final

SKIPPED_ROUNDS_MAX: Final = 8
"""Maximum number of consecutive rounds that may start while a Trio task has pending I/O."""


class NestedEpoll:
    """An epoll that also watches Trio's own epoll, so that the dispatcher can block without delaying Trio's tasks.

    Trio's epoll is nested in this one, so one call waits for both. Between rounds Trio waits for ``fileno``, which must
    be a second epoll with the same descriptors, because nesting may not form a cycle.
    """

    def __init__(self, tasks: "select.epoll") -> None:
        """``tasks`` is Trio's own epoll."""
        self._epoll = select.epoll()
        self._between_rounds = select.epoll()
        self._tasks_fd = tasks.fileno()
        self._epoll.register(self._tasks_fd, select.EPOLLIN)
        self._skipped_rounds = 0
        self.has_task_io = False
        """True if the last ``poll`` found pending I/O of a Trio task."""
        self.fileno = self._between_rounds.fileno

    def register(self, fd: int, mask: int) -> None:
        """Start polling ``fd`` for the events in ``mask``."""
        self._epoll.register(fd, mask)
        self._between_rounds.register(fd, mask)

    def modify(self, fd: int, mask: int) -> None:
        """Change the event mask of ``fd``."""
        self._epoll.modify(fd, mask)
        self._between_rounds.modify(fd, mask)

    def unregister(self, fd: int) -> None:
        """Stop polling ``fd``."""
        self._epoll.unregister(fd)
        self._between_rounds.unregister(fd)

    def close(self) -> None:
        """Close both epoll descriptors."""
        self._epoll.close()
        self._between_rounds.close()

    def poll(self, timeout: float) -> list[tuple[int, int]]:
        """Return the ready descriptors, waiting at most ``timeout`` seconds. Empty if Trio's tasks must run first."""
        ready = self._epoll.poll(timeout)
        for at, (fd, _) in enumerate(ready):
            if fd == self._tasks_fd:
                del ready[at]
                self.has_task_io = True
                if timeout == 0:
                    return ready
                if ready and self._skipped_rounds < SKIPPED_ROUNDS_MAX:
                    self._skipped_rounds += 1
                    return ready
                self._skipped_rounds = 0
                return []
        self._skipped_rounds = 0
        self.has_task_io = False
        return ready
