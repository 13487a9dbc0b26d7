"""Checks of trees: all replicas are equal, they match the model, and fuzzy snapshots plus the log reproduce them.

The trees of a run are so small that its own snapshots hardly ever overlap a change. So its history is applied once more
here, with snapshots constantly in progress, one znode at a time.
"""

from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, Final

import msgspec

from trioquorum.invariants import invariant
from trioquorum.server.storage.snapshot_format import SnapshotParser, snapshot_chunks
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.model import OWN_PATHS
from trioquorum.testing.safety.digests import check_digest
from trioquorum.tree.acl import OPEN_ACL, OPEN_ACL_ID, READ_ACL, AclList
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import CONFIG
from trioquorum.wire.records import Stat
from trioquorum.wire.txn import Txn

# In the end all peers hold the same tree, in memory and on disk, and it is the result of the committed history.

DIFFERENCES_SHOWN_MAX = 3
"""Maximum number of differences listed in a failure message."""

TXNS_WITHOUT_DIGEST_MAX: Final = 50
"""Maximum number of transactions in a history without any digest; leaders attach digests only to some."""


_FIELDS: Final = ("data", "acl", "stat", "cversion", "owner", "children")
"""The fields of a node in ``contents``."""


def differing_fields(one: Any, two: Any, names: Sequence[str] = ()) -> tuple[Any, Any]:
    """Reduce two values to the struct fields or tuple items (optionally ``names``) in which they differ.

    This saves the reader of a failure from comparing two long stats.
    """
    if isinstance(one, tuple) and isinstance(two, tuple) and len(one) == len(two):
        fields = dict(zip(names or map(str, range(len(one))), zip(one, two, strict=True), strict=True))
    elif isinstance(one, msgspec.Struct) and type(one) is type(two):
        fields = {name: (getattr(one, name), getattr(two, name)) for name in one.__struct_fields__}
    else:
        return one, two
    parts = {name: differing_fields(*pair) for name, pair in fields.items() if pair[0] != pair[1]}
    return {name: part for name, (part, _) in parts.items()}, {name: part for name, (_, part) in parts.items()}


def _acl(tree: DataTree, acl: int) -> AclList | None:
    """Return the ACL with this id; ZooKeeper's snapshots give the open ACL an ordinary id."""
    return OPEN_ACL if acl == OPEN_ACL_ID else tree.acls.by_id.get(acl)


def contents(tree: DataTree) -> dict[str, Any]:
    """Return the replicated content of a tree in comparable form, with ACLs instead of the peer's own ACL ids.

    The config node is omitted: a peer writes it locally when it begins to serve, so disks may hold an older one.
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


def check_equal(trees: Mapping[str, DataTree], rule: str = "all peers hold the same tree") -> None:
    """Check that all ``trees``, keyed by their location, are equal; otherwise ``rule`` is violated.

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


def _decode_node(node: tuple[Any, ...] | None) -> tuple[Any, ...] | None:
    """Decode the stat of a node for display."""
    if node is None:
        return None
    return tuple(Stat.decode(part) if name == "stat" else part for name, part in zip(_FIELDS, node, strict=True))


def _difference(one: dict[str, Any], two: dict[str, Any]) -> tuple[Any, Any]:
    """Return the first few differences between two results of ``contents``."""
    if one["nodes"] != two["nodes"]:
        paths = sorted(one["nodes"].keys() | two["nodes"].keys())
        differ = [path for path in paths if one["nodes"].get(path) != two["nodes"].get(path)][:DIFFERENCES_SHOWN_MAX]
        pairs = {path: (_decode_node(one["nodes"].get(path)), _decode_node(two["nodes"].get(path))) for path in differ}
        parts = {path: differing_fields(*pair, names=_FIELDS) for path, pair in pairs.items()}
        return {path: part for path, (part, _) in parts.items()}, {path: part for path, (_, part) in parts.items()}
    key = next(key for key in one if one[key] != two[key])
    return {key: one[key]}, {key: two[key]}


