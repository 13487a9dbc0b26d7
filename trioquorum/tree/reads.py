"""Serves read requests from this peer's tree, one function per opcode (client-protocol §8.2, §11).

Every peer serves reads locally, without contacting the leader. That makes them fast, and possibly stale;
``pipeline/service.py`` ensures that a client sees at least its own writes.

``pipeline/reads.py`` calls these functions with the decoded request. Each returns the body of the reply. Every function
that takes a path raises ``RequestFailed``: MARSHALLINGERROR for a null path, NONODE, NOAUTH, or a code named in its
docstring.

A requested watch is registered here, atomically with the read. Otherwise a change between the two would neither appear
in the reply nor trigger the watch, and the client would wait forever.

The second half of the file has the same reads for large replies. They are generators: each step takes a millisecond or
two, and ``pipeline/slices.py`` serves other clients between steps. Commits wait until the generator ends, so that the
reply reflects one state of the tree. The exception is restoring watches after a reconnect: each watch is set
independently.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from io import BytesIO
from typing import Final

from librt.strings import BytesWriter, write_i32_be

from trioquorum.errors import Code, NeedsSlicing, PeerProtocolError, RequestFailed, RequestTooLong
from trioquorum.tree.acl import OPEN_ACL_ID, Identity, allowed, check_acl, redacted
from trioquorum.tree.child_lists import CACHED_CHILDREN_MIN
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.node import (
    STAT_BYTES,
    Node,
    NodeRecord,
    StoredNode,
    leaf_acl,
    mzxid_of,
    pzxid_of,
    write_leaf_record,
    write_node_record,
)
from trioquorum.tree.paths import ROOT, sorted_in_slices
from trioquorum.tree.quotas import count_in_slices
from trioquorum.tree.watches import KINDS, Watcher
from trioquorum.wire.client import MULTI_END, decode_read_part, write_multi_header
from trioquorum.wire.fields import encode_buffer, write_text
from trioquorum.wire.records import (
    Acl,
    AclResponse,
    EventType,
    IntResponse,
    MultiHeader,
    Op,
    Perm,
    SetWatches,
    SetWatches2,
    Stat,
)

Auth = Sequence[Identity]

LARGE_BYTES: Final = 128 << 10
"""From this size on, sending the tree's own bytes object is cheaper than copying the data into the reply."""

PERSISTENT = 0
PERSISTENT_RECURSIVE = 1
NO_ZXID = -1
"""The zxid of an event that no transaction caused, and of the reply to an unknown opcode."""

_LENGTH_BYTES: Final = 4
_NO_CHILDREN: Final = bytes(_LENGTH_BYTES)
_GET_DATA: Final = int(Op.GET_DATA)
_DATA_RESULT_HEADER: Final = MultiHeader(Op.GET_DATA, False, 0).encode()
_CHILDREN_RESULT_HEADER: Final = MultiHeader(Op.GET_CHILDREN, False, 0).encode()
_ERROR: Final = int(Op.ERROR)
_MAY_READ: Final = int(Perm.READ)

_TRIM_CHARS = "".join(map(chr, range(0x21)))
"""The characters that Java's ``String.trim`` strips."""


def node_to_read(tree: DataTree, path: str | None, auth: Auth, perm: int = _MAY_READ) -> Node:
    """Return the node at ``path`` after checking that ``auth`` has ``perm`` on it."""
    if path is None:
        raise RequestFailed(Code.MARSHALLINGERROR)
    node = tree.nodes.get(path)
    if node is None:
        if path:
            raise RequestFailed(Code.NONODE)
        node = tree.nodes[ROOT]  # ZooKeeper also accepts the empty path for the root
    if node.acl != OPEN_ACL_ID:
        check_acl(tree.acls.get(node.acl), perm, auth)
    return node


def exists(tree: DataTree, path: str | None, auth: Auth, watcher: Watcher | None = None) -> bytes:
    """Serve exists. The watch is registered even if the node is absent; a NUL in the path is BADARGUMENTS."""
    if path is not None and "\0" in path:
        raise RequestFailed(Code.BADARGUMENTS)
    if watcher is not None and path and path not in tree.nodes:
        tree.watches.add_data(path, watcher)
    node = node_to_read(tree, path, auth)
    if watcher is not None and path is not None:
        tree.watches.add_data(path, watcher)
    return node.stat


