"""The body of a reply to ``/commands/snapshot``: a snapshot file, or a copy of the tree in the same format."""

from collections.abc import AsyncIterator, Iterator
from typing import Final, NamedTuple, Self

import trio

from trioquorum.server.storage.compression import Method, packer
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.tree.data_tree import DataTree

FILE_CHUNK_BYTES: Final = 256 << 10
TREE_CHUNK_BYTES: Final = 64 << 10
"""Small enough that serializing a chunk blocks the event loop for about a millisecond."""


class Download(NamedTuple):
    """A snapshot of ``zxid``, whose ``chunks`` have ``size`` bytes together."""

    zxid: int
    size: int
    chunks: AsyncIterator[bytes]


async def download_file(disk: Disk, name: str, zxid: int) -> Download:
    """Return the download of the snapshot file ``name``."""
    size = await disk.size(name)
    return Download(zxid, size, _FileChunks(disk, name, size))


async def download_tree(tree: DataTree, compression: Method) -> Download:
    """Return the download of ``tree``, which must not change any more.

    The reply begins with its size, so the tree is serialized twice. Keeping the bytes would need a third copy's memory.
    """
    size = 0
    async for chunk in _TreeChunks(tree, compression):
        size += len(chunk)
    return Download(tree.last_zxid, size, _TreeChunks(tree, compression))


class _FileChunks:
    """An async iterator over the chunks of an immutable file."""

    def __init__(self, disk: Disk, name: str, size: int) -> None:
        self._disk = disk
        self._name = name
        self._offsets = iter(range(0, size, FILE_CHUNK_BYTES))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        for at in self._offsets:
            return await self._disk.read_at(self._name, at, FILE_CHUNK_BYTES)
        raise StopAsyncIteration


class _TreeChunks:
    """An async iterator over the chunks of the snapshot file of a tree."""

    def __init__(self, tree: DataTree, compression: Method) -> None:
        self._chunks = _serialize(tree, compression)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        for chunk in self._chunks:
            await trio.lowlevel.checkpoint()
            if chunk:
                return chunk
        raise StopAsyncIteration


def _serialize(tree: DataTree, compression: Method) -> Iterator[bytes]:
    packing = packer(compression)
    for chunk in snapshot_chunks(tree, tree.last_zxid, TREE_CHUNK_BYTES):
        yield from packing.pack(chunk)
    yield packing.finish()
