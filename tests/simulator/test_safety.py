"""The safety checker detects the violations that it is meant to detect."""

from collections.abc import Sequence
from contextlib import nullcontext
from types import SimpleNamespace
from typing import cast

import msgspec
import pytest

from tests.server.storage.kit import stream
from tests.simulator.stage import FOLLOWER, LATE, LEADER, START, Stage
from trioquorum.events import (
    Committed,
    DigestMismatch,
    Elected,
    Established,
    Event,
    Events,
    PeerStarted,
    PhaseChanged,
    RoundStarted,
    StateChanged,
    SyncReceived,
    VoteChanged,
)
from trioquorum.invariants import InvariantViolation
from trioquorum.limits import Limits
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing.safety import Safety
from trioquorum.testing.safety.checker import COMMITS_PER_CHECK, Replies, Sessions
from trioquorum.testing.safety.history import DeliveryChecker
from trioquorum.testing.safety.terms import Roles
from trioquorum.wire.client import frame, reply
from trioquorum.wire.records import Acl, Op
from trioquorum.wire.txn import CreateTxn, Txn, TxnHeader

EPOCH = 1 << 32


class Peer:
    """A fake peer whose database applies the transactions that the test gives it."""

    def __init__(self, number: int, db: Database, safety: Safety) -> None:
        self.number = number
        self.db = db
        self._safety = safety

    def tell(self, event: Event) -> None:
        self._safety.check(self.number, self.db, event)

    def lead(self, epoch: int) -> None:
        self.tell(Established(role="leader", leader=self.number, epoch=epoch, zxid=epoch << 32))

    def lead_from_epoch_start(self, epoch: int) -> None:
        """Lead as a real server does, whose tree moves to the start of the epoch."""
        self.tell(PhaseChanged(phase="synchronization", epoch=epoch))
        self.db.begin_epoch(epoch << 32)
        self.lead(epoch)

    async def receive_snapshot(self, source: "Peer") -> None:
        await self.db.replace(stream(source.db.tree), source.db.last_zxid)
        self.tell(SyncReceived(mode="SNAP", zxid=self.db.last_zxid, proposals=0))

    def follow(self, leader: int, epoch: int) -> None:
        self.tell(Established(role="follower", leader=leader, epoch=epoch, zxid=self.db.last_zxid))

    def apply(self, *zxids: int, data: bytes = b"") -> None:
        for zxid in zxids:
            record = CreateTxn(f"/{zxid:x}", data, [Acl(31, "world", "anyone")], False, 1)
            txn = Txn(TxnHeader(1, 1, zxid, 1, Op.CREATE), record)
            payload = txn.encode()
            self.db.append([(zxid, payload)])
            self.db.apply(txn)

    def commit(self, *zxids: int, data: bytes = b"") -> None:
        self.apply(*zxids, data=data)
        self.tell(Committed(zxid=zxids[-1]))


async def make_peers(count: int = 2, committed_log: int = 500) -> tuple[Safety, Sequence[Peer]]:
    safety = Safety()
    peers = []
    for number in range(count):
        disk = MemoryDisk()
        limits = Limits(committed_log_txns_max=committed_log)
        db = await Database.load(disk, disk, limits, Events(), slow_flush_ms=0)
        peers.append(Peer(number, db, safety))
    return safety, peers


def zxids(*counters: int, epoch: int = 1) -> list[int]:
    return [epoch << 32 | counter for counter in counters]


async def test_accepts_same_history_in_any_batches() -> None:
    safety, (a, b) = await make_peers()
    a.lead(1)
    b.follow(0, 1)
    a.commit(*zxids(1, 2))
    b.commit(*zxids(1))
    b.commit(*zxids(2, 3))
    a.commit(*zxids(3))
    b.lead(2)
    a.follow(1, 2)
    b.commit(*zxids(1, epoch=2))
    a.commit(*zxids(1, epoch=2))
    assert safety.history == zxids(1, 2, 3) + zxids(1, epoch=2)
    assert safety.leaders == {1: 0, 2: 1}


