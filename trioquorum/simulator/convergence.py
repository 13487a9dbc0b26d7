"""Checks that an idle in-memory ensemble has converged: one tree everywhere, produced by the committed history."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from trioquorum.errors import RequestFailed, StorageError
from trioquorum.events import Events
from trioquorum.invariants import invariant
from trioquorum.limits import Limits
from trioquorum.server.storage.advice import Remedy, diagnose
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_files import SNAPSHOT, sorted_by_zxid
from trioquorum.simulator.checkers import trees
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.testing.peer import MemoryPeer
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import CONFIG
from trioquorum.wire.zxid import zxid_counter

FLUSH_TIMEOUT_S: Final = 300.0
"""Timeout for a flush that started while disks were slow, and for the flushes queued after it."""

DISK_SETTLE_S: Final = 1.0
"""Time allowed for disk writes to finish after everything has been applied."""

PAUSE_BETWEEN_PEERS_S: Final = 1e-9
"""Advances virtual time, because loading all snapshots of all peers in one instant can pass for a busy loop."""

SESSIONS_MAX: Final = 5
"""Maximum number of sessions that are opened and closed to bring every peer to the same zxid."""


async def recover_tree(disk: MemoryDisk, *, keeps_digest: bool = True) -> DataTree:
    """Return the tree that a peer would recover from a copy of ``disk``."""
    copy = MemoryDisk({name: bytes(data) for name, data in disk.files.items()})
    return (await _load(copy, keeps_digest=keeps_digest)).tree


async def _load(disk: MemoryDisk, *, keeps_digest: bool) -> Database:
    new_tree = partial(DataTree, keeps_digest=keeps_digest)
    return await Database.load(disk, disk, Limits(), Events(), slow_flush_ms=0, new_tree=new_tree)


async def _check_snapshots(peer: MemoryPeer) -> None:
    """Check that each retained snapshot plus the log after it yields the same tree, although snapshots are fuzzy.

    Newer snapshots are left in place but damaged. A peer that has since received a leader's snapshot can tell from them
    that its log does not continue an older snapshot, and refuses to start. Such a snapshot is skipped.
    """
    await trio.lowlevel.checkpoint()
    files = {name: bytes(data) for name, data in peer.disk.files.items()}
    for _, name in reversed(sorted_by_zxid(files, SNAPSHOT)):
        disk = MemoryDisk(files)
        rule = "a snapshot and the log after it reproduce the tree"
        try:
            db = await _load(disk, keeps_digest=peer.database.tree.keeps_digest)
        except StorageError as error:
            has_same_digests = diagnose(error).remedy is not Remedy.DISABLE_DIGESTS
            invariant(has_same_digests, rule, peer=peer.id, snapshot=name, error=error)
        else:
            same = db.last_zxid != peer.database.last_zxid or db.tree.digest == peer.database.tree.digest
            invariant(same, rule, peer=peer.id, snapshot=name, to=db.last_zxid)
        files[name] = b""


async def converged_tree(ensemble: MemoryEnsemble) -> DataTree:
    """Wait until all running peers have caught up, and return the tree that each holds in memory and on disk.

    Raises:
        InvariantViolation: a peer differs.
        trio.TooSlowError: a peer does not catch up.
        ConnectFailed: no peer serves.
    """
    peers = [ensemble.peers[peer] for peer in ensemble.running()]
    await trio.lowlevel.checkpoint()
    for _ in range(SESSIONS_MAX):
        with suppress(RequestFailed):  # The epoch ended just now: the next session is of the next one.
            async with ensemble.client(*ensemble.running()) as client:
                # A local session alone creates no transaction.
                await client.transaction().check("/", -1).commit()
        goal = max(peer.database.last_zxid for peer in peers)
        if not zxid_counter(goal):
            continue  # A new epoch has just begun: followers reach its zxid only with a write.
        await ensemble.wait_until(partial(_all_applied, peers, goal))
        with trio.fail_after(FLUSH_TIMEOUT_S):
            await _flushed(peers)
        await trio.sleep(DISK_SETTLE_S)
        # The last transaction of a full epoch triggers a new epoch, which only its leader has begun and which is not on
        # any disk yet. Over slow links, even the leader may not have begun it, and then no peer serves.
        zxids = {peer.database.last_zxid for peer in peers}
        if len(zxids) == 1 and zxid_counter(zxids.pop()) and all(peer.established for peer in peers):
            break
    found = {f"peer_{peer.id}": peer.database.tree for peer in peers}
    for peer in peers:
        found[f"disk_{peer.id}"] = await recover_tree(peer.disk, keeps_digest=peer.database.tree.keeps_digest)
    trees.check_equal(found)
    for peer in peers:
        await trio.sleep(PAUSE_BETWEEN_PEERS_S)
        await _check_snapshots(peer)
    shown = {f"peer_{peer.id}": _config_node(peer.database.tree) for peer in peers}
    invariant(len(set(shown.values())) == 1, "all peers have the same config znode", **shown)
    return peers[0].database.tree


def _all_applied(peers: Sequence[MemoryPeer], zxid: int) -> bool:
    return all(peer.database.last_zxid >= zxid for peer in peers)


async def _flushed(peers: Sequence[MemoryPeer]) -> None:
    await trio.lowlevel.checkpoint()
    for peer in peers:
        await peer.database.log_writer.drained()


def _config_node(tree: DataTree) -> tuple[bytes | None, bytes]:
    node = tree.nodes[CONFIG]
    return node.data, node.stat
