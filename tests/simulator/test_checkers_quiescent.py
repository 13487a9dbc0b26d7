"""Checks at quiescence: abandoned sessions, expiring znodes, znodes that clients leave behind, and links."""

import math
from contextlib import nullcontext
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from tests.simulator.story import TIMEOUT_MS, A, Story
from trioquorum.client import State
from trioquorum.errors import Code, PeerProtocolError
from trioquorum.events import Established, LearnerSyncing, LinkDown, LinkUp, PhaseChanged, StateChanged
from trioquorum.invariants import InvariantViolation
from trioquorum.server.storage.log_format import HEADER
from trioquorum.simulator.checkers import liveness, sessions
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.testing import open_ensemble
from trioquorum.testing.safety.checker import ProtocolRules
from trioquorum.testing.safety.digests import check_digest
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.records import Op, PathWatchRequest
from trioquorum.wire.txn import CreateContainerTxn, CreateSessionTxn, CreateTtlTxn, CreateTxn, DeleteTxn
from trioquorum_transports.memory import MemoryNetwork

ALWAYS = ((0.0, math.inf),)
TOO_EARLY = "a session survives a timely reconnect"


def over(lost_at: float, told_at: float) -> Story:
    """Return a history in which a client loses its connection, and later learns that its session has expired."""
    story = Story()
    story.opens(A)
    for state, at in ((State.CONNECTED, 0.0), (State.CONNECTING, lost_at), (State.EXPIRED, told_at)):
        story.now = at
        story.turns(A, state)
    return story


def test_detects_session_lost_despite_prompt_reconnect() -> None:
    with pytest.raises(InvariantViolation, match=TOO_EARLY):
        sessions.check_sessions_survive(over(20.0, 20.5).history, quiet=ALWAYS)
    sessions.check_sessions_survive(over(20.0, 20.0 + TIMEOUT_MS / 1000).history, quiet=ALWAYS)


def test_detects_connection_loss_in_healthy_ensemble() -> None:
    """Earlier losses are excused: a stale connection from the fault phase may have taken over the session."""
    story = Story()
    story.opens(A)
    story.turns(A, State.CONNECTED)
    story.now = 30.0
    story.fails(A, Op.GET_DATA, PathWatchRequest("/a", watch=False), Code.NONODE)
    story.turns(A, State.CONNECTING)
    calm = ((20.0, math.inf),)
    liveness.check_steady(story.history, calm=calm)
    with pytest.raises(InvariantViolation, match="a healthy ensemble keeps its client connections"):
        liveness.check_steady(story.history, calm=ALWAYS)
    story.turns(A, State.CONNECTED)
    story.now = 31.0
    story.turns(A, State.CONNECTING)
    with pytest.raises(InvariantViolation, match="a healthy ensemble keeps its client connections"):
        liveness.check_steady(story.history, calm=calm)


def test_detects_connection_loss_after_successful_write() -> None:
    story = Story()
    story.opens(A)
    story.turns(A, State.CONNECTED)
    story.now = 30.0
    story.creates(A, "/a")
    story.turns(A, State.CONNECTING)
    with pytest.raises(InvariantViolation, match="a healthy ensemble keeps its client connections"):
        liveness.check_steady(story.history, calm=((20.0, math.inf),))


def test_leader_stall_does_not_count_toward_session_timeout() -> None:
    story = over(20.0, 29.0)
    story.creates(A, "/a")
    sessions.check_sessions_survive(story.history, quiet=ALWAYS)
    with pytest.raises(InvariantViolation, match=TOO_EARLY):
        sessions.check_sessions_survive(story.history, quiet=ALWAYS, still=((19.0, 28.0),))


def test_a_replaced_leader_must_not_expire_a_session_that_has_seen_nothing() -> None:
    story = over(20.0, 20.5)
    with pytest.raises(InvariantViolation, match=TOO_EARLY):
        sessions.check_sessions_survive(story.history, quiet=ALWAYS, still=((10.0, 20.4),))


def test_accepts_expiry_of_partitioned_client() -> None:
    story = over(20.0, 20.5)
    sessions.check_sessions_survive(story.history, quiet=((0.0, 18.0), (19.0, math.inf)))
    story.now = 20.0 - TIMEOUT_MS / 1000
    story.history.part("client-a")
    sessions.check_sessions_survive(story.history, quiet=ALWAYS)


def test_detects_expiry_soon_after_a_client_was_isolated():
    story = over(20.0, 20.5)
    story.now = 19.5
    story.history.part("client-a")
    with pytest.raises(InvariantViolation, match=TOO_EARLY):
        sessions.check_sessions_survive(story.history, quiet=ALWAYS)


def passes(record: Any, *, at_ms: int, child: bool = False) -> CommittedHistory:
    """Return a history in which a znode is created in the first second and deleted by the leader at ``at_ms``."""
    story = Story()
    story.txn(A, 0, Op.CREATE_SESSION, CreateSessionTxn(TIMEOUT_MS))
    story.txn(A, 1, Op.CREATE, record, time_ms=1000)
    if child:
        story.txn(A, 2, Op.CREATE, CreateTxn(f"{record.path}/child", b"", [], False, 1), time_ms=1000)
        story.txn(A, 3, Op.DELETE, DeleteTxn(f"{record.path}/child"), time_ms=1000)
    story.txn(0, 0, Op.DELETE_CONTAINER, DeleteTxn(record.path), time_ms=at_ms)
    return CommittedHistory(story.txns)