async def test_detects_two_leaders_in_one_epoch() -> None:
    _, (a, b) = await make_peers()
    a.lead(1)
    with pytest.raises(InvariantViolation, match="each term has an epoch of its own"):
        b.lead(1)


async def test_detects_reused_epoch() -> None:
    _, (a, _) = await make_peers()
    a.lead(1)
    with pytest.raises(InvariantViolation, match="each term has an epoch of its own"):
        a.lead(1)


async def test_detects_follower_of_wrong_leader() -> None:
    _, (a, b, c) = await make_peers(3)
    a.lead(1)
    with pytest.raises(InvariantViolation, match="learners follow the epoch's leader"):
        b.follow(c.number, 1)


async def test_detects_observer_master_from_other_epoch() -> None:
    _, (a, b, c) = await make_peers(3)
    a.lead(1)
    b.follow(0, 1)
    fed = Established(role="observer", leader=2, epoch=1, zxid=EPOCH, master=1)
    c.tell(fed)  # it knows the next leader already
    c.lead(2)
    with pytest.raises(InvariantViolation, match="learners follow the epoch's leader"):
        a.tell(msgspec.structs.replace(fed, epoch=2))


async def test_detects_different_transaction_at_same_zxid() -> None:
    _, (a, b) = await make_peers()
    a.commit(*zxids(1, 2))
    with pytest.raises(InvariantViolation, match="all peers commit the same transactions"):
        b.commit(*zxids(1, 2), data=b"other")


async def test_detects_commit_skipped_by_other_peers() -> None:
    _, (a, b) = await make_peers()
    a.commit(*zxids(1), *zxids(1, epoch=2))
    b.commit(*zxids(1))
    with pytest.raises(InvariantViolation, match="all peers commit the same transactions"):
        b.commit(*zxids(2))


async def test_detects_skipped_commit() -> None:
    _, (a, b) = await make_peers()
    a.commit(*zxids(1, 2), *zxids(1, epoch=2))
    b.commit(*zxids(1))
    with pytest.raises(InvariantViolation, match="no peer skips a commit"):
        b.commit(*zxids(1, epoch=2))


async def test_history_gap_is_filled_from_other_peers() -> None:
    """The checker does not know the skipped transactions, and learns them from the next peer."""
    safety, (a, b, c) = await make_peers(3, committed_log=3)
    a.commit(*zxids(*range(1, 11)))
    assert safety.history == zxids(8, 9, 10)
    for counter in range(1, 11):
        b.commit(*zxids(counter))
    assert safety.history == zxids(*range(1, 11))
    c.commit(*zxids(1, 2, 3))
    with pytest.raises(InvariantViolation, match="all peers commit the same transactions"):
        c.commit(*zxids(4), data=b"other")


async def test_detects_leader_missing_committed_transaction() -> None:
    _, (a, b) = await make_peers()
    a.lead(1)
    a.commit(*zxids(1, 2))
    b.apply(*zxids(1))
    with pytest.raises(InvariantViolation, match="a leader begins with all that is committed"):
        b.lead(2)


async def test_detects_sync_reverting_commit() -> None:
    _, (a, _) = await make_peers()
    a.commit(*zxids(1, 2))
    with pytest.raises(InvariantViolation, match="a sync never reverts a commit"):
        a.tell(SyncReceived(mode="TRUNC", zxid=EPOCH | 1, proposals=0))


async def peers_with_uncommitted_snapshot() -> Sequence[Peer]:
    """Return three peers that have one commit. The first has sent the second a snapshot with a further proposal."""
    _, (a, b, c) = await make_peers(3)
    a.lead(1)
    for peer in (a, b, c):
        peer.commit(*zxids(1))
    a.apply(*zxids(2))
    await b.receive_snapshot(a)
    return a, b, c


async def test_accepts_discarded_snapshot_of_unestablished_leader() -> None:
    _, b, c = await peers_with_uncommitted_snapshot()
    c.lead_from_epoch_start(2)
    await b.receive_snapshot(c)
    b.follow(c.number, 2)