def get_record(tree: DataTree, path: str | None, auth: Auth, watcher: Watcher | None = None) -> NodeRecord:
    """Serve getData: return the encoded data and stat, or very large data separately from the stat to avoid a copy."""
    node = node_to_read(tree, path, auth)
    if watcher is not None and path is not None:
        tree.watches.add_data(path, watcher)
    record = node.record
    if isinstance(record, bytes) or len(record.data) >= LARGE_BYTES:
        return record
    return encode_buffer(record.data) + record.stat


def get_children(
    tree: DataTree, path: str | None, auth: Auth, watcher: Watcher | None = None, at_once: int = sys.maxsize
) -> bytes:
    """Serve getChildren: return the encoded names of the children.

    Raises:
        NeedsSlicing: there are more than ``at_once``, and the list is not cached; nothing was done.
    """
    node = node_to_read(tree, path, auth)
    encoded = _encoded_children(tree, path or ROOT, node, at_once)
    if encoded is None:
        raise NeedsSlicing
    if watcher is not None and path is not None:
        tree.watches.add_child(path, watcher)
    return encoded


def _encoded_children(tree: DataTree, path: str, node: Node, at_once: int) -> bytes | None:
    """Return a node's encoded child list, from the cache or by encoding up to ``at_once`` names; else ``None``."""
    children = node.children
    if children is None:
        return _NO_CHILDREN
    encoded = tree.child_lists.by_path.get(path)
    if encoded is not None or len(children) > at_once:
        return encoded
    out = BytesWriter()
    write_i32_be(out, len(children))
    start = _name_offset(path)
    for child in children:
        write_text(out, child[start:])
    encoded = out.getvalue()
    if len(children) >= CACHED_CHILDREN_MIN:
        tree.child_lists.store(path, encoded)
    return encoded


def _name_offset(path: str) -> int:
    """Return the offset of a child's name in its path."""
    return 1 if path == ROOT else len(path) + 1


def get_children2(
    tree: DataTree, path: str | None, auth: Auth, watcher: Watcher | None = None, at_once: int = sys.maxsize
) -> bytes:
    """Serve getChildren2: return the encoded names of the children and the node's stat."""
    children = get_children(tree, path, auth, watcher, at_once)
    return children + node_to_read(tree, path, auth).stat


def get_acl(tree: DataTree, path: str | None, auth: Auth) -> bytes:
    """Serve getACL, which requires READ or ADMIN. Password hashes are shown only with ADMIN."""
    node = node_to_read(tree, path, auth, Perm.READ | Perm.ADMIN)
    acl = tree.acls.get(node.acl)
    shown: list[Acl] = list(acl) if allowed(acl, Perm.ADMIN, auth) else redacted(acl)
    return AclResponse(shown, Stat.decode(node.stat)).encode()


def matches_ephemeral_prefix(path: str, prefix: str | None) -> bool:
    """Whether getEphemerals lists ``path``; a null, blank or ``/`` prefix matches every path."""
    return prefix is None or prefix.strip(_TRIM_CHARS) in ("", ROOT) or path.startswith(prefix)


def add_watch(tree: DataTree, path: str | None, mode: int, watcher: Watcher) -> bytes:
    """Serve addWatch, without checking existence or permissions. An unknown mode is MARSHALLINGERROR."""
    if path is None or mode not in (PERSISTENT, PERSISTENT_RECURSIVE):
        raise RequestFailed(Code.MARSHALLINGERROR)
    tree.watches.add_persistent(path, watcher, recursive=mode == PERSISTENT_RECURSIVE)
    return IntResponse(Code.OK).encode()


def check_watches(tree: DataTree, path: str | None, kind: int, watcher: Watcher) -> bytes:
    """Serve checkWatches: NOWATCHER if the connection has no such watch, MARSHALLINGERROR for an unknown kind."""
    if path is None or kind not in KINDS:
        raise RequestFailed(Code.MARSHALLINGERROR)
    if not tree.watches.holds(path, watcher, kind):
        raise RequestFailed(Code.NOWATCHER)
    return b""


def remove_watches(tree: DataTree, path: str | None, kind: int, watcher: Watcher) -> bytes:
    """Serve removeWatches: NOWATCHER if the connection has no such watch, MARSHALLINGERROR for an unknown kind."""
    if path is None or kind not in KINDS:
        raise RequestFailed(Code.MARSHALLINGERROR)
    if not tree.watches.remove(path, watcher, kind):
        raise RequestFailed(Code.NOWATCHER)
    return b""


