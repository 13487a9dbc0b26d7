"""What a peer would start with at moments that hardly any crash hits. They are rehearsed after the run, on copies.

- Between the writes of a leader's history and of currentEpoch. That gap lasts one flush, and it matters only for a peer
  that missed a whole epoch. So the epoch files of each such gap are noted, and loaded later.
- After a truncation that removes a snapshot, or ends with the first transaction of a log file. Real ones remove the
  last few transactions only. So a copy of one peer's files is cut at such a place.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from random import Random

import trio

from trioquorum.errors import RoleEnded
from trioquorum.events import Event, Events, StateChanged, SyncReceived
from trioquorum.invariants import invariant
from trioquorum.limits import Limits
from trioquorum.storage.database import Database
from trioquorum.storage.epochs import ACCEPTED, CURRENT, Epochs
from trioquorum.storage.memory_disk import Files, MemoryDisk
from trioquorum.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.testing.peer import MemoryPeer
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.zxid import COUNTER_MAX, counter_of, epoch_of


class Starts:
    """The gaps before currentEpoch, of all peers."""

    def __init__(self) -> None:
        self._current: dict[int, int] = {}
        self._gaps: list[tuple[int, int, int, int]] = []

    def event(self, peers: Mapping[int, MemoryPeer], peer: int, event: Event) -> None:
        """Note currentEpoch when a role begins, and the rest when the leader's history is on disk."""
        if isinstance(event, StateChanged):
            self._current[peer] = peers[peer].disk.epoch(CURRENT) or 0
        elif isinstance(event, SyncReceived):
            disk, current = peers[peer].disk, self._current[peer]
            if epoch_of(disk.logged_zxid()) > current:
                self._gaps.append((peer, disk.epoch(ACCEPTED) or 0, current, disk.logged_zxid()))

    async def check(self) -> None:
        """Votes are compared by currentEpoch first: one that is too high lets a shorter history win.

        Raises:
            InvariantViolation: a start would claim another epoch than that of its last transaction.
            StorageError: the peer would refuse to start.
        """
        await trio.lowlevel.checkpoint()
        for peer, accepted, current, logged in self._gaps:
            epochs = await Epochs.load(MemoryDisk({ACCEPTED: b"%d" % accepted, CURRENT: b"%d" % current}), logged)
            invariant(
                epochs.current == epoch_of(logged),
                "a start claims only the epoch of its history",
                peer=peer,
                zxid=logged,
                accepted=accepted,
                on_disk=current,
                claimed=epochs.current,
            )


async def check_truncation(peer: int, files: Files, rng: Random) -> None:
    """Cut a copy of the sound ``files`` of a peer that has stopped, and start from it.

    Raises:
        InvariantViolation: something that was cut is back, or more is gone.
        StorageError: the peer would stop, or refuse to start.
    """
    await trio.lowlevel.checkpoint()
    snapshots = [zxid for zxid, _ in sorted_by_zxid(files, SNAPSHOT)]
    places = [*(zxid - 1 for zxid in snapshots), *(zxid for zxid, _ in sorted_by_zxid(files, LOG))]
    places = [zxid for zxid in places if snapshots and zxid > snapshots[0] and 0 < counter_of(zxid) < COUNTER_MAX]
    if not places:
        return
    cut, disk = rng.choice(places), MemoryDisk({name: bytes(data) for name, data in files.items()})
    with suppress(RoleEnded):  # The peer took over a snapshot, and its log never had this transaction.
        await (await _start(disk)).truncate(cut)
        found = (await _start(disk)).last_zxid
        invariant(found == cut, "a start finds what a truncation left", peer=peer, cut=hex(cut), found=hex(found))


async def _start(disk: MemoryDisk) -> Database:
    new_tree = partial(DataTree, keeps_digest=False)
    return await Database.load(disk, disk, Limits(), Events(), slow_flush_ms=0, new_tree=new_tree)
