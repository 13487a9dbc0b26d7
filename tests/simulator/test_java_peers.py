"""Simulated ensembles in which some peers imitate Apache ZooKeeper servers."""

import msgspec
import pytest

from trioquorum.invariants import InvariantViolation
from trioquorum.simulator.checkers.trees import check_equal
from trioquorum.simulator.java_peers import JavaDialect
from trioquorum.simulator.plan import draw
from trioquorum.simulator.simulation import simulate
from trioquorum.simulator.workloads import WORKLOADS
from trioquorum.tree.acl import OPEN_ACL
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.quorum import PacketType as P, QuorumPacket, encode_jute

EPOCH = 1 << 32


@pytest.mark.daily
@pytest.mark.parametrize(("seed", "java"), [(2, (3,)), (3, (1, 2))])
def test_mixed_ensemble_simulation_passes(seed: int, java: tuple[int, ...]) -> None:
    plan = msgspec.structs.replace(draw(seed, tuple(WORKLOADS), peers=3, safety_s=5.0), java=java)
    report = simulate(plan, hashed=True)
    assert report.failure is None
    assert report.transactions > 0
    assert simulate(plan, hashed=True).digest == report.digest


class _Always:
    """A fake random generator that selects every ZooKeeper-specific behavior."""

    def random(self) -> float:
        return 1.0


def said(*packets: tuple[int, int]) -> bytes:
    return b"".join(encode_jute(QuorumPacket(kind, zxid)) for kind, zxid in packets)


def test_emulated_java_leader_sends_commit_before_uptodate() -> None:
    protocol_rules = JavaDialect(_Always(), learns=False)  # type: ignore[arg-type]
    history = said((P.DIFF, 1), (P.PROPOSAL, 2), (P.NEWLEADER, EPOCH))
    assert protocol_rules.outgoing(history) == history
    sent = protocol_rules.outgoing(said((P.UPTODATE, -1), (P.COMMIT, 2)))
    assert sent == said((P.PING, EPOCH), (P.COMMIT, 2), (P.UPTODATE, -1))


def test_emulated_java_learner_acks_history_twice() -> None:
    protocol_rules = JavaDialect(_Always(), learns=True)  # type: ignore[arg-type]
    protocol_rules.heard(said((P.DIFF, 2), (P.PROPOSAL, 1), (P.COMMIT, 1), (P.PROPOSAL, 2), (P.NEWLEADER, EPOCH)))
    first = said((P.ACK, EPOCH))
    assert protocol_rules.outgoing(first) == first
    assert protocol_rules.outgoing(first) == said((P.ACK, EPOCH), (P.ACK, 1))
    assert protocol_rules.outgoing(said((P.ACK, 2))) == said((P.ACK, 2))


def test_open_acl_compares_equal_regardless_of_id() -> None:
    """ZooKeeper's snapshots give the open ACL an id like any other ACL."""
    ours, theirs = DataTree(), DataTree()
    theirs.acls.by_id[2] = OPEN_ACL
    theirs.nodes["/"].acl = 2
    check_equal({"ours": ours, "theirs": theirs})
    theirs.nodes["/"].acl = 3
    with pytest.raises(InvariantViolation, match="all peers hold the same tree"):
        check_equal({"ours": ours, "theirs": theirs})
