"""Sends many writes as multis that are limited by count and by bytes. Every bulk operation uses it.

A client cannot query the servers' request limit (``jute.maxbuffer``), and a server closes the connection on a request
above it. That looks like any other connection loss, after which a write may or may not have been applied. So the
batcher reconnects, syncs, and has its caller inspect the tree. A batch that was not applied is sent again in halves,
and later batches keep to the smaller size.

The client would itself repeat a write that the servers prove was not executed, and so break its connection again. It
does that only for a batch that is small, that cannot be divided, or that is no larger than one that was applied.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import nullcontext
from typing import Final, Generic, Protocol, Self, TypeVar

import anyio.lowlevel

from trioquorum.client.failures import SUSPECT_BYTES_MIN, FailureKind, SizeTrial, classify
from trioquorum.errors import Code, LocalProtocolError, RequestFailed, TransactionFailed

OPERATIONS_MAX: Final = 1000
"""Maximum number of operations in one multi."""

BYTES_MAX: Final = 512 << 10
"""Maximum size of one multi: half of the default ``jute.maxbuffer``. A single write may be larger."""

ENTRY_BYTES: Final = 64
"""Estimated size of an operation's fixed fields, or of one ACL entry."""

ATTEMPTS_MAX: Final = 3
"""Attempts to send a write that cannot be split, and to reconnect."""


class Write(Protocol):
    """One or more operations that the batcher adds to a multi together."""

    @property
    def size(self) -> int:
        """The approximate number of bytes in a request."""

    @property
    def operations(self) -> int:
        """The number of operations."""

    def split(self) -> Sequence[Self]:
        """Return two smaller writes with the same effect, or only this write if it cannot be divided."""


W = TypeVar("W", bound=Write)


class Batcher(Generic[W]):
    """Sends writes in order, in as few transactions as the servers accept.

    ``commit`` sends one batch atomically. ``was_applied`` inspects the tree after the reply to a batch was lost, and
    after ``sync``. ``on_applied`` receives every batch that was applied.
    """

    def __init__(
        self,
        sync: Callable[[], Awaitable[object]],
        commit: Callable[[list[W]], Awaitable[object]],
        was_applied: Callable[[list[W]], Awaitable[bool]],
        on_applied: Callable[[list[W]], object] = lambda _: None,
    ) -> None:
        self._sync = sync
        self._commit = commit
        self._was_applied = was_applied
        self._on_applied = on_applied
        self._bytes_max = BYTES_MAX
        self._accepted_bytes = SUSPECT_BYTES_MIN

    async def send(self, writes: Iterable[W]) -> None:
        """Apply all ``writes``. After an error, the earlier batches remain applied.

        Raises:
            RequestFailed: a batch was rejected, or no server responds.
        """
        await anyio.lowlevel.checkpoint()
        queue, failures = deque(writes), 0
        while queue:
            while queue[0].size > self._bytes_max and len(parts := queue[0].split()) > 1:
                queue.popleft()
                queue.extendleft(reversed(parts))
            batch = take_batch(queue, self._bytes_max)
            divisible = len(batch) > 1 or len(batch[0].split()) > 1
            size, trial = sum(write.size for write in batch), SizeTrial()
            try:
                with trial if divisible and size > self._accepted_bytes else nullcontext():
                    await self._commit(batch)
            except (RequestFailed, LocalProtocolError) as error:
                if trial.was_dropped:
                    applied = False
                elif isinstance(error, RequestFailed) and classify(error) is FailureKind.UNKNOWN:
                    await reconnect(self._sync)  # noqa: ASYNC120
                    applied = await self._was_applied(batch)  # noqa: ASYNC120
                elif divisible and _is_too_long(error):
                    applied = False
                else:
                    raise
                if not applied:
                    if divisible:
                        self._bytes_max = size // 2
                    elif (failures := failures + 1) == ATTEMPTS_MAX:
                        raise
                    queue.extendleft(reversed(batch))
                    continue
            failures, self._accepted_bytes = 0, max(self._accepted_bytes, size)
            self._on_applied(batch)


def take_batch(queue: deque[W], bytes_max: int = BYTES_MAX) -> list[W]:
    """Remove and return the first write of ``queue``, and as many of the next ones as fit into the same multi."""
    batch = [queue.popleft()]
    size, operations = batch[0].size, batch[0].operations
    while queue:
        size, operations = size + queue[0].size, operations + queue[0].operations
        if size > bytes_max or operations > OPERATIONS_MAX:
            break
        batch.append(queue.popleft())
    return batch


async def reconnect(sync: Callable[[], Awaitable[object]]) -> None:
    """Wait for a connection to an up-to-date server. Requests of earlier connections can no longer be applied then.

    Raises:
        RequestFailed: no server responded in ``ATTEMPTS_MAX`` request timeouts.
    """
    for _ in range(ATTEMPTS_MAX - 1):
        try:
            await sync()
        except RequestFailed as error:
            if classify(error) is not FailureKind.UNKNOWN:
                raise
        else:
            return
    await sync()


def _is_too_long(error: RequestFailed | LocalProtocolError) -> bool:
    """Return whether the client or the leader rejected a multi as a whole, which they do above their size limits."""
    if isinstance(error, LocalProtocolError):
        return True
    return error.code is Code.BADARGUMENTS and not isinstance(error, TransactionFailed)
