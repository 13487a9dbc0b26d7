"""Reads thousands of small znodes with few requests, for reports that need no consistent view."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar, cast

from trioquorum.client import Client
from trioquorum.client.failures import retry_call
from trioquorum.client.transaction import Reads
from trioquorum.client.walk import call_for_each
from trioquorum.errors import Code, RequestFailed
from trioquorum.wire.records import Stat

T = TypeVar("T")

Znode = tuple[bytes | None, Stat]

BATCH_READS_MAX: Final = 250

_BATCH_REFUSALS: Final = (Code.UNIMPLEMENTED, Code.MARSHALLINGERROR, Code.BADARGUMENTS)
"""The errors of a server that has no multiRead, or whose limit the batch or its reply exceeds."""


class BatchedReader:
    """Its results omit the znodes that are missing, and those that it may not read, which are in ``unreadable``."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.unreadable: set[str] = set()
        self._can_batch = True

    async def get(self, paths: Sequence[str]) -> dict[str, Znode]:
        """Return the data and Stat of each znode."""
        return await self._read(paths, Reads.get, self.client.get)

    async def get_children(self, paths: Sequence[str]) -> dict[str, list[str]]:
        """Return the names of the children of each znode."""
        return await self._read(paths, Reads.get_children, self.client.get_children)

    async def read_singly(self, paths: Sequence[str], read: Callable[[str], Awaitable[T]]) -> dict[str, T]:
        """Return the result of ``read`` for each path, with many calls in flight."""

        async def read_if_allowed(path: str) -> T | None:
            if (found := await retry_call(partial(read, path), Code.NOAUTH)) is None:
                self.unreadable.add(path)
            return found

        results = await call_for_each(read_if_allowed, paths)
        return {path: found for path, found in zip(paths, results, strict=True) if found is not None}

    async def _read(
        self, paths: Sequence[str], add: Callable[[Reads, str], object], read: Callable[[str], Awaitable[T]]
    ) -> dict[str, T]:
        found: dict[str, T] = {}
        for start in range(0, len(paths), BATCH_READS_MAX):
            part, batch = paths[start : start + BATCH_READS_MAX], self.client.reads()
            for path in part:
                add(batch, path)
            results = await retry_call(batch.fetch, *_BATCH_REFUSALS) if self._can_batch else None
            if results is None:
                self._can_batch = False
                found |= await self.read_singly(part, read)
                continue
            for path, result in zip(part, results, strict=True):
                if not isinstance(result, Code):
                    found[path] = cast("T", result)
                elif result is Code.NOAUTH:
                    self.unreadable.add(path)
                elif result is not Code.NONODE:
                    raise RequestFailed(result, path)
        return found
