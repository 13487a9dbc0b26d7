"""Bugs in keeping client connections across a leader change: at least one for each rule of quorum-protocol §29."""

import math

from tests.simulator.leader_changes import LIMITS, SETTINGS, abandon, fault, interrupt
from tests.simulator.mutants.mutant import mutant
from trioquorum.errors import Code
from trioquorum.peer.clients import parked
from trioquorum.peer.clients.parked import ParkedClients
from trioquorum.peer.learner_master.reconnects import ReconnectReporter
from trioquorum.pipeline import parked_service
from trioquorum.pipeline.parked_service import ParkedService
from trioquorum.simulator.faults.connections import Move, Progress
from trioquorum.tree.apply import Applied
from trioquorum.tree.sessions import SessionTracker
from trioquorum.wire.records import Op
from trioquorum.zab import parking
from trioquorum.zab.parking import Barrier, Reason

LATE_WRITE = "a read shows its session's earlier writes"
DEADLINE = "a parked connection is closed by its deadline"


def directed(rule, found, *faults, workloads=(), safety_s=4.0, **settings):
    """Return a decorator for a bug that one run with exactly these faults must find."""
    world = {"faults": faults, "settings": SETTINGS | settings, "limits": LIMITS, "java": (), "pause_s": 1.0}
    return mutant(f"quorum-protocol §29, {rule}", found, workloads=workloads, safety_s=safety_s, **world)


@directed("reporting moves", LATE_WRITE, abandon(Move.REPORTED))
def leader_reports_no_moves(patch):
    patch.setattr(ReconnectReporter, "report_move", lambda self, session: None)


@directed("parking", LATE_WRITE, abandon(Move.REPORTED))
def connection_of_a_moved_session_is_parked(patch):
    def find_obstacle(service, client):
        client.other_moves = 0
        return parked_service.find_obstacle(service, client)

    patch.setattr(parked, "find_obstacle", find_obstacle)


@directed("while parked", "a quorum's disks first, then the answer", interrupt(Progress.LOGGED))
def parked_connection_sends_its_output(patch):
    on_applied = ParkedService.on_applied

    def answer_at_once(self, txn, applied):
        on_applied(self, txn, applied)
        for client in self.clients.values():
            client.muted = False
            client.driver.output_ready(client)
        self.flush()

    patch.setattr(ParkedService, "on_applied", answer_at_once)


@directed("while parked", "a request is executed once", interrupt(Progress.COMMITTED))
def write_applied_while_parked_is_resubmitted(patch):
    patch.setattr(ParkedService, "on_applied", lambda self, txn, applied: None)


@directed("while parked", "a write's reply matches its transaction", interrupt(Progress.COMMITTED))
def write_applied_while_parked_is_reported_as_failed(patch):
    on_applied = ParkedService.on_applied
    failure = Applied(Code.BADVERSION, Op.ERROR)
    patch.setattr(ParkedService, "on_applied", lambda self, txn, applied: on_applied(self, txn, failure))


@directed("while parked", "a watch event precedes the reply", interrupt(Progress.COMMITTED))
def parked_connection_loses_its_watches(patch):
    def adopt(service, client, previous):
        service.tree.watches.remove_watcher(client)
        parked_service.adopt(service, client, previous)

    patch.setattr(parked, "adopt", adopt)


@directed("resuming", LATE_WRITE, abandon(Move.MISSED))
def server_that_missed_a_move_resumes(patch):
    def check_resumption(*logs, **facts):
        reason = parking.check_resumption(*logs, **facts)
        return None if reason is Reason.MISSED_MOVE else reason

    patch.setattr(parked, "check_resumption", check_resumption)


@directed("resuming", "only requested events are delivered, and only once", interrupt(Progress.COMMITTED))
def first_parked_event_is_sent_twice(patch):
    def resume(service, client):
        if client.outbox:
            client.send(client.outbox[0])
        parked_service.resume(service, client)

    patch.setattr(parked, "resume", resume)


@directed("resuming", "a session's writes commit in request order", interrupt(Progress.FORWARDED))
def writes_are_resubmitted_in_reverse(patch):
    def resume(service, client):
        writes = []
        with patch.context() as collecting:
            collecting.setattr(service, "submit", writes.append)
            parked_service.resume(service, client)
        for write in reversed(writes):
            service.submit(write)

    patch.setattr(parked, "resume", resume)


@directed("closing", "closed before a TRUNC or SNAP", interrupt(Progress.COMMITTED), force_snapshot_sync=True)
def connections_stay_parked_during_a_snap(patch):
    close = ParkedClients.close

    async def close_unless_replaced(self, reason):
        if reason is not Reason.TREE_REPLACED:
            await close(self, reason)

    patch.setattr(ParkedClients, "close", close_unless_replaced)


@directed("the deadline", DEADLINE, fault("crash", a=0.6), fault("crash", 1.1), workloads=("register",))
def connections_are_parked_without_a_deadline(patch):
    patch.setattr(parked, "parking_deadline", lambda *_: math.inf)


@directed("the deadline", DEADLINE, fault("stand_still"), workloads=("register",), tick_time_ms=500, sync_limit_ticks=2)
def deadline_ignores_when_the_leader_last_heard(patch):
    patch.setattr(parked, "parking_deadline", lambda ended_at, heard_at, tick_s, *_: ended_at + tick_s)


@directed("the barrier", LATE_WRITE, abandon(Move.UNCONFIRMED))
def reconnected_client_waits_for_no_quorum(patch):
    patch.setattr(Barrier, "is_reached", lambda self, confirmed_round, applied_zxid: applied_zxid >= self.zxid)


@directed("the barrier", LATE_WRITE, abandon(Move.UNCOMMITTED))
def reconnected_client_overtakes_its_own_write(patch):
    patch.setattr(Barrier, "is_reached", lambda self, confirmed_round, applied_zxid: confirmed_round >= self.round)


@directed("the barrier", LATE_WRITE, abandon(Move.UNCOMMITTED), keep_connections=False)
def leader_without_kept_connections_sets_no_barrier(patch):
    patch.setattr(SessionTracker, "last_write", lambda self, session: 0)


@directed("the barrier", LATE_WRITE, abandon(Move.UNCOMMITTED), local_sessions=True, local_sessions_upgrading=True)
def upgraded_session_gets_no_barrier(patch):
    patch.setattr(SessionTracker, "last_write", lambda self, session: 0)


@mutant(
    "quorum-protocol §29, the barrier",
    LATE_WRITE,
    peers=1,
    alone=True,
    faults=(abandon(Move.UNCOMMITTED),),
    workloads=(),
    safety_s=4.0,
)
def standalone_server_sets_no_barrier(patch):
    patch.setattr(SessionTracker, "last_write", lambda self, session: 0)
