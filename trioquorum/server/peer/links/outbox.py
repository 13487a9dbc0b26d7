"""The bounded send queue of a link between a learner and its master.

``LinkOutbox.put`` never blocks: a peer that is too slow loses its link instead of delaying the others.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from trioquorum.errors import LinkClosed, LocalProtocolError
from trioquorum.limits import Limits
from trioquorum.server.peer.links.frame_queue import OVERFLOW_REASON, FrameQueue
from trioquorum.transport import GatheringLink, Link, NowaitLink

SEND_BATCH_BYTES: Final = 64 << 10
"""The maximum size of a batch of frames sent in one write."""


async def send(link: Link, frame: bytes) -> None:
    """Send a frame, turning an unsendable frame into a link failure rather than a process failure.

    Raises:
        LinkClosed: the link is closed or must be closed.
    """
    try:
        await link.send(frame)
    except LocalProtocolError as error:
        raise LinkClosed(str(error)) from None


class LinkOutbox:
    """The outgoing frames of one peer link. ``put`` queues without blocking; the ``send_to`` task sends.

    While ``send_to`` is idle, ``put`` sends directly if the link supports that, because waking a task costs several
    times as much.
    """

    put: Callable[[bytes], None]
    """Send or queue one frame. After an overflow, frames are dropped and ``send_to`` raises."""

    def __init__(self, limits: Limits) -> None:
        self._queue = FrameQueue(limits)
        self.put = self._queue.put

    def __len__(self) -> int:
        """Return the number of unsent frames."""
        return len(self._queue.frames)

    @property
    def used_fraction(self) -> float:
        """How full the queue is; infinite once it has overflowed."""
        return math.inf if self._queue.overflowed else self._queue.used_fraction()

    def reset(self) -> None:
        """Discard everything queued, and recover from an overflow. Only valid before ``send_to``."""
        self._queue.reset()

    async def send_to(self, link: Link) -> None:
        """Send queued frames until the link fails.

        Raises:
            LinkClosed: the link is closed, or the peer lags by more than ``learner_queue_*_max`` allows.
        """
        nowait = link if isinstance(link, NowaitLink) else None
        gathering = link if isinstance(link, GatheringLink) else None
        queue = self._queue
        try:
            with self._cancel_on_overflow():
                while True:
                    if nowait is not None:
                        await nowait.send_rest()
                    while queue.frames:
                        if gathering is None:
                            await send(link, queue.pop())
                        else:
                            await gathering.send_batch(queue.pop_batch(SEND_BATCH_BYTES))
                    queue.filled = trio.Event()
                    queue.send_nowait = None if nowait is None else nowait.send_nowait
                    await queue.filled.wait()
        finally:
            queue.send_nowait = None

    @contextmanager
    def _cancel_on_overflow(self) -> Iterator[None]:
        """Cancel the enclosed block, which drains or blocks the queue, as soon as the queue overflows.

        Raises:
            LinkClosed: the queue overflowed.
        """
        queue = self._queue
        with trio.CancelScope() as queue.stuck:
            if queue.overflowed:
                queue.stuck.cancel(reason=OVERFLOW_REASON)
            yield
        if queue.overflowed:
            raise LinkClosed(OVERFLOW_REASON)
