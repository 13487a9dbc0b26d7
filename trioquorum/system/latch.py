"""A one-time flag between threads that stays usable when a signal handler raises in a waiting thread."""

import threading


class Latch:
    """Like ``threading.Event``, but ``set`` never blocks.

    An exception inside ``Event.wait`` or ``Future.result`` can leave their internal lock held. The thread that sets
    them, here an event loop, would then hang.
    """

    __slots__ = ("_closed", "_first_set", "is_set")

    def __init__(self) -> None:
        self.is_set = False
        self._first_set = threading.Lock()
        self._closed = threading.Lock()
        self._closed.acquire()

    def set(self) -> None:
        """Wake all current and future waiters. Idempotent."""
        self.is_set = True
        if self._first_set.acquire(blocking=False):
            self._closed.release()

    def wait(self, timeout_s: float = -1) -> bool:
        """Wait until the latch is set, or for a non-negative ``timeout_s``; return whether it is set."""
        if not self.is_set and self._closed.acquire(timeout=timeout_s):
            self._closed.release()
        return self.is_set
