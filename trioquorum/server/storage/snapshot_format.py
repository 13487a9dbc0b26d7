"""Incremental snapshot serialiser and parser, without I/O (disk-format §4; ZooKeeper: FileSnap).

A snapshot is fuzzy: each node is whole, but what is applied while it is written may be in it or not. Replaying the
transactions after its zxid makes it exact.

``snapshot_chunks`` makes a file, and ``body_chunks`` the same without header and checksums, for a SNAP. Both are
generators, and the tree may change between two chunks. They write sessions, then ACLs, then nodes, and a node always
after its parent, or it could not be loaded. A copy of the tree would be simpler, but would double the memory and stop
the peer while it is made.

``SnapshotParser`` is the reverse: a state machine whose ``_step`` is the next thing to parse, so the file is never in
memory as a whole. Every length is checked against a bound first: damage must not look like a request for gigabytes.

``storage/snapshot_files.py`` handles the files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from struct import Struct, error as struct_error
from typing import Final, NamedTuple
from zlib import adler32, crc32

from librt.strings import BytesWriter, read_i32_be, read_i64_be

from trioquorum.errors import CorruptSnapshot, PeerProtocolError
from trioquorum.server.storage.log_format import RECORD_BYTES_MAX
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.digest import VERSION
from trioquorum.tree.node import PERSISTED, iter_children, write_leaf, write_persisted
from trioquorum.tree.paths import CONFIG, ROOT
from trioquorum.tree.table import NodeTable
from trioquorum.wire.fields import LENGTH_BYTES, decode_text_and_buffer, encode_text, write_text
from trioquorum.wire.records import Acl
from trioquorum.wire.zxid import zxid_counter

HEADER: Final = b"ZKSN\x00\x00\x00\x02" + b"\xff" * 8
MAGIC: Final = HEADER[:4]
FORMAT_VERSION: Final = 2
NODES_PER_CHUNK: Final = 512
"""Maximum nodes per chunk, so that serialising one never blocks the event loop for long."""

FIELD_BYTES_MAX: Final = RECORD_BYTES_MAX
"""No field in a snapshot is larger than the transaction that wrote it; a larger length is corruption."""

TAIL_BYTES_MAX: Final = 256

_INT = Struct(">i")
_LONG = Struct(">q")
_SESSION = Struct(">qi")
_DIGEST = Struct(">qiQ")  # zxid, version, digest
_BODY_CHECKSUM = Struct(">I")
_SEAL = Struct(">qi1s")  # Adler-32, "/"
_STAT_BYTES: Final = 60
_ACL_ID_BYTES: Final = 8
_MZXID_OFFSET: Final = 8
_PZXID_OFFSET: Final = 52
_END_OF_NODES: Final = encode_text("/")
_ZXIDS: Final = (0, 1, 8)  # czxid, mzxid and pzxid in ``PERSISTED``


class SnapshotParser:
    """Incrementally parses a snapshot file, or the body of a SNAP (``body``), into ``tree``, which is cleared first.

    ``zxid_max`` clamps the zxids in node stats, for data from another ensemble. ``wanted`` filters nodes by path, and
    must accept the parents of every node that it accepts.

    ``digest`` and ``last_zxid`` are available after ``finish``, if the trailer has them. The caller sets the tree's
    ``last_zxid`` from the file name.
    ``newest_zxid`` is the highest zxid in any node, kept or not.
    """

    def __init__(
        self,
        tree: DataTree,
        *,
        body: bool = False,
        zxid_max: int | None = None,
        wanted: Callable[[str], bool] | None = None,
    ) -> None:
        tree.clear()
        self.newest_zxid = 0
        self._zxid_max = zxid_max
        self._wanted_path = wanted
        self.digest: SnapshotDigest | None = None
        self.last_zxid: int | None = None
        self._tree = tree
        self._body = body
        self._data = b""
        self._offset = 0
        self._bytes_needed = 0  # bytes needed before parsing can continue
        self._waiting: list[bytes] = []
        self._waiting_bytes = 0
        self._checksum = 1
        self._step: Callable[[], bool] = self._sessions_count if body else self._header
        self._remaining = 0

    @property
    def end_zxid(self) -> int:
        """The last transaction that the snapshot is known to reflect, at least in part; 0 if that is unknown."""
        ends = (self.newest_zxid, 0 if self.digest is None else self.digest.zxid)
        return max([zxid for zxid in ends if zxid_counter(zxid)], default=0)

    @property
    def recorded_zxid(self) -> int:
        """The zxid that the trailer records for the snapshot; 0 if it has none."""
        if self.last_zxid is not None:
            return self.last_zxid
        return 0 if self.digest is None else self.digest.zxid

    def feed(self, chunk: bytes) -> None:
        """Parse the next chunk.

        Raises:
            CorruptSnapshot: the data is not a valid snapshot.
        """
        self._waiting.append(chunk)
        self._waiting_bytes += len(chunk)
        if len(self._data) + self._waiting_bytes < self._bytes_needed:
            return  # Joining on every chunk would copy a large field once per chunk.
        self._join_waiting()
        try:
            while self._step():
                pass
        except (PeerProtocolError, struct_error) as error:
            raise CorruptSnapshot(str(error)) from None
        self._drop_parsed()

    def _join_waiting(self) -> None:
        self._data = b"".join((self._data, *self._waiting))
        self._waiting.clear()
        self._waiting_bytes = self._bytes_needed = 0

    def finish(self) -> None:
        """Validate the trailer and finalise the tree, after the last chunk.

        Raises:
            CorruptSnapshot: the snapshot is truncated, or a checksum does not match.
        """
        self._join_waiting()
        if self._step != self._tail:
            raise CorruptSnapshot("the snapshot is truncated")
        if not self._body:
            self._trailer()
        elif self._data and self._data != _BODY_CHECKSUM.pack(self._checksum):
            raise CorruptSnapshot("it fails its checksum; check the network and the memory of both hosts")
        self._tree.finish_restore()

    @property
    def buffered_bytes(self) -> int:
        """The size of the input that has been fed but not yet parsed, because it is part of an incomplete item."""
        return len(self._data) + self._waiting_bytes

    def close(self) -> None:
        """Release the buffers and the tree. The parser is a reference cycle, and the garbage collector runs rarely."""
        self._waiting.clear()
        self._data, self._tree = b"", DataTree()

    def _drop_parsed(self) -> None:
        parsed = memoryview(self._data)[: self._offset]
        self._checksum = crc32(parsed, self._checksum) if self._body else adler32(parsed, self._checksum)
        self._data = self._data[self._offset :]
        self._bytes_needed = max(self._bytes_needed - self._offset, 0)
        self._offset = 0

    # Parser steps: each consumes one item and returns True, or returns False if it needs more data

    def _header(self) -> bool:
        if len(self._data) < len(HEADER):
            return False
        if not self._data.startswith(MAGIC):
            raise CorruptSnapshot("invalid snapshot header")
        version: int = read_i32_be(self._data, len(MAGIC))
        if version != FORMAT_VERSION:
            raise CorruptSnapshot(f"format version {version} is not supported, only {FORMAT_VERSION}")
        self._offset = len(HEADER)
        self._step = self._sessions_count
        return True

    def _sessions_count(self) -> bool:
        return self._count(self._session)

    def _count(self, step: Callable[[], bool]) -> bool:
        if len(self._data) - self._offset < _INT.size:
            return False
        (self._remaining,) = _INT.unpack_from(self._data, self._offset)
        self._offset += _INT.size
        if self._remaining < 0:
            raise CorruptSnapshot(f"invalid list length {self._remaining}")
        self._step = step
        return True

    def _session(self) -> bool:
        if not self._remaining:
            self._step = self._acls_count
            return True
        if len(self._data) - self._offset < _SESSION.size:
            return False
        session, timeout_ms = _SESSION.unpack_from(self._data, self._offset)
        self._tree.sessions[session] = timeout_ms
        self._offset += _SESSION.size
        self._remaining -= 1
        return True

    def _acls_count(self) -> bool:
        return self._count(self._acl)

    def _acl(self) -> bool:
        if not self._remaining:
            self._step = self._node
            return True
        size = len(self._data)
        if size - self._offset < _LONG.size + _INT.size:
            return False
        (acl_id,) = _LONG.unpack_from(self._data, self._offset)
        (count,) = _INT.unpack_from(self._data, self._offset + _LONG.size)
        if not 0 <= count <= FIELD_BYTES_MAX:
            raise CorruptSnapshot(f"invalid ACL entry count {count}")
        at = self._offset + _LONG.size + _INT.size
        acl = []
        for _ in range(count):
            end = self._field_end(self._field_end(at + _INT.size))
            if end > size:
                return False
            acl.append(Acl.decode_from(self._data, at)[0])
            at = end
        self._tree.acls.restore(acl_id, acl)
        self._offset = at
        self._remaining -= 1
        return True

    def _field_end(self, at: int) -> int:
        """Return the offset after the string or buffer at ``at``; beyond the data if the field is incomplete."""
        size, end = len(self._data), at + LENGTH_BYTES
        if end > size:
            return size + 1
        length: int = read_i32_be(self._data, at)
        if length > FIELD_BYTES_MAX:
            raise CorruptSnapshot(f"invalid field length {length}")
        if length > 0:
            end += length
        if end > size:
            self._bytes_needed = end
        return end

    def _node(self) -> bool:
        """Parse all complete nodes in the buffer. This is the parser's hot loop."""
        data, at, tree = self._data, self._offset, self._tree
        size = len(data)
        while True:
            data_at = self._field_end(at)
            if data_at > size:
                break
            if data_at - at == len(_END_OF_NODES) and data.startswith(_END_OF_NODES, at):
                at = data_at
                self._step = self._tail
                break
            fixed_at = self._field_end(data_at)
            stat_at = fixed_at + _ACL_ID_BYTES
            end = stat_at + _STAT_BYTES
            if end > size:
                break
            path, value, _ = decode_text_and_buffer(data, at)
            if path is None or (path and path[0] != "/"):
                raise CorruptSnapshot(f"invalid node path {path!r}")
            stat = data[stat_at:end]
            mzxid: int = read_i64_be(stat, _MZXID_OFFSET)
            pzxid: int = read_i64_be(stat, _PZXID_OFFSET)
            # The configuration znode may be written from the membership file, ahead of the log.
            if (mzxid > self.newest_zxid or pzxid > self.newest_zxid) and (path != CONFIG or self._wanted_path):
                self.newest_zxid = mzxid if mzxid > pzxid else pzxid  # noqa: FURB136 - faster than max()
            if self._wanted_path is not None and not self._wanted_path(path or ROOT):
                at = end
                continue
            acl_id: int = read_i64_be(data, fixed_at)
            if self._zxid_max is not None:
                stat = _clamp_zxids(stat, self._zxid_max)
            tree.restore_node(path, value, acl_id, stat)
            at = end
        self._offset = at
        return self._step == self._tail

    def _tail(self) -> bool:
        if len(self._data) - self._offset > (_BODY_CHECKSUM.size if self._body else TAIL_BYTES_MAX):
            raise CorruptSnapshot("unexpected data after the end of the snapshot")
        return False

    def _trailer(self) -> None:
        """Parse the trailer: a seal, then an optional digest and an optional zxid, each sealed (disk-format §4)."""
        at = self._check_seal(0, 0)
        rest = len(self._data) - at
        if rest > _LONG.size + _SEAL.size:
            at = self._digest_block(at)
            rest = len(self._data) - at
        if rest:
            if rest != _LONG.size + _SEAL.size:
                raise CorruptSnapshot("the snapshot is truncated, or has unexpected data after its end")
            self._check_seal(at, _LONG.size)
            self.last_zxid = _LONG.unpack_from(self._data, at)[0]

    def _digest_block(self, at: int) -> int:
        zxid, version = _SESSION.unpack_from(self._data, at)
        if version >= VERSION:
            if len(self._data) < at + _DIGEST.size:
                raise CorruptSnapshot("the snapshot is truncated")
            digest: int = _DIGEST.unpack_from(self._data, at)[2]
            size = _DIGEST.size
            if version == VERSION and zxid:
                self.digest = SnapshotDigest(zxid, digest)
        else:
            # Version 1 digests are hex strings and cannot be compared.
            size = self._field_end(at + _SESSION.size) - at
        return self._check_seal(at, size)

    def _check_seal(self, at: int, size: int) -> int:
        """Check the seal after a block of ``size`` bytes at ``at``; returns the offset after the seal."""
        end = at + size + _SEAL.size
        if end > len(self._data):
            raise CorruptSnapshot("the snapshot is truncated")
        checksum, length, text = _SEAL.unpack_from(self._data, at + size)
        found = adler32(memoryview(self._data)[at : at + size], self._checksum)
        if (checksum, length, text) != (found, 1, b"/"):
            raise CorruptSnapshot(f"checksum mismatch: stored {checksum}, computed {found}")
        self._checksum = adler32(memoryview(self._data)[at + size : end], found)
        return end


