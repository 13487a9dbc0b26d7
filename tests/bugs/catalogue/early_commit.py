"""Bugs in early commit (quorum-protocol §27) and in ``sync`` (quorum-protocol §18)."""

from tests.bugs.checkers import ModelChecker, Simulator
from tests.bugs.planting import Bug, append, edit, prepend
from trioquorum.simulator.checkers import replies

LEADER = "zab.leader:Leader"
LEARNER = "zab.learner:Learner"

ANSWER = "a quorum's disks first, then the answer"
APPLIED = "a learner applies only commits"
PROMPT = "a healthy ensemble replies promptly"
STORM = {"workloads": ("register", "storm"), "seeds": 6, "joiners": 3}


def ignore_resent_writes(patch):
    """Switch off the check of resent writes, which fails first if a client gives up waiting for a lost reply."""
    patch.setattr(replies, "_check_resent_writes", lambda *_: None)


counted_before_the_own_flush = Bug(
    edit(f"{LEARNER}.commit_early", "< self._acked else self._acked", "< self._last_queued else self._last_queued"),
    Simulator(ANSWER, APPLIED, kinds=("slow_disk",), seeds=6),
    ModelChecker("early-commit"),
)

counted_with_a_hole = Bug(
    edit(f"{LEARNER}.commit_early", "return commit", "return commit[-1:]"),
    Simulator(
        "no peer skips a commit",
        "the committed log has no hole",
        "commits are applied in the order of the log",
        kinds=("slow_disk",),
        seeds=6,
    ),
)

counted_by_the_old_members = Bug(
    edit(f"{LEADER}.early_commit_allowed", "self.last_seen is config and self.allowed_to_commit and"),
    Simulator("LOGGED needs a quorum of two", kinds=("slow_disk",), **STORM),
)

early_commit_is_always_allowed = Bug(
    prepend(f"{LEADER}.early_commit_allowed", "return True"),
    ModelChecker("five-early-commit"),
    ModelChecker("reconfig-early-commit", "LOGGED"),
)

counted_by_a_report_of_an_earlier_epoch = Bug(
    append(f"{LEARNER}._on_logged", "bug_state[self._my_id] = zxid & COUNTER_MAX"),
    append(
        f"{LEARNER}._establish",
        "if self._my_id in bug_state: self._leader_logged = epoch_start_zxid(self.epoch) + bug_state[self._my_id]",
    ),
    Simulator(ANSWER, APPLIED, kinds=("crash", "slow_disk"), seeds=6),
)

counted_and_cut_off_again = Bug(
    prepend(f"{LEADER}._is_outstanding", "return False"),
    Simulator(
        "a sync never truncates a commit",
        "a sync never reverts a commit",
        "a quorum's disks first, then COMMIT",  # The truncation precedes the commit that counts the follower's ACK.
        kinds=("void_promise",),
        seeds=20,
    ),
    ModelChecker("early-commit", "truncates delivered writes"),
)

unsynchronized_log_counts = Bug(
    edit(f"{LEADER}.count_log", "sid in self._acked and"), ModelChecker("five-interrupted-transfer")
)

counted_past_a_sync = Bug(
    edit(f"{LEARNER}.commit_early", "and not sync_pending"),
    Simulator(PROMPT, seeds=4, prepare=ignore_resent_writes),
    Simulator(PROMPT, seeds=4, prepare=ignore_resent_writes, limits={"epoch_txns_max": 200}),
    ModelChecker("early-commit-sync", "is applied before the sync"),
)

sync_of_a_leader_that_is_behind = Bug(
    prepend("server.pipeline.leader:LeaderService.submit_sync", "self.syncs_wait = False"),
    Simulator("a sync", seeds=8, delay_s=0.05),
)

sync_answered_at_once = Bug(
    prepend("server.pipeline.learner:LearnerService.submit_sync", "self.syncs_wait = False", "return False"),
    Simulator("a sync", seeds=8, delay_s=0.05),
)

sync_overtakes_what_is_gathered = Bug(
    edit("server.pipeline.leader:LeaderService.begin_sync", "self._propose()"),
    append(
        "server.pipeline.leader:LeaderService.begin_sync", "if sid != self.machine.my_id: self._deliver_with_syncs([])"
    ),
    Simulator("a sync is answered after", seeds=4),
)

sync_at_the_leader_ignores_outstanding_proposals = Bug(
    append(
        f"{LEADER}.sync", "if sid == self.my_id: self._syncs.appendleft((self.last_committed, 0, self._syncs.pop()[2]))"
    ),
    Simulator(
        "a sync at the leader covers writes that followers acknowledged",
        delay_s=0.0005,
        flush_s=0.002,
        safety_s=1.0,
        settings={"tick_time_ms": 500, "init_limit_ticks": 10},
    ),
)

sync_ignores_outstanding_proposals = Bug(
    edit(f"{LEADER}.sync", "self.last_proposed", "self.last_committed"), ModelChecker("early-commit-sync", "misses")
)

unconfirmed_sync_after_a_handover = Bug(
    prepend(f"{LEADER}._is_confirmed", "if not self.accepts_proposals: return True"),
    ModelChecker("handover", "a sync at 1 misses"),
)

earlier_pings_confirm_a_sync = Bug(
    append(f"{LEADER}.ping_answered", "self._answered_round[sid] = self._round"),
    ModelChecker("deposed-sync", "a sync at 1 misses"),
)

forwarded_sync_is_not_confirmed = Bug(
    edit(f"{LEADER}.sync", "self.request_round(sid)", "0"), ModelChecker("five-deposed-sync", "a sync at 2 misses")
)
