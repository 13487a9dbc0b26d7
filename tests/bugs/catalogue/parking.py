"""Bugs in keeping client connections across a leader change: at least one for each rule of quorum-protocol §29.

One short run finds each of them, so CI plants them all.
"""

from tests.bugs.checkers import Simulator
from tests.bugs.planting import Bug, edit, prepend
from tests.simulator.leader_changes import LIMITS, SETTINGS, abandon, fault, interrupt
from trioquorum.simulator.faults.connections import Move, Progress

ON_APPLIED = "server.pipeline.parked_service:ParkedService.on_applied"
IS_REACHED = "zab.parking:Barrier.is_reached"

LATE_WRITE = "a read shows its session's earlier writes"
DEADLINE = "a parked connection is closed by its deadline"


def one_run(rule, *faults, workloads=(), **settings):
    """Return a checker for which one run with exactly these faults must break ``rule``."""
    fields = {"faults": faults, "settings": SETTINGS | settings, "limits": LIMITS, "java": (), "pause_s": 1.0}
    return Simulator(rule, workloads=workloads, safety_s=4.0, marks=["long"], **fields)


leader_reports_no_moves = Bug(
    prepend("server.peer.learner_master.reconnects:ReconnectReporter.report_move", "return"),
    one_run(LATE_WRITE, abandon(Move.REPORTED)),
)

connection_of_a_moved_session_is_parked = Bug(
    prepend("server.pipeline.parked_service:find_obstacle", "client.other_moves = 0"),
    one_run(LATE_WRITE, abandon(Move.REPORTED)),
)

parked_connection_sends_its_output = Bug(
    edit(
        ON_APPLIED,
        "self.applied(txn, applied)",
        "self.applied(txn, applied)",
        "client.muted = False",
        "client.driver.output_ready(client)",
        "self.flush()",
    ),
    one_run("a quorum's disks first, then the answer", interrupt(Progress.LOGGED)),
)

write_applied_while_parked_is_resubmitted = Bug(
    prepend(ON_APPLIED, "return"), one_run("a request is executed once", interrupt(Progress.COMMITTED))
)

write_applied_while_parked_is_reported_as_failed = Bug(
    prepend(ON_APPLIED, "from trioquorum.errors import Code", "applied = Applied(Code.BADVERSION, Op.ERROR)"),
    one_run("a write's reply matches its transaction", interrupt(Progress.COMMITTED)),
)

parked_connection_loses_its_watches = Bug(
    prepend("server.pipeline.parked_service:adopt", "service.tree.watches.remove_watcher(client)"),
    one_run("a watch event precedes the reply", interrupt(Progress.COMMITTED)),
)

server_that_missed_a_move_resumes = Bug(
    edit("zab.parking:check_resumption", "return Reason.MISSED_MOVE", "pass"), one_run(LATE_WRITE, abandon(Move.MISSED))
)

first_parked_event_is_sent_twice = Bug(
    prepend("server.pipeline.parked_service:resume", "if client.outbox: client.send(client.outbox[0])"),
    one_run("only requested events are delivered, and only once", interrupt(Progress.COMMITTED)),
)

writes_are_resubmitted_in_reverse = Bug(
    edit("server.pipeline.parked_service:resume", "list(client.waiting)", "list(client.waiting)[::-1]"),
    one_run("a session's writes commit in request order", interrupt(Progress.FORWARDED)),
)

connections_stay_parked_during_a_snap = Bug(
    prepend("server.peer.clients.parked:ParkedClients.close", "if reason is Reason.TREE_REPLACED: return"),
    one_run("closed before a TRUNC or SNAP", interrupt(Progress.COMMITTED), force_snapshot_sync=True),
)

connections_are_parked_without_a_deadline = Bug(
    prepend("zab.parking:parking_deadline", "return float('inf')"),
    one_run(DEADLINE, fault("crash", a=0.6), fault("crash", 1.1), workloads=("register",)),
)

deadline_ignores_the_last_heartbeat = Bug(
    prepend("zab.parking:parking_deadline", "return ended_at + tick_s"),
    one_run(DEADLINE, fault("stand_still"), workloads=("register",), tick_time_ms=500, sync_limit_ticks=2),
)

reconnected_client_waits_for_no_quorum = Bug(
    edit(IS_REACHED, "confirmed_round >= self.round and"), one_run(LATE_WRITE, abandon(Move.UNCONFIRMED))
)

reconnected_client_overtakes_its_own_write = Bug(
    edit(IS_REACHED, "and applied_zxid >= self.zxid"), one_run(LATE_WRITE, abandon(Move.UNCOMMITTED))
)

barrier_ignores_the_last_write = Bug(
    prepend("tree.sessions:SessionTracker.last_write", "return 0"),
    one_run(LATE_WRITE, abandon(Move.UNCOMMITTED), keep_connections=False),
    one_run(LATE_WRITE, abandon(Move.UNCOMMITTED), local_sessions=True, local_sessions_upgrading=True),
    Simulator(
        LATE_WRITE, peers=1, alone=True, faults=(abandon(Move.UNCOMMITTED),), workloads=(), safety_s=4.0, marks=["long"]
    ),
)
