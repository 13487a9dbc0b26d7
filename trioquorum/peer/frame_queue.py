"""The bounded queue of frames for a link to one peer. It is compiled, so its task is apart, in ``LinkOutbox``."""

from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from trioquorum.limits import Limits

FULL: Final = "the peer does not take what is sent to it"


class FrameQueue:
    """``put`` never waits; ``LinkOutbox`` has the task that sends.

    ``filled`` wakes that task. While it has nothing to do, ``send_nowait`` is that of its link, if the link has one.
    ``stuck`` is cancelled by an overflow; after that nothing is taken any more.
    """

    def __init__(self, limits: Limits) -> None:
        self.frames: deque[bytes] = deque()
        self.overflowed = False
        self.send_nowait: Callable[[bytes], int | None] | None = None
        self.filled = trio.Event()
        self.stuck = trio.CancelScope()
        self._bytes = 0
        self._bytes_max = limits.with_room_for_longest(limits.learner_queue_bytes_max)
        self._frames_max = limits.learner_queue_packets_max

    def put(self, frame: bytes) -> None:
        """Send one frame, or queue it."""
        if self.overflowed:
            return
        send_nowait = self.send_nowait
        if send_nowait is not None:
            left = send_nowait(frame)
            if left == 0:
                return
            self.send_nowait = None
            if left is not None:
                self.filled.set()  # The task sends the rest.
                return
        if self._bytes + len(frame) > self._bytes_max or len(self.frames) >= self._frames_max:
            self.overflowed = True
            self.frames.clear()
            self.stuck.cancel(reason=FULL)
        else:
            self.frames.append(frame)
            self._bytes += len(frame)
        self.filled.set()

    def pop(self) -> bytes:
        """The oldest frame; there must be one."""
        frame = self.frames.popleft()
        self._bytes -= len(frame)
        return frame

    def pop_batch(self, bytes_max: int) -> list[bytes]:
        """The oldest frames, until they reach ``bytes_max``; there must be one."""
        taken = [self.pop()]
        size = len(taken[0])
        while self.frames and size < bytes_max:
            taken.append(self.pop())
            size += len(taken[-1])
        return taken
