"""A minimal reference model of ZooKeeper's tree, against which ``trioquorum.tree`` is checked.

It is written from the specification (client-protocol §8.3, disk-format §3) and shares no code with the tree. It rejects
transactions that no leader should have proposed.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from trioquorum.invariants import invariant
from trioquorum.wire.jute import Record
from trioquorum.wire.records import CONTAINER_OWNER, Acl, EventType, Op, Stat
from trioquorum.wire.txn import (
    CheckVersionTxn,
    CloseSessionTxn,
    CreateContainerTxn,
    CreateSessionTxn,
    CreateTtlTxn,
    CreateTxn,
    DeleteTxn,
    MultiTxn,
    SetAclTxn,
    SetDataTxn,
    Txn,
    TxnHeader,
    decode_record,
)

OWN_PATHS: Final = ("/zookeeper",)
"""Subtrees that each peer writes locally, at its own times; the model does not cover them."""


class Model:
    """The model state: nodes by path, ephemerals by session, live sessions, and the ``zxid`` of the last transaction.

    ``local``: some sessions are local, so no transaction created them. ``acls`` holds, for each change of the last
    transaction, the ACLs of the node and its parent, which govern the delivery of watch events.
    """

    def __init__(self, *, local: bool = False) -> None:
        self.nodes: dict[str, Znode] = {"/": Znode(children={"zookeeper": None}), "/zookeeper": Znode()}
        self.ephemerals: dict[int, dict[str, None]] = {}
        self.sessions: dict[int, int] = {}
        self.zxid = 0
        self._local = local
        self._ended: set[int] = set()
        self.acls: list[tuple[list[Acl] | None, list[Acl] | None]] = []

    def apply(self, txn: Txn) -> list[Change]:
        """Apply a committed transaction and return its changes, in order.

        Raises:
            InvariantViolation: it contradicts the earlier transactions.
        """
        header = txn.header
        invariant(header.zxid > self.zxid, "zxids rise", zxid=header.zxid, previous=self.zxid)
        self.zxid = header.zxid
        changes: list[Change] = []
        self.acls = []
        for kind, record in txn_operations(txn):
            self._check_session(header, kind)
            changes += self._apply(header, record)
            self.acls += [(None, None)] * (len(changes) - len(self.acls))  # for nodes outside the model
        return changes

    def _check_session(self, header: TxnHeader, kind: int) -> None:
        session = header.session
        if kind == Op.CREATE_SESSION:
            invariant(session not in self.sessions, "a session is created once", session=session, zxid=header.zxid)
        elif kind not in (Op.CLOSE_SESSION, Op.DELETE_CONTAINER):
            invariant(
                session in self.sessions or (self._local and session not in self._ended),
                "only live sessions write",
                session=session,
                cxid=header.cxid,
                zxid=header.zxid,
                living=len(self.sessions),
            )

    def _apply(self, header: TxnHeader, record: Record) -> list[Change]:
        match record:
            case CreateTxn(ephemeral=ephemeral):
                return self._create(header, record, header.session if ephemeral else 0)
            case CreateTtlTxn() | CreateContainerTxn():
                return self._create(header, record, 0)
            case DeleteTxn(path=path):
                return self._delete(header.zxid, path)
            case SetDataTxn(path=path, data=data, version=version):
                if path.startswith(OWN_PATHS):
                    return [(EventType.NODE_DATA_CHANGED, path)]
                node = self._node(path, header.zxid)
                _check_version_increment(path, node.version, version, header.zxid)
                node.data, node.version, node.mzxid, node.mtime = data, version, header.zxid, header.time_ms
                self.acls.append((node.acl, None))
                return [(EventType.NODE_DATA_CHANGED, path)]
            case SetAclTxn(path=path, acl=acl, version=version):
                node = self._node(path, header.zxid)
                _check_version_increment(path, node.aversion, version, header.zxid)
                node.aversion, node.acl = version, acl
            case CheckVersionTxn(path=path, version=version):
                _check_version_increment(path, self._node(path, header.zxid).version, version, header.zxid)
            case CreateSessionTxn(timeout_ms=timeout_ms):
                self.sessions[header.session] = timeout_ms
            case CloseSessionTxn(paths=paths):
                return self._close(header, paths)
        return []

    def _node(self, path: str, zxid: int) -> Znode:
        node = self.nodes.get(path)
        invariant(node is not None, "only existing nodes change", path=path, zxid=zxid)
        assert node is not None
        return node

    def _create(
        self, header: TxnHeader, record: CreateTxn | CreateTtlTxn | CreateContainerTxn, owner: int
    ) -> list[Change]:
        zxid, path, made = header.zxid, record.path, record.parent_cversion
        if path.startswith(f"{OWN_PATHS[0]}/"):
            return [(EventType.NODE_CREATED, path)]
        there = self.nodes.get(path)
        invariant(there is None, "a node is created once", path=path, zxid=zxid, there_since=there and there.czxid)
        above = self._node(parent(path), zxid)
        invariant(not above.owner, "ephemerals have no children", path=path, zxid=zxid, owner=above.owner)
        invariant(owner != CONTAINER_OWNER, "no session id equals the container marker", path=path, zxid=zxid)
        if made != -1:
            invariant(
                made == above.made + 1, "every child is counted", path=path, zxid=zxid, count=made, had=above.made
            )
        above.made += 1
        above.pzxid = zxid
        above.children[path[path.rfind("/") + 1 :]] = None
        now_ms = header.time_ms
        ttl_ms = 0 if isinstance(record, CreateContainerTxn) else getattr(record, "ttl", None)
        node = Znode(record.data, zxid, zxid, zxid, now_ms, now_ms, owner=owner, acl=record.acl, ttl_ms=ttl_ms)
        self.nodes[path] = node
        self.acls.append((node.acl, above.acl))
        if owner:
            self.ephemerals.setdefault(owner, {})[path] = None
        return [(EventType.NODE_CREATED, path)]

    def _delete(self, zxid: int, path: str) -> list[Change]:
        if path.startswith(f"{OWN_PATHS[0]}/"):
            return [(EventType.NODE_DELETED, path)]
        node = self._node(path, zxid)
        invariant(not node.children, "parents outlive children", path=path, zxid=zxid, children=[*node.children][:3])
        del self.nodes[path]
        above = self.nodes[parent(path)]
        del above.children[path[path.rfind("/") + 1 :]]
        above.pzxid = zxid
        self.acls.append((node.acl, above.acl))
        if node.owner:
            owned = self.ephemerals[node.owner]
            del owned[path]
            if not owned:
                del self.ephemerals[node.owner]
        return [(EventType.NODE_DELETED, path)]

    def _close(self, header: TxnHeader, paths: list[str] | None) -> list[Change]:
        session, zxid = header.session, header.zxid
        self.sessions.pop(session, None)
        self._ended.add(session)
        owned = list(self.ephemerals.get(session, ()))
        if paths:
            # A list too long for one transaction is omitted.
            differ = sorted(set(owned) ^ set(paths))
            invariant(
                not differ,
                "closeSession lists all ephemerals of the session",
                session=session,
                zxid=zxid,
                differ=differ[:3],
            )
        changes: list[Change] = []
        for path in paths or sorted(owned):
            changes += self._delete(zxid, path)
        return changes


class Znode(msgspec.Struct):
    """A node of the model. ``owner`` is the session of an ephemeral; ``made`` counts the children ever created.

    ``ttl_ms`` is None for a node that stays until it is deleted, and 0 for a container.
    """

    data: bytes | None = b""
    czxid: int = 0
    mzxid: int = 0
    pzxid: int = 0
    ctime: int = 0
    mtime: int = 0
    version: int = 0
    aversion: int = 0
    owner: int = 0
    made: int = 0
    ttl_ms: int | None = None
    acl: list[Acl] | None = None
    children: dict[str, None] = msgspec.field(default_factory=dict)

    def stat(self) -> Stat:
        """Return the stat that clients see; its cversion counts child creations plus deletions."""
        return Stat(
            self.czxid,
            self.mzxid,
            self.ctime,
            self.mtime,
            self.version,
            2 * self.made - len(self.children),
            self.aversion,
            self.owner,
            len(self.data or b""),
            len(self.children),
            self.pzxid,
        )


Change = tuple[EventType, str]
"""A change to a node: the event type and the path."""


def parent(path: str) -> str:
    """The path of a node's parent."""
    return path[: path.rfind("/")] or "/"


def txn_operations(txn: Txn) -> Iterator[tuple[int, Record]]:
    """Yield the type and record of each operation of a transaction; nothing if it failed."""
    if not isinstance(txn.record, MultiTxn):
        if txn.header.type != Op.ERROR:
            yield txn.header.type, txn.record
        return
    parts = txn.record.txns or []
    if not any(part.type == Op.ERROR for part in parts):
        for part in parts:
            yield part.type, decode_record(part.type, part.data or b"")[0]


def _check_version_increment(path: str, had: int, new: int, zxid: int) -> None:
    # -1 means "any" to clients, so no node has it.
    follows = 0 if had == -2 else had + 1
    invariant(new == follows, "versions count changes", path=path, zxid=zxid, had=had, new=new)