class SnapshotDigest(NamedTuple):
    """The digest of the tree as of ``zxid``."""

    zxid: int
    digest: int


def body_chunks(tree: DataTree, chunk_bytes: int) -> Iterator[bytes]:
    """Serialise sessions, ACLs and nodes for a SNAP, in chunks of about ``chunk_bytes``.

    The tree may change between two chunks.
    """
    # Sessions and ACLs come first; replay restores any that are added later.
    sessions = list(tree.sessions.items())
    acls = list(tree.acls.by_id.items())
    yield from _join_chunks(_encode_tables(sessions, acls), chunk_bytes)
    yield from _nodes(tree, chunk_bytes)
    yield _END_OF_NODES


def with_checksum(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the ``body_chunks`` of a SNAP and then their CRC-32, for a learner that has announced that it checks it."""
    checksum = 1
    for chunk in chunks:
        checksum = crc32(chunk, checksum)
        yield chunk
    yield _BODY_CHECKSUM.pack(checksum)


def snapshot_chunks(tree: DataTree, zxid: int, chunk_bytes: int, *, exact: bool = True) -> Iterator[bytes]:
    """Serialise a snapshot file. ``zxid`` is the last transaction applied when the first chunk is requested.

    No digest is recorded if the tree is not ``exact`` (it may contain changes after ``zxid``), or if a transaction is
    partly applied at the end.
    """
    yield HEADER
    checksum = adler32(HEADER)
    for chunk in body_chunks(tree, chunk_bytes):
        checksum = adler32(chunk, checksum)
        yield chunk
    # The digest describes the end of the traversal, where replay has made the fuzzy state exact.
    digest_zxid = tree.last_zxid if exact and tree.whole else 0
    digest = tree.digest if digest_zxid else 0
    blocks = [_DIGEST.pack(digest_zxid, VERSION, digest)] if tree.keeps_digest else []
    tail = b""
    for block in (b"", *blocks, _LONG.pack(zxid)):
        checksum = adler32(block, checksum)
        seal = _SEAL.pack(checksum, 1, b"/")
        checksum = adler32(seal, checksum)
        tail += block + seal
    yield tail


def _encode_tables(sessions: list[tuple[int, int]], acls: list[tuple[int, tuple[Acl, ...]]]) -> Iterator[bytes]:
    yield _INT.pack(len(sessions))
    for session in sessions:
        yield _SESSION.pack(*session)
    yield _INT.pack(len(acls))
    for acl_id, acl in acls:
        yield _LONG.pack(acl_id) + _INT.pack(len(acl)) + b"".join([entry.encode() for entry in acl])


def _nodes(tree: DataTree, chunk_bytes: int) -> Iterator[bytes]:
    """Serialise all nodes, parents first and siblings together, each in its state at that moment."""
    waiting: list[tuple[str, Iterator[str]]] = [(ROOT, iter((ROOT,)))]
    while waiting:
        if chunk := _next_nodes(tree.nodes, waiting, chunk_bytes):
            yield chunk


def _next_nodes(nodes: NodeTable, waiting: list[tuple[str, Iterator[str]]], chunk_bytes: int) -> bytes:
    """Serialise the next chunk of nodes. ``waiting`` is a stack of parents, each with its unwritten children."""
    out = BytesWriter()
    count = 0
    while waiting:
        parent_path, paths = waiting[-1]
        for path in paths:
            node = nodes.packed(path, parent_path)
            if node is None:
                continue  # deleted since its parent was written
            count += 1
            if isinstance(node, bytes):
                write_text(out, path)
                write_leaf(out, node)
            else:
                write_text(out, path if path != ROOT else "")
                write_persisted(out, node)
                if node.children is not None:
                    waiting.append((path, iter_children(node.children)))
                    break
            if count >= NODES_PER_CHUNK or len(out) >= chunk_bytes:
                break
        else:
            waiting.pop()
        if count >= NODES_PER_CHUNK or len(out) >= chunk_bytes:
            break
    return out.getvalue()


def _join_chunks(parts: Iterable[bytes], chunk_bytes: int) -> Iterator[bytes]:
    chunk: list[bytes] = []
    size = 0
    for part in parts:
        chunk.append(part)
        size += len(part)
        if size >= chunk_bytes or len(chunk) >= NODES_PER_CHUNK:
            yield b"".join(chunk)
            chunk, size = [], 0
    if chunk:
        yield b"".join(chunk)


def _clamp_zxids(stat: bytes, zxid_max: int) -> bytes:
    """Clamp the zxids in a persisted stat to ``zxid_max``."""
    fields = list(PERSISTED.unpack(stat))
    for at in _ZXIDS:
        fields[at] = min(fields[at], zxid_max)
    return PERSISTED.pack(*fields)
