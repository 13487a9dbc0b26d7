"""Snapshot compression, selected by file suffix: none, gzip or snappy (disk-format §4; ZooKeeper: SnapStream).

Snappy blocks are handled by the library that ``trioquorum[snappy]`` installs. The framing is xerial's, as ZooKeeper
writes it: a header, then length-prefixed blocks.
"""

import zlib
from collections.abc import Iterator
from struct import Struct
from types import ModuleType
from typing import Final, Literal, Protocol

from trioquorum.errors import CorruptSnapshot, StorageError

Method = Literal["", "gz", "snappy"]

PIECE_BYTES: Final = 32 << 10
"""Bytes compressed or decompressed per step, small enough not to block the event loop for long."""

GZIP_MAGIC: Final = b"\x1f\x8b"
SNAPPY_MAGIC: Final = b"\x82SNAPPY\0"
SNAPPY_BLOCK_BYTES: Final = 32 << 10
"""ZooKeeper's uncompressed block size."""

SNAPPY_BLOCK_BYTES_MAX: Final = 1 << 20
"""Maximum block size, compressed or not; a larger value is corruption."""

_GZIP_WINDOW: Final = 31
_SNAPPY_HEADER: Final = SNAPPY_MAGIC + b"\0\0\0\1" * 2  # version, and the oldest version that can read it
_INT: Final = Struct(">i")


class MissingLibrary(StorageError):
    """A compression library is not installed. The files are not damaged."""


class Packer(Protocol):
    """A streaming compressor for snapshot files."""

    def pack(self, data: bytes) -> Iterator[bytes]:
        """Compress ``data`` in steps, yielding the output of each, which may be empty."""

    def finish(self) -> bytes:
        """Return the remaining compressed output."""


class Unpacker(Protocol):
    """A streaming decompressor for snapshot files. Both methods raise CorruptSnapshot."""

    def unpack(self, data: bytes) -> Iterator[bytes]:
        """Decompress ``data``, yielding pieces of bounded size."""

    def finish(self) -> None:
        """Check that the file ended where its compressed data does."""


def file_suffix(method: Method) -> str:
    """Return the file name suffix for a compression method."""
    return f".{method}" if method else ""


def method_from_name(name: str) -> Method:
    """Return the compression method indicated by a file name."""
    if name.endswith(".gz"):
        return "gz"
    return "snappy" if name.endswith(".snappy") else ""


def detect_method(start: bytes) -> Method:
    """Detect the compression method from a file's first bytes."""
    return "gz" if start.startswith(GZIP_MAGIC) else "snappy" if start.startswith(SNAPPY_MAGIC) else ""


def packer(method: Method) -> Packer:
    """Create a compressor for one file.

    Raises:
        StorageError: the compression library is not installed.
    """
    return _GzipPacker() if method == "gz" else _SnappyPacker() if method == "snappy" else _PlainPacker()


def unpacker(name: str) -> Unpacker:
    """Create a decompressor for the file ``name``.

    Raises:
        StorageError: the compression library is not installed.
    """
    method = method_from_name(name)
    return _GzipUnpacker() if method == "gz" else _SnappyUnpacker(name) if method == "snappy" else _PlainUnpacker()


class _PlainPacker:
    def pack(self, data: bytes) -> Iterator[bytes]:
        yield data

    def finish(self) -> bytes:
        return b""


class _PlainUnpacker:
    def unpack(self, data: bytes) -> Iterator[bytes]:
        yield data

    def finish(self) -> None:
        """Uncompressed data has no trailer to check."""


class _GzipPacker:
    def __init__(self) -> None:
        self._zip = zlib.compressobj(wbits=_GZIP_WINDOW)

    def pack(self, data: bytes) -> Iterator[bytes]:
        for at in range(0, len(data), PIECE_BYTES):
            yield self._zip.compress(data[at : at + PIECE_BYTES])

    def finish(self) -> bytes:
        return self._zip.flush()