@pytest.mark.parametrize(("is_established", "kept"), [(False, 0), (True, 1)])
async def test_detects_sync_reverting_committed_part_of_snapshot(is_established: bool, kept: int) -> None:
    _, b, _ = await peers_with_uncommitted_snapshot()
    if is_established:
        b.lead_from_epoch_start(2)
    with pytest.raises(InvariantViolation, match="a sync never reverts a commit"):
        b.tell(SyncReceived(mode="TRUNC", zxid=EPOCH | kept, proposals=0))


async def test_detects_leader_missing_commit_that_only_a_snapshot_had() -> None:
    _, b, c = await peers_with_uncommitted_snapshot()
    b.lead_from_epoch_start(2)
    with pytest.raises(InvariantViolation, match="a leader begins with all that is committed"):
        c.lead_from_epoch_start(3)


@pytest.mark.parametrize("damaged", ["", "trees", "sessions"])
async def test_compares_peers_that_have_only_snapshots(damaged: str) -> None:
    _, b, c = await peers_with_uncommitted_snapshot()
    b.lead_from_epoch_start(2)
    await c.receive_snapshot(b)
    if damaged == "trees":
        c.db.tree.set_acl("/", None, 1)
    elif damaged == "sessions":
        c.db.tree.sessions[7] = 1000
    with pytest.raises(InvariantViolation, match=f"equal histories make equal {damaged}") if damaged else nullcontext():
        c.lead_from_epoch_start(3)


async def test_accepts_applied_transaction_lost_in_learner_crash() -> None:
    _, (a, _) = await make_peers()
    a.commit(*zxids(1, 2))
    a.tell(PeerStarted(peer=0, last_zxid=EPOCH | 1, accepted_epoch=1, current_epoch=1))
    a.tell(SyncReceived(mode="DIFF", zxid=EPOCH | 1, proposals=0))


async def test_detects_different_trees_with_equal_histories() -> None:
    _, (a, b) = await make_peers()
    a.commit(*zxids(1))
    b.db.tree.set_acl("/", None, 1)
    with pytest.raises(InvariantViolation, match="equal histories make equal trees"):
        b.commit(*zxids(1))


async def test_detects_digest_mismatch_during_load() -> None:
    safety = Safety()
    with pytest.raises(InvariantViolation, match="trees match their recorded digests"):
        safety.check(1, None, DigestMismatch(zxid=1, expected=1, found=2))


def delivered(*records: tuple[int, bytes]) -> None:
    """Report the transactions to the checker as delivered, bypassing a database's own checks."""
    history = DeliveryChecker(Sessions().committed)
    db = SimpleNamespace(
        committed_log=SimpleNamespace(records=lambda: records),
        tree=SimpleNamespace(digest=0, keeps_digest=False),
    )
    history.event(1, cast("Database", db), Committed(zxid=records[-1][0]))


def session_payload(zxid: int, kind: Op, session: int = 7) -> bytes:
    return TxnHeader(session, 0, zxid, 1, kind).encode()


async def test_detects_old_epoch_commit_after_new_leader() -> None:
    _, (a, b) = await make_peers()
    a.lead(2)
    with pytest.raises(InvariantViolation, match="a leader has delivered all of earlier epochs"):
        b.commit(*zxids(1))


async def test_detects_zxid_gap_within_epoch() -> None:
    one, three = zxids(1, 3)
    with pytest.raises(InvariantViolation, match="delivered in the order of zxids"):
        delivered((one, session_payload(one, Op.PING)), (three, session_payload(three, Op.PING)))


@pytest.mark.parametrize("again", [Op.CLOSE_SESSION, Op.CREATE_SESSION])
async def test_detects_transaction_after_session_close(again: Op) -> None:
    one, two = zxids(1, 2)
    with pytest.raises(InvariantViolation, match="a session ends once"):
        delivered((one, session_payload(one, Op.CLOSE_SESSION)), (two, session_payload(two, again)))


async def test_detects_orphaned_ephemerals() -> None:
    _, (a, _) = await make_peers()
    a.db.tree.ephemerals[7] = {"/e"}
    with pytest.raises(InvariantViolation, match="ephemerals have a live session"):
        a.lead(1)