CONTAINER = CreateContainerTxn("/c", b"", [], 1)
TTL = CreateTtlTxn("/t", b"", [], 1, 500)
PLAIN = CreateTxn("/p", b"", [], False, 1)


@pytest.mark.parametrize(("record", "at_ms"), [(CONTAINER, 9000), (TTL, 1400), (PLAIN, 9000)])
def test_detects_premature_sweep(record: Any, at_ms: int) -> None:
    with pytest.raises(InvariantViolation, match="only empty containers and expired TTL nodes are swept"):
        sessions.check_sweeps(passes(record, at_ms=at_ms), clock_slack_ms=20)


def test_accepts_sweep_of_emptied_container_and_expired_ttl_node() -> None:
    sessions.check_sweeps(passes(CONTAINER, at_ms=1001, child=True), clock_slack_ms=0)
    sessions.check_sweeps(passes(TTL, at_ms=1501), clock_slack_ms=0)


def test_unused_container_may_be_swept_only_after_interval() -> None:
    sessions.check_sweeps(passes(CONTAINER, at_ms=1500), clock_slack_ms=0, unused_ms=500)
    with pytest.raises(
        InvariantViolation,
        match=r"only empty containers and expired TTL nodes are swept: .*idle_ms=499, children_ever=0",
    ):
        sessions.check_sweeps(passes(CONTAINER, at_ms=1499), clock_slack_ms=0, unused_ms=500)


def test_detects_digest_mismatch() -> None:
    tree = DataTree()
    check_digest(tree)
    tree.nodes._sum += 1
    with pytest.raises(InvariantViolation, match="a digest matches its recomputation"):
        check_digest(tree)


async def test_detects_peer_protocol_error() -> None:
    protocol_rules = ProtocolRules()
    with protocol_rules.listening():
        error = PeerProtocolError("proposal 0x3 after 0x1")
    protocol_rules.event(1, StateChanged(old="following", new="looking", reason="the link broke"))
    protocol_rules.check()
    protocol_rules.event(1, StateChanged(old="following", new="looking", reason=str(error)))
    with pytest.raises(InvariantViolation, match=r"no protocol errors between peers: .*proposal 0x3 after 0x1"):
        protocol_rules.check()


@pytest.mark.parametrize("progress", ["discovery", "synchronization", "established"])
def test_refused_leader_is_an_error_unless_the_higher_epoch_ended_during_synchronization(progress) -> None:
    protocol_rules = ProtocolRules()
    with protocol_rules.listening():
        error = PeerProtocolError("leader of epoch 5, but epoch 8 was accepted")
    protocol_rules.event(1, PhaseChanged(phase="discovery" if progress == "discovery" else "synchronization", epoch=8))
    if progress == "established":
        protocol_rules.event(1, Established(role="leader", leader=1, epoch=8, zxid=8 << 32))
    protocol_rules.event(1, StateChanged(old="following", new="looking", reason=str(error)))
    with nullcontext() if progress == "synchronization" else pytest.raises(InvariantViolation, match="epoch 8"):
        protocol_rules.check()


def test_detects_snapshot_sent_to_up_to_date_learner() -> None:
    protocol_rules = ProtocolRules()
    for mode, zxid in (("DIFF", 5), ("SNAP", 4)):
        protocol_rules.event(1, LearnerSyncing(learner=2, mode=mode, learner_zxid=zxid, target_zxid=5, proposals=0))
    protocol_rules.check()
    protocol_rules.event(1, LearnerSyncing(learner=3, mode="SNAP", learner_zxid=5, target_zxid=5, proposals=0))
    with pytest.raises(InvariantViolation, match=r"an up-to-date learner gets no snapshot: .*\[\(1, 3\)\]"):
        protocol_rules.check()
    protocol_rules.check(forced=True)


async def test_detects_duplicate_and_dropped_peer_links(autojump_clock: MockClock) -> None:
    protocol_rules = ProtocolRules()
    up = LinkUp(kind="election", peer=2, address="")
    protocol_rules.event(1, up)
    protocol_rules.event(1, up)
    with pytest.raises(InvariantViolation, match="one link per pair of peers"):
        protocol_rules.check()
    await trio.sleep(5.0)
    protocol_rules.event(1, LinkDown(kind="election", peer=2, reason="replaced by a newer link"))
    protocol_rules.check()
    began = trio.current_time() - 5.0
    protocol_rules.check_calm(began, began + 4.0)
    with pytest.raises(InvariantViolation, match="a sound ensemble keeps its links"):
        protocol_rules.check_calm(began + 4.0, math.inf)


def test_detects_untrimmed_log_preallocation() -> None:
    files = {"log.1": bytearray(HEADER + bytes(4096)), "log.2": bytearray(HEADER)}
    sessions.check_log(1, files)
    del files["log.2"]
    with pytest.raises(InvariantViolation, match="trims the preallocated log: peer=1, reserved=4096"):
        sessions.check_log(1, files)


async def test_detects_leaked_watches_and_acls(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=3) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.get("/", watch=lambda _: None)
            peers = [ensemble.peers[peer] for peer in ensemble.running()]
            served = next(peer for peer in peers if peer.database.tree.watches)
            with pytest.raises(
                InvariantViolation, match=r"has released all client and learner state: peer=\d, watches=.*clients=1"
            ):
                sessions.check_no_leaks(served.id, served.database)
        await trio.sleep(1.0)
        for peer in peers:
            sessions.check_no_leaks(peer.id, peer.database)
        peers[0].database.tree.acls.acquire([])
        with pytest.raises(InvariantViolation, match=r"acls=\{"):
            sessions.check_no_leaks(peers[0].id, peers[0].database)
