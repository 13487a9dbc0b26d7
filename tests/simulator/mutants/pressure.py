"""Bugs that show only with a request throttle, an audit log, or a leader that lacks memory or disk space."""

from msgspec.structs import replace

from tests.simulator.mutants.mutant import mutant
from trioquorum.pipeline.audit import Audit
from trioquorum.pipeline.service import Service
from trioquorum.zab.leader_placement import QuerySchedule


@mutant(
    "guarantees.md, Ordering",
    "xid",
    "order",
    seeds=3,
    workloads=("pipelining",),
    limits={"slice_read_nodes": 4},
    throttles={"request_max": 2},
)
def sliced_read_loses_its_position(patch):
    def resume(self, client, xid):
        if client.waiting and client.waiting[0][1] == xid:
            dequeue(self, client, xid)
        else:
            client.release()

    def suspend(self, client, *request):
        if client.started:  # Already queued: without the pause, ``drain`` would restart it forever.
            self.held.pause_reading(client)
        else:
            self.held.hold(client)

    dequeue = Service.dequeue
    patch.setattr(Service, "suspend", suspend)
    patch.setattr(Service, "dequeue", resume)


@mutant("security.md, Audit log", "is audited", seeds=3, workloads=("pipelining",), settings={"audit_enabled": True})
def write_of_a_disconnected_client_is_not_audited(patch):
    clients, submitted, log = {}, Audit.submitted, Audit._log

    def remember(self, client, *request):
        clients[self, client.session, client.fence] = client
        submitted(self, client, *request)

    def log_if_connected(self, write, *more):
        if not getattr(clients.get((self, write.session, write.fence)), "closing", False):
            log(self, write, *more)

    patch.setattr(Audit, "submitted", remember)
    patch.setattr(Audit, "_log", log_if_connected)


@mutant("quorum-protocol §22", "lacks capacity hands over", seeds=10, safety_s=2.0)
def full_leader_keeps_leading(patch):
    observe = QuerySchedule.observe
    patch.setattr(QuerySchedule, "observe", lambda self, now, leader: observe(self, now, replace(leader, shortage="")))
