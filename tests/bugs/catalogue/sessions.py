"""Bugs in sessions, their leases and their ephemeral znodes (client-protocol §3, §17)."""

from tests.bugs.checkers import DirectedPlan, FailingTest, ModelChecker, Simulator
from tests.bugs.planting import Bug, append, edit, prepend
from tests.server.peer import test_linearizable_sync as confirmation
from tests.simulator.directed_plans import directed_plan
from tests.simulator.leader_changes import fault
from tests.simulator.silent_sessions import add_silent_workload

SERVICE = "server.pipeline.leader:LeaderService"
TRACKER = "tree.sessions:SessionTracker"

ENDS_ONCE = "a session ends once"
EXPIRES = "an abandoned session expires"
GIVES_UP = "a client gives up its session before it expires"
LIVES = "a session does not expire before its timeout"
RENEWS = "a confirmed renewal restarts the session timeout"
SURVIVES = "a session survives a timely reconnect"

EPHEMERALS = ("ephemerals",)
PAUSED_LEADER = Simulator(
    SURVIVES,
    workloads=EPHEMERALS,
    kinds=("stand_still",),
    safety_s=15.0,
    pause_s=1.0,
    settings={"tick_time_ms": 200, "max_session_timeout_ms": 2000, "sync_limit_ticks": 150},
    seeds=6,
)
"""Pauses that exceed the session timeout but not the silence that followers tolerate with this syncLimit.

After a longer pause the leader is deposed. It can neither commit an expiry nor report one, so a wrong one is harmless.
"""


def pauses(lasts_s, *times_s):
    return tuple(fault("stand_still", at_s, lasts_s=lasts_s, a=0.5, b=0.5, size=0.5) for at_s in times_s)


expired_again_at_every_tick = Bug(
    prepend(
        f"{TRACKER}.expired", "return sorted(it for due, its in self._buckets.items() if due <= now_ms for it in its)"
    ),
    prepend(f"{TRACKER}.set_closing", "return"),
    Simulator(ENDS_ONCE, workloads=EPHEMERALS, safety_s=20.0, seeds=6, flush_s=0.3, settings={"tick_time_ms": 200}),
)

touches_of_learners_ignored = Bug(
    prepend(f"{SERVICE}.touch", "return"), Simulator(LIVES, GIVES_UP, workloads=EPHEMERALS, safety_s=20.0, seeds=6)
)

new_leader_knows_no_sessions = Bug(
    prepend(f"{SERVICE}.start", "return"),
    Simulator("only sessions that ended", EXPIRES, LIVES, workloads=EPHEMERALS, kinds=("crash", "stop"), seeds=8),
)

ended_session_is_revalidated = Bug(
    prepend(f"{SERVICE}.revalidate", "return True"),
    prepend(f"{TRACKER}.last_write", "return 0"),  # It expects a live session.
    Simulator(
        ENDS_ONCE,
        "closeSession ends the session",
        "no request is served after its session has ended",
        "only live sessions write",
        workloads=EPHEMERALS,
        safety_s=30.0,
        seeds=8,
    ),
)

ephemeral_outlives_its_session = Bug(  # quorum-protocol §26
    edit("tree.apply:_close_session", "record.paths or ()", "(record.paths or ())[1:]"),
    edit("tree.apply:_close_session", "sorted(tree.ephemerals.get(session, ()))", "()"),
    Simulator(
        "ephemerals", "the tree has the nodes", "trees match their recorded digests", workloads=EPHEMERALS, seeds=6
    ),
)

end_of_a_session_takes_the_node_of_the_next_owner = Bug(  # Neither the deletion nor the new znode is committed yet.
    edit(
        "tree.prep:PendingChanges.ephemerals_of",
        "change.owner == session",
        "(change.owner == session or path in self._tree.ephemerals.get(session, ()))",
    ),
    Simulator("closeSession lists all ephemerals of the session", workloads=("rush",), seeds=6, flush_s=0.02),
)

sessions_never_expire = Bug(
    prepend(f"{TRACKER}.expired", "return []"), Simulator(EXPIRES, workloads=EPHEMERALS, safety_s=20.0, seeds=3)
)

paused_leader_ends_sessions = Bug(
    prepend(f"{TRACKER}.postpone", "return"),
    PAUSED_LEADER,
    DirectedPlan(
        directed_plan(
            fault("stand_still", 2.0, lasts_s=7.0), peers=1, safety_s=10.0, settings={"max_session_timeout_ms": 5000}
        ),
        SURVIVES,
        phases=["checks"],
    ),
)

pause_counts_as_one_tick = Bug(prepend(f"{TRACKER}.postpone", "by_ms = self._tick_ms"), PAUSED_LEADER)

deposed_leader_reports_an_expiry = Bug(  # quorum-protocol §18
    prepend(f"{SERVICE}.schedule_revalidation", "return answer()"),
    FailingTest(
        '== "no reply"', confirmation.test_a_deposed_leader_does_not_call_its_successors_session_expired, 3, "leader"
    ),
    Simulator(  # A client has to reach the paused leader just before it resumes.
        SURVIVES,
        workloads=("silent",),
        seeds=10,
        safety_s=13.0,
        settings={"tick_time_ms": 200, "sync_limit_ticks": 2},
        faults=pauses(3.0, 1, 5, 9),
        prepare=add_silent_workload,
        control=True,
    ),
)

renewal_without_a_session_refresh = Bug(
    prepend(f"{SERVICE}._refresh_session", "return session in self.tracker"),
    Simulator(RENEWS, workloads=("holding",), seeds=3),
    DirectedPlan(directed_plan(workloads=("holding",), safety_s=10.0, seed=1), RENEWS, phases=["safety"]),
)

no_quorum_confirms_a_sync = Bug(  # A renewal is a sync.
    prepend("zab.leader:Leader._is_confirmed", "return True"),
    Simulator(
        RENEWS,
        workloads=("holding",),
        seeds=12,
        safety_s=30.0,
        settings={"tick_time_ms": 200, "sync_limit_ticks": 3, "max_session_timeout_ms": 20_000},
        faults=pauses(4.0, 4, 11, 18, 25),
        marks=["slow"],
    ),
    ModelChecker("deposed-sync", "a sync at 1 misses", marks=["long"]),
)

lease_starts_when_the_reply_arrives = Bug(
    append(
        "client.session:Session.perform",
        "if isinstance(effect, Request) and effect.zxid is not None:",
        "    self.lease.expires_at = anyio.current_time() + 0.95 * self.lease.timeout_s",
    ),
    Simulator(
        GIVES_UP,
        workloads=("register", "ephemerals"),
        seeds=6,
        safety_s=25.0,
        faults=(
            fault("far_clients", 0.5, lasts_s=25.0, a=0.5, b=0.7, size=0.5),
            fault("cut_client", 5.0, lasts_s=18.0, a=0.3, b=0.5, size=0.5),
        ),
    ),
)

lease_lasts_three_session_timeouts = Bug(
    edit("client.leases.lease:LEASE_SHARE", "0.95", "3.0"),
    DirectedPlan(
        directed_plan(fault("cut_client", 2.0, lasts_s=13.0), workloads=("holding",), safety_s=16.0),
        GIVES_UP,
        phases=["safety"],
    ),
)
