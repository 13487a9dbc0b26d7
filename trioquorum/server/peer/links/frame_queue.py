"""The bounded send queue of a peer link. This module is compiled, so the sending task is in ``LinkOutbox``."""

from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from trioquorum.limits import Limits

OVERFLOW_REASON: Final = (
    "send queue overflow (learner_queue_bytes_max, learner_queue_packets_max): the peer is too slow"
)


class FrameQueue:
    """A bounded queue of frames whose ``put`` never blocks; ``LinkOutbox`` runs the sending task.

    ``filled`` wakes that task. While the task is idle, ``send_nowait`` is the link's non-blocking send, if it has one.
    An overflow cancels ``stuck``, and all later frames are dropped.
    """

    def __init__(self, limits: Limits) -> None:
        self.frames: deque[bytes] = deque()
        self.overflowed = False
        self.send_nowait: Callable[[bytes], int | None] | None = None
        """``LinkOutbox.send_to`` sets this callback while it waits for frames."""
        self.filled = trio.Event()
        self.stuck = trio.CancelScope()
        self._bytes = 0
        self._bytes_max = limits.queue_limit_for_max_frames(limits.learner_queue_bytes_max)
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
        # An empty queue takes a frame of any size; otherwise that frame would break every new link as well.
        if self.frames and (self._bytes + len(frame) > self._bytes_max or len(self.frames) >= self._frames_max):
            self.overflowed = True
            self.frames.clear()
            self._bytes = 0
            self.stuck.cancel(reason=OVERFLOW_REASON)
        else:
            self.frames.append(frame)
            self._bytes += len(frame)
        self.filled.set()

    def used_fraction(self) -> float:
        """Return how full the queue is, by the tighter of its two bounds."""
        return max(self._bytes / self._bytes_max, len(self.frames) / self._frames_max)

    def reset(self) -> None:
        """Discard all frames, and accept new ones again after an overflow."""
        self.frames.clear()
        self._bytes, self.overflowed = 0, False

    def pop(self) -> bytes:
        """Remove and return the oldest frame; the queue must not be empty."""
        frame = self.frames.popleft()
        self._bytes -= len(frame)
        return frame

    def pop_batch(self, bytes_max: int) -> list[bytes]:
        """Remove and return the oldest frames, until they total ``bytes_max``; the queue must not be empty."""
        taken = [self.pop()]
        size = len(taken[0])
        while self.frames and size < bytes_max:
            taken.append(self.pop())
            size += len(taken[-1])
        return taken
