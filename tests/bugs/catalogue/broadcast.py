"""Bugs in the leader's broadcast phase (quorum-protocol §16), in handovers, and in how roles end."""

from tests.bugs.checkers import DirectedPlan, ModelChecker, Simulator
from tests.bugs.planting import Bug, append, edit, prepend
from tests.simulator.directed_plans import LINK_FAULT_PLANS

LEADER = "zab.leader:Leader"
SERVICE = "server.pipeline.leader:LeaderService"

COMMIT = "a quorum's disks first, then COMMIT"
IN_ORDER = "commits are applied in the order of the log"
NEVER = (
    "a healed ensemble serves",
    "every call of a client ends",
    "ConnectFailed",
    "writes continue while a server reaches a quorum",
)

commit_with_the_first_ack = Bug(
    prepend(f"{LEADER}._commit_point", "return max(self._acked.values())"),
    Simulator(COMMIT, peers=5, kinds=("slow_disk",), seeds=4),
    ModelChecker("early-commit"),
)

observers_acknowledge_and_count = Bug(  # quorum-protocol §13
    edit("zab.learner:Learner.acknowledge", "self._observer or"),
    Simulator("observers acknowledge no proposal", observers=2, kinds=("slow_disk",), seeds=8),
)

observers_are_asked_as_followers = Bug(
    prepend("server.peer.leader.leading:Leading.synchronize", "handler.participant = True"),
    Simulator("observers get INFORM, followers PROPOSAL", observers=1, seeds=4),
)

commits_of_groups_by_majority = Bug(  # quorum-protocol §20
    edit(f"{LEADER}._quorum_zxid", "and not configs[0].hierarchical"),
    Simulator(COMMIT, peers=5, groups=(1, 1, 1, 2, 2), kinds=("slow_disk",), seeds=6),
)

learner_counted_once_for_each_link = Bug(
    prepend(f"{LEADER}.start_forwarding", "if participant and sid in self._acked: bug_state[self, sid] = 2"),
    edit(f"{LEADER}._quorum_zxid", "ahead.append(zxid)", "ahead += [zxid] * bug_state.get((self, sid), 1)"),
    Simulator(COMMIT, peers=5, kinds=("slow_disk", "break_links"), seeds=8, flush_s=0.02),
)

commits_in_another_order = Bug(
    edit(f"{LEADER}._commit_up_to", "return committed", "return committed[::-1]"),
    Simulator(IN_ORDER, "the committed log has no hole", seeds=4, workloads=("register", "bank")),
)

acknowledgements_of_learners_dropped = Bug(  # quorum-protocol §8
    prepend("server.peer.leader.leading:Leading.ack_handler", "return lambda zxid: None"),
    Simulator(*NEVER, "all peers hold the same tree", safety_s=3.0),
)

leader_stays_without_its_quorum = Bug(  # quorum-protocol §7.4
    prepend(f"{LEADER}.keeps_quorum", "return True"), Simulator(*NEVER, kinds=("partition", "cut"), seeds=6)
)

zxid_counter_overflows = Bug(  # trap 1, ZOOKEEPER-1277
    prepend(f"{SERVICE}.exhausted", "return False"),
    Simulator("an epoch ends before its counter", limits={"epoch_txns_max": 40}),
)

applied_when_it_is_proposed = Bug(  # design §4
    append(f"{SERVICE}.pass_on", "self._commit(self.machine._commit_up_to(self.last_proposed))"),
    Simulator(IN_ORDER, "commits follow", "only what", "once", COMMIT),
)

next_role_before_the_log_is_drained = Bug(  # trap 27, ZOOKEEPER-4541
    edit("server.storage.log_writer:LogWriter.end_role", "self.drained()", "trio.lowlevel.checkpoint()"),
    Simulator("the log is drained before the next role", kinds=("slow_disk", "crash", "stop"), seeds=8, flush_s=0.1),
)

ack_without_a_leader_kills_the_log = Bug(  # trap 28, ZOOKEEPER-4409
    edit("server.peer.context:PeerContext.watching_flushes", "self.log.on_flushed = _ignore", "pass"),
    edit(
        "server.peer.learner.following:Following.run",
        "finally:",
        "finally:",
        "    self._effects.error = LinkClosed(reason)",
    ),
    prepend("server.pipeline.learner_effects:LearnerEffects.flushed", "if hasattr(self, 'error'): raise self.error"),
    Simulator("LinkClosed", kinds=("crash", "break_links", "slow_disk"), seeds=8),
)

successor_lacks_proposals = Bug(  # quorum-protocol §22
    prepend("zab.handover:Handover.complete", "return self.settled(last_proposed)"),
    ModelChecker("handover", "which lacks writes"),
)

checksums_of_frames_ignored = Bug(  # A changed byte can break any rule.
    edit("wire.quorum:decode_packets", "crc32(frame) != _INTACT_CRC", "False"),
    DirectedPlan(LINK_FAULT_PLANS["byte"], "", phases=["safety", "liveness", "checks"]),
)