class _GzipUnpacker:
    def __init__(self) -> None:
        self._unzip = zlib.decompressobj(wbits=_GZIP_WINDOW)

    def unpack(self, data: bytes) -> Iterator[bytes]:
        while data:
            try:
                # Bound the output: a small input can expand enormously.
                piece = self._unzip.decompress(data, PIECE_BYTES)
            except zlib.error as error:
                raise CorruptSnapshot(f"decompression failed: {error}") from None
            yield piece
            data = self._unzip.unconsumed_tail

    def finish(self) -> None:
        if self._unzip.unused_data or not self._unzip.eof:
            raise CorruptSnapshot("the compressed stream is truncated or has trailing data")


class _SnappyPacker:
    def __init__(self) -> None:
        self._snappy = _library("a snapshot cannot be written").snappy
        self._start = _SNAPPY_HEADER
        self._pending = b""

    def pack(self, data: bytes) -> Iterator[bytes]:
        data = self._pending + data
        whole = len(data) - len(data) % SNAPPY_BLOCK_BYTES
        for at in range(0, whole, SNAPPY_BLOCK_BYTES):
            yield self._block(data[at : at + SNAPPY_BLOCK_BYTES])
        self._pending = data[whole:]

    def finish(self) -> bytes:
        return self._block(self._pending) if self._pending or self._start else b""

    def _block(self, data: bytes) -> bytes:
        packed = bytes(self._snappy.compress_raw(data))
        start, self._start = self._start, b""
        return start + _INT.pack(len(packed)) + packed


class _SnappyUnpacker:
    def __init__(self, name: str) -> None:
        self._library = _library(f"{name} cannot be read")
        self._data = b""
        self._header_parsed = False

    def unpack(self, data: bytes) -> Iterator[bytes]:
        self._data += data
        at = self._header()
        while self._header_parsed and (end := self._block_end(at)) <= len(self._data):
            block = self._decompress_block(self._data[at + _INT.size : end])
            for piece_at in range(0, len(block), PIECE_BYTES):
                yield block[piece_at : piece_at + PIECE_BYTES]
            at = end
        self._data = self._data[at:]

    def finish(self) -> None:
        if self._data or not self._header_parsed:
            raise CorruptSnapshot("the compressed stream is truncated or has trailing data")

    def _header(self) -> int:
        """Validate the header once it is complete, and return the offset after it."""
        if self._header_parsed or len(self._data) < len(_SNAPPY_HEADER):
            return 0
        if not self._data.startswith(_SNAPPY_HEADER):
            raise CorruptSnapshot("invalid snappy header")
        self._header_parsed = True
        return len(_SNAPPY_HEADER)

    def _block_end(self, at: int) -> int:
        """Return the offset after the block at ``at``; beyond the data if its length field is incomplete."""
        if at + _INT.size > len(self._data):
            return len(self._data) + 1
        size: int = _INT.unpack_from(self._data, at)[0]
        if not 0 < size <= SNAPPY_BLOCK_BYTES_MAX:
            raise CorruptSnapshot(f"invalid compressed block size {size}")
        return at + _INT.size + size

    def _decompress_block(self, block: bytes) -> bytes:
        try:
            # Check the size first, so that corruption cannot cause a huge allocation.
            size = self._library.snappy.decompress_raw_len(block)
            if size <= SNAPPY_BLOCK_BYTES_MAX:
                return bytes(self._library.snappy.decompress_raw(block))
        except self._library.DecompressionError as error:
            raise CorruptSnapshot(f"decompression failed: {error}") from None
        raise CorruptSnapshot(f"invalid uncompressed block size {size}")


def _library(what: str) -> ModuleType:
    try:
        import cramjam
    except ImportError:
        raise MissingLibrary(
            f"{what}: the snappy library is not installed; run pip install 'trioquorum[snappy]'"
        ) from None
    return cramjam
