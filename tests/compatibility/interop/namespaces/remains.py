"""Checks on a stopped ensemble: its peers' log output, their committed history and their trees on disk."""

from bisect import bisect_right
from contextlib import ExitStack
from typing import Any

from tests.compatibility.interop.namespaces.peers import Peers
from tests.kit.logs import read_logs
from trioquorum.events import Events
from trioquorum.invariants import invariant
from trioquorum.limits import Limits
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.disk import RealDisk
from trioquorum.simulator.checkers import trees
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.wire.records import Op
from trioquorum.wire.txn import MultiTxn, decode_txn

CODE_BYTES = 4

ALARMS = ("Traceback", "a safety rule broke", '"digest_mismatch"')


class Terms:
    """The leader of each epoch and the last zxid that it started from, according to the peers' log output.

    ``zxid in terms`` is true if a logged transaction was committed, which means that the next leader had it.

    Raises:
        InvariantViolation: an epoch had two leaders.
    """

    def __init__(self, peers: Peers) -> None:
        self.leaders: dict[int, int] = {}
        ends: dict[int, int] = {}
        followed: list[tuple[int, int, int]] = []
        for i in peers.ids:
            own_zxid = 0
            for event in peers.events(i, "round_started", "learner_syncing", "established"):
                if event["event"] == "round_started":
                    own_zxid = int(event["zxid"], 16)
                elif event["event"] == "learner_syncing":  # A leader designated by a handover starts no round.
                    own_zxid = int(event["target_zxid"], 16)
                elif event["role"] == "leader":
                    epoch = event["epoch"]
                    invariant(epoch not in ends, "each term has an epoch of its own", epoch=epoch, leader=i)
                    self.leaders[epoch], ends[epoch] = i, own_zxid
                else:
                    followed.append((i, event["epoch"], event["leader"]))
        for i, epoch, leader in followed:
            led = self.leaders.get(epoch)
            invariant(
                led == leader, "learners follow the epoch's leader", epoch=epoch, peer=i, followed=leader, led=led
            )
        self._epochs = sorted(ends)
        self._ends = [ends[epoch] for epoch in self._epochs]

    def __contains__(self, zxid: object) -> bool:
        assert isinstance(zxid, int)
        later = bisect_right(self._epochs, zxid >> 32)
        return later == len(self._epochs) or zxid <= self._ends[later]


def as_proposed(payload: bytes) -> bytes:
    """Return a transaction without the changes that ZooKeeper makes when applying it, sometimes before logging it.

    In a failed multi ZooKeeper marks every part as failed; only the part that caused the failure has an error code.
    """
    txn = decode_txn(payload)
    if not isinstance(txn.record, MultiTxn):
        return payload
    parts = txn.record.txns or []
    if not any(part.type == Op.ERROR for part in parts):
        return payload
    for part in parts:
        if len(part.data or b"") != CODE_BYTES:
            part.type = Op.CHECK
    return txn.encode()


async def examine(peers: Peers, terms: Terms) -> CommittedHistory:
    """Check that all peers have the same tree on disk, and return its history. They must have stopped while idle.

    Raises:
        InvariantViolation: the peers differ, or the history does not produce the tree.
    """
    with ExitStack() as stack:
        disks = {i: stack.enter_context(RealDisk(folder)) for i, folder in peers.data_folders.items()}
        held = {}
        for i, disk in disks.items():
            database = await Database.load(disk, disk, Limits(), Events(), slow_flush_ms=0)
            held[f"peer_{i}"] = database.tree
        trees.check_equal(held)
        complete = [disk for i, disk in disks.items() if i != peers.small]
        truth = CommittedHistory(await read_logs(*complete, committed=terms, proposed=as_proposed), held["peer_1"])
    trees.check_matches_model(truth)
    return truth


def alarms(peers: Peers) -> list[str]:
    """Return the lines of the peers' log output that indicate a problem."""
    found = []
    for i in peers.ids:
        with peers.log(i).open(errors="replace") as lines:
            found += [f"peer {i}: {line.strip()}" for line in lines if any(alarm in line for alarm in ALARMS)]
    return found


def counted(peers: Peers, *names: str, by: str) -> dict[Any, int]:
    """Count the peers' events of the given kinds, grouped by the field ``by``."""
    counts: dict[Any, int] = {}
    for i in peers.ids:
        for event in peers.events(i, *names):
            counts[event[by]] = counts.get(event[by], 0) + 1
    return counts