def check_matches_model(truth: CommittedHistory) -> None:
    """Check that the final tree equals the model after a replay of the committed history.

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
        "the tree has the nodes of the model",
        only_in_tree=[path for path in differ if path in there][:DIFFERENCES_SHOWN_MAX],
        only_made=[path for path in differ if path in made][:DIFFERENCES_SHOWN_MAX],
    )
    for path in sorted(there):
        node, own = tree.nodes[path], model.nodes[path]
        found = node.data, Stat.decode(node.stat), list(_acl(tree, node.acl) or ())
        expected = own.data, own.stat(), own.acl or found[2]
        if found != expected:
            there_is, made_is = differing_fields(found, expected, ("data", "stat", "acl"))
            invariant(False, "a node matches the model", path=path, tree=there_is, made=made_is)
    if tree.keeps_digest:
        check_digest(tree)
        silent = len(truth.txns) > TXNS_WITHOUT_DIGEST_MAX and all(txn.digest is None for _, txn in truth.txns)
        invariant(not silent, "some transactions carry a digest", transactions=len(truth.txns))
    shown = _acl(tree, tree.nodes[CONFIG].acl)
    invariant(shown == READ_ACL, "clients only read the configuration", acl=shown)
    invariant(
        tree.sessions == model.sessions,
        "the sessions match the model",
        tree=sorted(tree.sessions)[:DIFFERENCES_SHOWN_MAX],
        made=sorted(model.sessions)[:DIFFERENCES_SHOWN_MAX],
    )


SNAPSHOTS_IN_PROGRESS_MAX: Final = 2
SNAPSHOT_START_SHARE: Final = 0.2
"""Probability that a snapshot starts before a transaction, unless the maximum number is in progress."""

CHUNKS_PER_TXN: Final = (0, 1, 2, 5)
"""Possible numbers of chunks written between two transactions."""


class _Snapshot:
    """A fuzzy snapshot of ``tree`` that starts now, with the transactions applied since."""

    def __init__(self, tree: DataTree) -> None:
        self._tree = tree
        self._zxid = tree.last_zxid
        self._later_txns: list[Txn] = []
        self._chunks = snapshot_chunks(tree, self._zxid, 1)
        self._read = DataTree()
        self._parser = SnapshotParser(self._read)

    def write(self, count: int) -> bool:
        """Write ``count`` more chunks; return False when the snapshot is complete."""
        for _ in range(count):
            piece = next(self._chunks, None)
            if piece is None:
                return False
            self._parser.feed(piece)
        return True

    def logged(self, txn: Txn) -> None:
        """Record a transaction that was applied while the snapshot was being written."""
        self._later_txns.append(txn)

    def check(self) -> None:
        """Load the snapshot, replay the log after it, and compare the result with the tree."""
        self._parser.finish()
        self._read.last_zxid = self._zxid
        for txn in self._later_txns:
            apply_txn(self._read, txn)
        found = {"tree": self._tree, f"snapshot_{self._zxid:x}": self._read}
        check_equal(found, "a snapshot and the log after it reproduce the tree")


def check(txns: Sequence[tuple[int, Txn]], rng: Random) -> None:
    """Replay ``txns`` while taking fuzzy snapshots at times drawn from ``rng``, and check each snapshot.

    Raises:
        InvariantViolation: a snapshot and its log produce a different tree.
    """
    tree = DataTree()
    in_progress: list[_Snapshot] = []
    for _, txn in txns:
        if len(in_progress) < SNAPSHOTS_IN_PROGRESS_MAX and rng.random() < SNAPSHOT_START_SHARE:
            in_progress.append(_Snapshot(tree))
        apply_txn(tree, txn)
        for snapshot in tuple(in_progress):
            snapshot.logged(txn)
            if not snapshot.write(rng.choice(CHUNKS_PER_TXN)):
                in_progress.remove(snapshot)
                snapshot.check()