def set_watches_in_slices(tree: DataTree, requested: SetWatches | SetWatches2, watcher: Watcher) -> Iterator[bytes]:
    """Restore a client's watches after a reconnect, and send the events that it missed since its last zxid.

    Persistent watches do not get missed events (§11). A null list aborts with MARSHALLINGERROR; the watches of earlier
    lists stay registered. The tree may change between steps, each of which takes a millisecond or two.
    """
    lists: list[tuple[list[str] | None, _WatchSetter]] = [
        (requested.data, _set_data_watch),
        (requested.exist, _set_exist_watch),
        (requested.child, _set_child_watch),
    ]
    if isinstance(requested, SetWatches2):
        lists += [(requested.persistent, _set_persistent_watch), (requested.recursive, _set_recursive_watch)]
    count = 0
    for paths, set_one in lists:
        if paths is None:
            raise RequestFailed(Code.MARSHALLINGERROR)
        for path in paths:
            set_one(tree, path, requested.relative_zxid, watcher)
            count += 1
            if count % (tree.slice_read_nodes // 2 or 1) == 0:
                yield b""


_WatchSetter = Callable[[DataTree, str, int, Watcher], None]


def _notify_if_readable(tree: DataTree, node: StoredNode, event: int, path: str, watcher: Watcher) -> None:
    acl = leaf_acl(node) if isinstance(node, bytes) else node.acl
    if acl == OPEN_ACL_ID or allowed(tree.acls.get(acl), _MAY_READ, watcher.auth):
        watcher.notify(event, path, NO_ZXID)


def _set_data_watch(tree: DataTree, path: str, since: int, watcher: Watcher) -> None:
    node = tree.nodes.get(path or ROOT)
    if node is None:
        watcher.notify(EventType.NODE_DELETED, path, NO_ZXID)
    elif mzxid_of(node) > since:
        _notify_if_readable(tree, node, EventType.NODE_DATA_CHANGED, path, watcher)
    else:
        tree.watches.add_data(path, watcher)


def _set_exist_watch(tree: DataTree, path: str, since: int, watcher: Watcher) -> None:
    del since
    node = tree.nodes.get(path or ROOT)
    if node is not None:
        _notify_if_readable(tree, node, EventType.NODE_CREATED, path, watcher)
    else:
        tree.watches.add_data(path, watcher)


def _set_child_watch(tree: DataTree, path: str, since: int, watcher: Watcher) -> None:
    node = tree.nodes.get(path or ROOT)
    if node is None:
        watcher.notify(EventType.NODE_DELETED, path, NO_ZXID)
    elif pzxid_of(node) > since:
        _notify_if_readable(tree, node, EventType.NODE_CHILDREN_CHANGED, path, watcher)
    else:
        tree.watches.add_child(path, watcher)


def _set_persistent_watch(tree: DataTree, path: str, since: int, watcher: Watcher) -> None:
    del since
    tree.watches.add_persistent(path, watcher, recursive=False)


def _set_recursive_watch(tree: DataTree, path: str, since: int, watcher: Watcher) -> None:
    del since
    tree.watches.add_persistent(path, watcher, recursive=True)


# Large replies, in slices. Each generator yields the next bytes of the body, or b"" to let other tasks run.

_NAMES_PER_PART: Final = 4
"""One read of a multiRead takes as long as listing this many names."""


def read_in_slices(
    tree: DataTree, op: int, path: str | None, auth: Auth, session: int, watcher: Watcher | None
) -> Iterator[bytes]:
    """Serve getChildren, getChildren2, getAllChildrenNumber or getEphemerals in slices."""
    if op == Op.GET_EPHEMERALS:
        return _ephemerals(tree, session, path)
    if op == Op.GET_ALL_CHILDREN_NUMBER:
        return _count(tree, path, auth)
    return _children(tree, path, auth, watcher, with_stat=op == Op.GET_CHILDREN2)


def multi_read(
    tree: DataTree, body: bytes, at: int, auth: Auth, bytes_max: int, ops_max: int = 0, data_bytes_max: int = 0
) -> Iterator[bytes]:
    """Serve the multiRead at offset ``at``. Each read has its own code; watch flags are ignored (client-protocol §7).

    ``ops_max`` and ``data_bytes_max`` are the limits of ZooKeeper 3.10; 0 disables them. The latter counts data, and
    child names with their length prefixes, but no headers or stats.

    Raises:
        RequestFailed: MARSHALLINGERROR, if the request is malformed. BADARGUMENTS, if it exceeds one of those limits.
        RequestTooLong: MARSHALLINGERROR, if the reply would exceed ``bytes_max``: a small request can read one large
            znode thousands of times.
    """
    out = BytesWriter()
    size = work = ops = data_bytes = 0
    while True:
        try:
            op, path, at = decode_read_part(body, at)
        except PeerProtocolError:
            raise RequestFailed(Code.MARSHALLINGERROR) from None
        if not op:
            break
        if ops_max > 0:
            ops += 1
            if ops > ops_max:
                raise RequestFailed(Code.BADARGUMENTS)
        try:
            node = _stored_to_read(tree, path, auth) if op == _GET_DATA else node_to_read(tree, path, auth)
        except RequestFailed as failure:
            write_multi_header(out, _ERROR, failure.code)
            write_i32_be(out, failure.code)
        else:
            out.write(_DATA_RESULT_HEADER if op == _GET_DATA else _CHILDREN_RESULT_HEADER)
            start = len(out)
            if isinstance(node, bytes):
                write_leaf_record(out, node, tree.owners)
            elif op == _GET_DATA:
                write_node_record(out, node.record)
            else:
                for piece in _children_in_slices(tree, path or ROOT, node):
                    out.write(piece)
                    if not piece:
                        yield b""
                work += len(node.children or ()) // _NAMES_PER_PART
            size += len(out) - start
            if data_bytes_max > 0:
                data_bytes += len(out) - start - _LENGTH_BYTES - (STAT_BYTES if op == _GET_DATA else 0)
                if data_bytes > data_bytes_max:
                    raise RequestFailed(Code.BADARGUMENTS)
            if size > bytes_max:
                raise RequestTooLong(Code.MARSHALLINGERROR)
        work += 1
        if work * _NAMES_PER_PART >= tree.slice_read_nodes:
            yield out.getvalue()
            yield b""
            out, work = BytesWriter(), 0
    out.write(MULTI_END)
    yield out.getvalue()


def _stored_to_read(tree: DataTree, path: str | None, auth: Auth) -> StoredNode:
    """Like ``node_to_read``, but leave a packed node packed: bulk reads would only churn the cache of unpacked ones."""
    stored = tree.nodes.packed(path) if path else None
    if stored is None:
        return node_to_read(tree, path, auth)
    acl = leaf_acl(stored) if isinstance(stored, bytes) else stored.acl
    if acl != OPEN_ACL_ID:
        check_acl(tree.acls.get(acl), _MAY_READ, auth)
    return stored


def _children(
    tree: DataTree, path: str | None, auth: Auth, watcher: Watcher | None, *, with_stat: bool
) -> Iterator[bytes]:
    node = node_to_read(tree, path, auth)
    if watcher is not None and path is not None:
        tree.watches.add_child(path, watcher)
    yield from _children_in_slices(tree, path or ROOT, node)
    if with_stat:
        yield node.stat


def _children_in_slices(tree: DataTree, path: str, node: Node) -> Iterator[bytes]:
    """Yield a node's encoded child list as one piece, after as many pauses as it takes to encode and cache it."""
    encoded = _encoded_children(tree, path, node, tree.slice_read_nodes)
    if encoded is None:
        children = node.children or ()
        out = BytesIO()  # Its ``getvalue`` makes no copy, so a huge list is in memory only once.
        for piece in _encode_strings(children, len(children), _name_offset(path), tree.slice_read_nodes):
            out.write(piece)
            if not piece:
                yield b""
        encoded = out.getvalue()
        tree.child_lists.store(path, encoded)
    yield encoded


def _ephemerals(tree: DataTree, session: int, prefix: str | None) -> Iterator[bytes]:
    found: list[str] = []
    for path in sorted_in_slices(tree.ephemerals.get(session, ())):
        if path is None:
            yield b""
        elif matches_ephemeral_prefix(path, prefix):
            found.append(path)
    yield from _encode_strings(found, len(found), 0, tree.slice_read_nodes)


def _encode_strings(paths: Iterable[str], count: int, start: int, per_slice: int) -> Iterator[bytes]:
    """Encode a list of strings in slices, dropping the first ``start`` characters of each path."""
    out = BytesWriter()
    write_i32_be(out, count)
    for number, path in enumerate(paths, 1):
        write_text(out, path[start:])
        if number % per_slice == 0:
            yield out.getvalue()
            yield b""
            out = BytesWriter()
    yield out.getvalue()


def _count(tree: DataTree, path: str | None, auth: Auth) -> Iterator[bytes]:
    node_to_read(tree, path, auth)
    if not path or path == ROOT:
        yield IntResponse(len(tree.nodes) - (path == ROOT)).encode()
        return
    found = 0
    for counted in count_in_slices(tree.nodes, path, tree.slice_read_nodes):
        if found:
            yield b""
        found = counted.nodes
    yield IntResponse(found - 1).encode()
