"""Bugs in the completion of calls whose connection breaks (client-protocol §22)."""

from functools import partial

from tests.bugs.checkers import CustomModel, FailingTest, Simulator
from tests.bugs.planting import Bug, edit, prepend
from tests.protocol.explorer.outcomes import EXECUTED_TWICE, OutcomesModel
from tests.simulator import interrupted_calls as scripts

RESULTS = "server.storage.results:RecentResults"
RECOVERY = "client.recovery:Recovery"
JUDGE = "server.pipeline.outcomes:judge"
SETTLE = "client.settling:settle"

RESENT = "a write is sent again only if it is never executed"
REPLY_ORDER = "replies come in the order of requests"
PIPELINES = {"workloads": ("pipelining",), "seeds": 3, "safety_s": 3.0, "pause_s": 0.03}

MODEL = CustomModel(partial(OutcomesModel, writes=2, connections=2), EXECUTED_TWICE, marks=[])


def script(rule, played):
    """Return a checker with which the history of the script ``played`` must break the simulator's ``rule``."""
    return FailingTest(rule, scripts.play, played, marks=[])


# The results have no gap after the horizon.

result_is_not_recorded = Bug(
    prepend(f"{RESULTS}.add", "if header.zxid % 2: return"),
    Simulator(RESENT, **PIPELINES),
    MODEL,
)

eviction_keeps_the_horizon = Bug(
    edit("server.storage.results:SessionResults.trim", "self.horizon = self.headers[count - 1].zxid"),
    Simulator(RESENT, **PIPELINES, limits={"committed_log_bytes_max": 3_000}),
    MODEL,
)

snapshot_keeps_the_horizon = Bug(
    edit(f"{RESULTS}.__init__", "self._horizon = tree.last_zxid", "self._horizon = 0"),
    script(RESENT, scripts.write_inside_a_snapshot),
    MODEL,
)

local_session_keeps_the_horizon = Bug(
    edit(f"{RESULTS}.add", "self._horizon = header.zxid", "pass"),
    script(RESENT, scripts.write_before_a_session_becomes_global),
)

# A recovered result is the true one.

result_from_a_fuzzy_tree_is_kept = Bug(
    prepend(f"{RESULTS}.add", "is_exact = True"),
    script("a write's reply matches its transaction", scripts.write_during_a_snapshot),
)

recovered_write_has_the_latest_result = Bug(
    edit(
        "server.pipeline.outcomes:find_outcomes",
        "header, result = found[xid]",
        "header, result = found[xid][0], kept.results[-1]",
    ),
    Simulator("a write returns the resulting Stat", **PIPELINES),
)

recovered_read_shows_a_later_write = Bug(
    edit(f"{RECOVERY}._repeat_reads", "max(stat.mzxid, stat.pzxid) <= zxid", "True"),
    script("a read shows the tree at its zxid", scripts.half_executed_pipeline),
)

# A retraction precedes every resend.

verdict_without_a_retraction = Bug(
    edit(JUDGE, "not evidence.is_retracted", "False"),
    script(RESENT, scripts.uncommitted_write_of_a_local_session),
    MODEL,
)

leader_ignores_a_retraction = Bug(
    prepend("tree.sessions:SessionTracker.is_retracted", "return False"),
    script(RESENT, scripts.copy_that_arrives_after_the_retraction),
    MODEL,
)

forwarded_retraction_is_only_confirmed = Bug(
    edit(
        "server.pipeline.leader:LeaderService.submit_forwarded_sync",
        "self.tracker.retract_before(session, cxid)",
        "pass",
    ),
    script(RESENT, scripts.copy_that_arrives_after_the_retraction),
)

# The client's rules for a resend

unknown_outcome_counts_as_never_executed = Bug(
    edit(SETTLE, "elif call.verdict != Verdict.NEVER_EXECUTED:", "elif False:"),
    edit(SETTLE, "call.is_write and call.verdict != Verdict.NEVER_EXECUTED]", "call.verdict == Verdict.EXECUTED]"),
    script(RESENT, scripts.write_before_a_session_becomes_global),
    MODEL,
)

overtaken_call_is_sent_again = Bug(
    edit(SETTLE, "at < last_write", "False"),
    script(REPLY_ORDER, scripts.write_refused_before_an_executed_one),
    script(REPLY_ORDER, scripts.half_executed_pipeline),
    Simulator(REPLY_ORDER, **PIPELINES),
)

queued_call_overtakes_the_held_ones = Bug(
    prepend("client.session:Session.suspend_queue", "return"),
    script(REPLY_ORDER, scripts.half_executed_pipeline),
)

cancelled_call_is_sent_again = Bug(
    edit(f"{RECOVERY}._find_obstacle", "if request.abandoned:", "if False:"),
    script("a cancelled call is not sent again", scripts.cancelled_write),
)

call_is_sent_again_under_a_lost_lock = Bug(
    edit(f"{RECOVERY}._find_obstacle", "Failure.LOCK_LOST if is_lost else None", "None"),
    script("a call is not sent again after its lock is lost", scripts.write_under_a_lost_lock),
)
