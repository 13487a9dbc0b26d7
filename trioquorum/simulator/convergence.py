"""An in-memory ensemble that came to rest: one tree everywhere, and the history that made it."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from trioquorum.errors import RequestFailed, StorageError
from trioquorum.events import Events
from trioquorum.invariants import invariant
from trioquorum.limits import Limits
from trioquorum.simulator.checkers import trees
from trioquorum.simulator.committed_history import CommittedHistory, read_logs
from trioquorum.storage.database import Database
from trioquorum.storage.memory_disk import MemoryDisk
from trioquorum.storage.snapshot_files import SNAPSHOT, sorted_by_zxid
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.testing.peer import MemoryPeer
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import CONFIG
from trioquorum.wire.zxid import counter_of

DISKS_S: Final = 300.0
"""For a flush that began while disks were slow, and those that wait behind it."""

REST_S: Final = 1.0
"""For the disks, when everything is applied."""

SESSIONS_MAX: Final = 5
"""How many are opened and closed to see every peer at one transaction."""


async def on_disk(disk: MemoryDisk, *, keeps_digest: bool = True) -> DataTree:
    """What a machine would find that starts from a copy of ``disk``."""
    copy = MemoryDisk({name: bytes(data) for name, data in disk.files.items()})
    return (await _load(copy, keeps_digest=keeps_digest)).tree


async def _load(disk: MemoryDisk, *, keeps_digest: bool) -> Database:
    new_tree = partial(DataTree, keeps_digest=keeps_digest)
    return await Database.load(disk, disk, Limits(), Events(), slow_flush_ms=0, new_tree=new_tree)


async def _check_snapshots(peer: MemoryPeer) -> None:
    """Each snapshot that stays, and the log behind it, make the same tree, whatever was applied while it was written.

    The newer ones are there, but damaged: a peer that took over a leader's snapshot since knows by them that its log
    does not lead on from an older one, and refuses to start. Such a snapshot is left out.
    """
    await trio.lowlevel.checkpoint()
    files = {name: bytes(data) for name, data in peer.disk.files.items()}
    for _, name in reversed(sorted_by_zxid(files, SNAPSHOT)):
        disk = MemoryDisk(files)
        with suppress(StorageError):
            db = await _load(disk, keeps_digest=peer.database.tree.keeps_digest)
            same = db.last_zxid != peer.database.last_zxid or db.tree.digest == peer.database.tree.digest
            rule = "a snapshot and the log behind it make the tree"
            invariant(same and not db.digests.mismatches, rule, peer=peer.id, snapshot=name, to=db.last_zxid)
        files[name] = b""


async def converged_tree(ensemble: MemoryEnsemble) -> DataTree:
    """The tree that every running peer holds, in memory and on disk, once all have caught up.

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
                # A local session makes no transaction.
                await client.transaction().check("/", -1).commit()
        goal = max(peer.database.last_zxid for peer in peers)
        if not counter_of(goal):
            continue  # A new epoch has just begun: no follower gets there without a write.
        await ensemble.wait_until(partial(_reached, peers, goal))
        with trio.fail_after(DISKS_S):
            await _flushed(peers)
        await trio.sleep(REST_S)
        # The last transaction of an epoch that is full makes room for a new one, which only its leader has begun, and
        # which no disk knows of.
        zxids = {peer.database.last_zxid for peer in peers}
        if len(zxids) == 1 and counter_of(zxids.pop()):
            break
    found = {f"peer_{peer.id}": peer.database.tree for peer in peers}
    for peer in peers:
        found[f"disk_{peer.id}"] = await on_disk(peer.disk, keeps_digest=peer.database.tree.keeps_digest)
    trees.check_equal(found)
    for peer in peers:
        await _check_snapshots(peer)
    shown = {f"peer_{peer.id}": _config_node(peer.database.tree) for peer in peers}
    invariant(len(set(shown.values())) == 1, "all peers show one configuration", **shown)
    return peers[0].database.tree


def _reached(peers: Sequence[MemoryPeer], zxid: int) -> bool:
    return all(peer.database.last_zxid >= zxid for peer in peers)


async def _flushed(peers: Sequence[MemoryPeer]) -> None:
    await trio.lowlevel.checkpoint()
    for peer in peers:
        await peer.database.log_writer.drained()


def _config_node(tree: DataTree) -> tuple[bytes | None, bytes]:
    node = tree.nodes[CONFIG]
    return node.data, node.stat


async def converged_history(ensemble: MemoryEnsemble) -> CommittedHistory:
    """What was committed, from the logs of all peers, and the tree they hold now.

    Raises:
        InvariantViolation: peers differ, or the history does not make the tree.
        trio.TooSlowError, ConnectFailed, RequestFailed: it does not come to rest.
    """
    tree = await converged_tree(ensemble)
    disks = [ensemble.peers[peer].disk for peer in ensemble.running()]
    truth = CommittedHistory(await read_logs(*disks, committed=set(ensemble.safety.history)), tree)
    trees.check_made(truth)
    return truth
