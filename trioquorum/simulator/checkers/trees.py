"""A snapshot is written while the tree changes; with the log behind it, it makes the tree nevertheless.

The trees of a run are small, so that hardly any of its own snapshots meets a change. Here its history is applied once
more, while some snapshots are under way all the time, a znode at a time.
"""

from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, Final

import msgspec

from trioquorum.invariants import invariant
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.model import OWN_PATHS
from trioquorum.storage.snapshot_format import SnapshotParser, snapshot_chunks
from trioquorum.testing.safety.digests import check_digest
from trioquorum.tree.acl import OPEN_ACL, OPEN_ACL_ID, READ_ACL, AclList
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import CONFIG
from trioquorum.wire.records import Stat
from trioquorum.wire.txn import Txn

# In the end all peers hold one tree, in memory and on disk, and it is what the committed history makes.

SHOWN = 3
"""Differences that a message lists."""

UNTOLD_MAX: Final = 50
"""Transactions that may come without a digest: each costs a leader something."""


_FIELDS: Final = ("data", "acl", "stat", "cversion", "owner", "children")
"""Of a node in ``contents``."""


def only_different(one: Any, two: Any, names: Sequence[str] = ()) -> tuple[Any, Any]:
    """Of two values the parts that differ: fields of structs, and parts of tuples, which may have ``names``.

    Whoever reads a failure should not have to compare two long stats.
    """
    if isinstance(one, tuple) and isinstance(two, tuple) and len(one) == len(two):
        fields = dict(zip(names or map(str, range(len(one))), zip(one, two, strict=True), strict=True))
    elif isinstance(one, msgspec.Struct) and type(one) is type(two):
        fields = {name: (getattr(one, name), getattr(two, name)) for name in one.__struct_fields__}
    else:
        return one, two
    parts = {name: only_different(*pair) for name, pair in fields.items() if pair[0] != pair[1]}
    return {name: part for name, (part, _) in parts.items()}, {name: part for name, (_, part) in parts.items()}


def _acl(tree: DataTree, acl: int) -> AclList | None:
    """ZooKeeper's servers give the open ACL a number like any other in their snapshots."""
    return OPEN_ACL if acl == OPEN_ACL_ID else tree.acls.by_id.get(acl)


def contents(tree: DataTree) -> dict[str, Any]:
    """Everything that transactions replicate; ACL ids are each peer's own.

    The config node is left out: a peer writes it by itself when it comes to serve, so disks may hold an older one.
    """
    nodes = {
        path: (node.data, _acl(tree, node.acl), node.stat, node.cversion, node.owner, set(node.children or ()))
        for path, node in tree.nodes.items()
        if path != CONFIG
    }
    return {
        "zxid": tree.last_zxid,
        "digest": tree.digest,
        "nodes": nodes,
        "sessions": tree.sessions,
        "ephemerals": {session: paths for session, paths in tree.ephemerals.items() if paths},
        "containers": tree.containers,
        "ttls": tree.ttls,
    }


def check_equal(trees: Mapping[str, DataTree], rule: str = "all peers hold the same") -> None:
    """Trees that have applied the same are the same, or ``rule`` is broken; ``trees`` by where they are.

    Raises:
        InvariantViolation: two of them differ.
    """
    (place, first), *others = trees.items()
    expected = contents(first)
    for other, tree in others:
        found = contents(tree)
        if found != expected:
            one, two = _difference(expected, found)
            invariant(False, rule, **{place: one, other: two})


def _shown(node: tuple[Any, ...] | None) -> tuple[Any, ...] | None:
    """With a stat that can be read."""
    if node is None:
        return None
    return tuple(Stat.decode(part) if name == "stat" else part for name, part in zip(_FIELDS, node, strict=True))


