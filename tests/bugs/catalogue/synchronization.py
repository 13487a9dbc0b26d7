"""Bugs in how a learner synchronizes with its leader (quorum-protocol §9, §10)."""

from tests.bugs.checkers import FailingTest, Simulator
from tests.bugs.planting import Bug, append, edit, prepend
from tests.protocol.stress.episodes import FIXED_SEEDS, run_seed

DATABASE = "server.storage.database:Database"
LEARNER = "zab.learner:Learner"
SEND_HISTORY = "server.peer.learner_master.handler:LearnerHandler.send_history"

HISTORY = "history and currentEpoch first, then the ACK of NEWLEADER"
NEXT = "a learner is sent the next proposal"
INCOMPLETE = (NEXT, "NEWLEADER comes after the history", "no peer skips a commit")
DIVERGED = ("equal histories make equal trees", "trees match their recorded digests")
AWAY = ("crash", "stop")


def run_stress():
    """If a bug survives after a change to the stress or to the servers' timing, choose other ``FIXED_SEEDS``."""
    for seed in FIXED_SEEDS:
        run_seed(seed)


sync_leaves_a_transaction_out = Bug(
    prepend(SEND_HISTORY, "plan.proposals = plan.proposals[:-2] + plan.proposals[-1:]"),
    Simulator(*INCOMPLETE, kinds=AWAY, seeds=8),
)

outstanding_proposals_not_forwarded = Bug(
    edit("zab.leader:Leader.start_forwarding", "if proposal.zxid > last_seen_zxid", "if False"),
    Simulator(NEXT, "commits follow proposal order", kinds=AWAY, seeds=6, flush_s=0.02),
)

newleader_overtakes_the_history = Bug(  # trap 14, ZOOKEEPER-3104
    prepend(SEND_HISTORY, "late, plan.proposals = plan.proposals, []"),
    append(
        SEND_HISTORY,
        "if late: self.outbox.put(encode_packets([QuorumPacket(PacketType.NEWLEADER, master.service.db.last_zxid)]))",
    ),
    Simulator(*INCOMPLETE, kinds=AWAY, seeds=8),
)

diff_taken_as_processed = Bug(  # trap 9, ZOOKEEPER-2355
    prepend(f"{LEARNER}._begin_sync", "self._floor = self._last_queued = self._last_committed = zxid"),
    Simulator(HISTORY, "history first", "PrefixConsistency", kinds=AWAY, seeds=8),
)

uncommitted_acknowledged_before_newleader = Bug(  # trap 23, ZOOKEEPER-4685
    prepend(
        f"{LEARNER}._on_new_leader",
        "effects += [SendPacket(QuorumPacket(PacketType.ACK, it)) for it, _ in self._pending]",
    ),
    Simulator("packets come in their phase", "acknowledgements", kinds=AWAY, seeds=6, flush_s=0.02),
)

commit_before_uptodate_lost = Bug(  # trap 24, ZOOKEEPER-4394
    prepend(
        f"{LEARNER}._step",
        "if self.phase is Phase.ACKING and packet.type == PacketType.COMMIT: return self._commit(packet.zxid, [])",
    ),
    Simulator(
        *("the committed log has no hole", "the log has nothing between", "no peer skips", *DIVERGED),
        kinds=AWAY,
        seeds=6,
        flush_s=0.02,
    ),
)

part_of_a_snapshot_taken_over = Bug(  # trap 18, ZOOKEEPER-3642
    edit(
        "server.peer.learner.following:SnapshotFrames.__anext__",
        "chunk = await self._link.receive()",
        "try: chunk = await self._link.receive()",
        "except LinkClosed: chunk = b''",
    ),
    prepend("server.storage.snapshot_format:SnapshotParser.finish", "return"),
    Simulator(
        *DIVERGED,
        "all peers hold the same tree",
        "a snapshot and the log after it reproduce the tree",
        kinds=("crash", "narrow_link", "break_links"),
        seeds=8,
        limits={"committed_log_txns_max": 2, "snapshot_chunk_bytes": 256},
        settings={"snapshot_size_factor": -1.0},
    ),
)

uncommitted_applied_at_newleader = Bug(  # trap 2, ZOOKEEPER-1549
    prepend(f"{LEARNER}._on_new_leader", "if self._pending: self._commit(self._pending[-1][0], self._committed)"),
    prepend(f"{LEARNER}._commit", "if zxid <= self._last_committed: return"),
    Simulator("a learner applies only commits", kinds=AWAY, seeds=8, flush_s=0.02, delay_s=0.03),
)

proposals_in_flight_are_never_acknowledged = Bug(  # Later writes hide the bug, because ACKs are cumulative.
    append(f"{LEARNER}._establish", "self._acked = self._last_queued"),
    Simulator(
        "a follower acknowledges all that it logs",
        seeds=6,
        kinds=(*AWAY, "break_links"),
        delay_s=0.06,
        flush_s=0.02,
        settings={"tick_time_ms": 200},
    ),
)

every_log_reaches_an_epoch_start = Bug(
    edit(f"{DATABASE}._reaches", "return reached == zxid", "return reached == zxid or zxid_counter(zxid) == 0"),
    FailingTest("TRUNC before the base gives a wrong tree", run_stress),
)

truncation_before_the_base = Bug(
    edit(f"{DATABASE}.truncate", "zxid < self.snapshot_zxid", "False"),
    edit(f"{DATABASE}._truncate", "loaded.zxid < self.snapshot_zxid", "False"),
    FailingTest("TRUNC of ZooKeeper's logs gives a wrong tree", run_stress),
)

diff_from_before_the_base = Bug(
    edit(f"{DATABASE}.read_log", "zxid < self.snapshot_zxid", "False"),
    FailingTest("DIFF from ZooKeeper's logs gives the learner", run_stress),
)

second_connection_asks_for_no_snapshot = Bug(
    edit("server.peer.quorum_peer:QuorumPeer._follow", "wants_snapshot=True", "wants_snapshot=False"),
    FailingTest("timed out after 150 s", run_stress),
)