async def test_detects_orphaned_ephemerals_in_periodic_check() -> None:
    _, (a, _) = await make_peers()
    a.lead(1)
    a.db.tree.ephemerals[7] = {"/e"}
    for counter in range(1, COMMITS_PER_CHECK):
        a.commit(*zxids(counter))
    with pytest.raises(InvariantViolation, match="ephemerals have a live session"):
        a.commit(*zxids(COMMITS_PER_CHECK))


async def test_detects_different_sessions_with_equal_histories() -> None:
    _, (a, b) = await make_peers()
    a.lead(1)
    b.db.tree.sessions[7] = 1000
    with pytest.raises(InvariantViolation, match="equal histories make equal sessions"):
        b.follow(0, 1)


async def test_detects_log_write_between_roles() -> None:
    roles = Roles()
    _, (a, _) = await make_peers()
    looking = StateChanged(old="following", new="looking", reason="")
    following = StateChanged(old="looking", new="following", reason="")
    roles.event(0, a.db, looking)
    a.apply(*zxids(1))
    with pytest.raises(InvariantViolation, match="a looking peer logs nothing"):
        roles.event(0, a.db, following)
    _, (a, _) = await make_peers()
    a.apply(*zxids(1))
    with pytest.raises(InvariantViolation, match="the log is drained before the next role"):
        roles.event(1, a.db, looking)


async def test_detects_delivery_without_proposal() -> None:
    _, (a, _) = await make_peers()
    stage = Stage()
    stage.join(FOLLOWER)
    stage.propose(1)
    a.apply(START | 1, START | 2)
    with pytest.raises(InvariantViolation, match="only what a leader proposed is delivered"):
        stage.safety.check(LEADER, a.db, Committed(zxid=START | 2))


def test_highest_reply_zxid_is_parsed_across_chunks() -> None:
    replies = [reply(1, 5, 0, b"x" * 100), reply(2, 9, 0), reply(3, -1, -101), reply(4, EPOCH, 0)]
    # Without the byte that says whether there is a leader, with it, and with it set.
    for greeting, highest in ((bytes(36), 9), (bytes(37), 9), (bytes(36) + b"\1", 0)):
        stream = frame(greeting) + b"".join(replies)
        for size in (1, 7, 19, 1000):
            checker = Replies()
            checker.asked(frame(bytes(44)))
            assert max(checker.highest_zxid(stream[at : at + size]) for at in range(0, len(stream), size)) == highest
    word = Replies()
    word.asked(b"ruok")
    assert word.highest_zxid(b"imok" * 100) == 0


def look(stage: Stage, peer: int, counter: int, number: int = 1) -> None:
    epoch = stage.disk(peer).current
    zxid = stage.disk(peer).logged = epoch << 32 | counter
    stage.tell(peer, RoundStarted(round=number, leader=peer, zxid=zxid, peer_epoch=epoch))


def elected(stage: Stage, *voters: int) -> None:
    stage.tell(LEADER, Elected(leader=LEADER, round=1, voters=voters, duration_ms=0))


def test_detects_voter_ahead_of_elected_leader() -> None:
    stage = Stage()
    look(stage, LEADER, 7)
    look(stage, FOLLOWER, 7)
    look(stage, LATE, 8)
    elected(stage, LEADER, FOLLOWER)
    with pytest.raises(InvariantViolation, match="the leader is as up to date as its voters"):
        elected(stage, LEADER, LATE)


def test_accepts_voter_advancing_after_its_vote() -> None:
    stage = Stage()
    look(stage, LEADER, 7)
    look(stage, FOLLOWER, 7)
    look(stage, FOLLOWER, 9)
    elected(stage, LEADER, FOLLOWER)


def test_voter_check_applies_to_joined_round() -> None:
    stage = Stage()
    look(stage, LEADER, 7)
    look(stage, FOLLOWER, 8, number=0)
    stage.tell(FOLLOWER, VoteChanged(round=1, leader=LEADER, zxid=7, peer_epoch=4, because=""))
    with pytest.raises(InvariantViolation, match="the leader is as up to date"):
        elected(stage, LEADER, FOLLOWER)