def _difference(one: dict[str, Any], two: dict[str, Any]) -> tuple[Any, Any]:
    """The first parts that differ."""
    if one["nodes"] != two["nodes"]:
        paths = sorted(one["nodes"].keys() | two["nodes"].keys())
        differ = [path for path in paths if one["nodes"].get(path) != two["nodes"].get(path)][:SHOWN]
        pairs = {path: (_shown(one["nodes"].get(path)), _shown(two["nodes"].get(path))) for path in differ}
        parts = {path: only_different(*pair, names=_FIELDS) for path, pair in pairs.items()}
        return {path: part for path, (part, _) in parts.items()}, {path: part for path, (_, part) in parts.items()}
    key = next(key for key in one if one[key] != two[key])
    return {key: one[key]}, {key: two[key]}


def check_made(truth: CommittedHistory) -> None:
    """The tree is what a replay of the history makes.

    Raises:
        InvariantViolation: they differ.
    """
    tree, model = truth.tree, truth.model
    if tree is None:
        return
    there = {path for path in tree.nodes if not path.startswith(OWN_PATHS)}
    made = {path for path in model.nodes if not path.startswith(OWN_PATHS)}
    differ = sorted(there ^ made)
    invariant(
        not differ,
        "the tree has the nodes that were made",
        only_in_tree=[path for path in differ if path in there][:SHOWN],
        only_made=[path for path in differ if path in made][:SHOWN],
    )
    for path in sorted(there):
        node, own = tree.nodes[path], model.nodes[path]
        found = node.data, Stat.decode(node.stat), list(_acl(tree, node.acl) or ())
        expected = own.data, own.stat(), own.acl or found[2]
        if found != expected:
            there_is, made_is = only_different(found, expected, ("data", "stat", "acl"))
            invariant(False, "a node is what its history made", path=path, tree=there_is, made=made_is)
    if tree.keeps_digest:
        check_digest(tree)
        silent = len(truth.txns) > UNTOLD_MAX and all(txn.digest is None for _, txn in truth.txns)
        invariant(not silent, "digests go with transactions", transactions=len(truth.txns))
    shown = _acl(tree, tree.nodes[CONFIG].acl)
    invariant(shown == READ_ACL, "clients only read the configuration", acl=shown)
    invariant(
        tree.sessions == model.sessions,
        "the sessions are those that began and did not end",
        tree=sorted(tree.sessions)[:SHOWN],
        made=sorted(model.sessions)[:SHOWN],
    )


UNDER_WAY_MAX: Final = 2
BEGIN_SHARE: Final = 0.2
"""Before so many transactions one begins, unless as many as may be are under way."""

STEPS: Final = (0, 1, 2, 5)
"""Pieces that are written between two transactions."""


class _Snapshot:
    """One of ``tree`` that begins now; ``behind`` is the log from there on."""

    def __init__(self, tree: DataTree) -> None:
        self._tree = tree
        self._zxid = tree.last_zxid
        self._behind: list[Txn] = []
        self._pieces = snapshot_chunks(tree, self._zxid, 1)
        self._read = DataTree()
        self._parser = SnapshotParser(self._read)

    def write(self, count: int) -> bool:
        """Go on by so many pieces; false at the end."""
        for _ in range(count):
            piece = next(self._pieces, None)
            if piece is None:
                return False
            self._parser.feed(piece)
        return True

    def logged(self, txn: Txn) -> None:
        """The next transaction was applied."""
        self._behind.append(txn)

    def check(self) -> None:
        """Read it, and replay the log."""
        self._parser.finish()
        self._read.last_zxid = self._zxid
        for txn in self._behind:
            apply_txn(self._read, txn)
        found = {"tree": self._tree, f"snapshot_{self._zxid:x}": self._read}
        check_equal(found, "a snapshot and the log behind it make the tree")


def check(txns: Sequence[tuple[int, Txn]], rng: Random) -> None:
    """Take snapshots of the history ``txns`` at moments that ``rng`` draws.

    Raises:
        InvariantViolation: one of them makes another tree.
    """
    tree = DataTree()
    under_way: list[_Snapshot] = []
    for _, txn in txns:
        if len(under_way) < UNDER_WAY_MAX and rng.random() < BEGIN_SHARE:
            under_way.append(_Snapshot(tree))
        apply_txn(tree, txn)
        for snapshot in tuple(under_way):
            snapshot.logged(txn)
            if not snapshot.write(rng.choice(STEPS)):
                under_way.remove(snapshot)
                snapshot.check()
