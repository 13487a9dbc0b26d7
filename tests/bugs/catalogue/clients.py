"""Bugs that clients can observe: wrong replies, wrong timing and wrong order."""

from tests.bugs.checkers import DirectedPlan, Simulator
from tests.bugs.planting import Bug, append, edit, prepend
from tests.simulator.directed_plans import directed_plan
from tests.simulator.leader_changes import fault

SERVICE = "server.pipeline.service:Service"
CLIENT = "server.pipeline.connection_state:ClientState"
TRIGGERED = "tree.watches:WatchTable._triggered_here"

ANSWER = "a quorum's disks first, then the answer"
BEFORE = "a watch event precedes the reply that shows the change"
EVERY_CHANGE = "a persistent watch reports every change"
WATCHING = ("watching",)

# Watches (client-protocol §11, §12)

event_after_the_reply = Bug(  # design §4
    edit(f"{CLIENT}.notify", "self.send(", "bug_state.setdefault(self, []).append("),
    append(f"{CLIENT}.send", "for event in bug_state.pop(self, ()): self.send(event)"),
    Simulator(BEFORE, EVERY_CHANGE, workloads=WATCHING, seeds=4),
)

missed_events_not_made_up_for = Bug(
    prepend(
        "tree.reads:set_watches_in_slices",
        "for path in (*(requested.data or ()), *(requested.exist or ())): tree.watches.add_data(path, watcher)",
        "for path in requested.child or (): tree.watches.add_child(path, watcher)",
        "return",
    ),
    Simulator(
        BEFORE,
        EVERY_CHANGE,
        "a server holds the registered watches",
        workloads=WATCHING,
        seeds=6,
        kinds=("partition", "cut"),
    ),
)

watch_fires_twice = Bug(  # The watch leaves the table, so only the second event shows the bug, not ``checkWatches``.
    edit(TRIGGERED, "return ()", "return bug_state.pop((self, path), ())"),
    edit(TRIGGERED, "return (found,)", "bug_state[self, path] = (found,)", "return (found,)"),
    edit(TRIGGERED, "return notified", "bug_state[self, path] = notified", "return notified"),
    Simulator("only requested events are delivered, and only once", workloads=WATCHING, seeds=4),
)

watch_on_a_missing_node_not_set = Bug(
    prepend("tree.watches:WatchTable.add", "if path[-1].isdigit(): return"),
    Simulator(BEFORE, workloads=WATCHING, seeds=2),
)

seen_change_is_reported_again = Bug(
    edit("tree.reads:_set_data_watch", "> since", ">= since"),
    Simulator("a catch-up event reports a real change", workloads=WATCHING, kinds=("hand_over",), seeds=8),
)

watches_outlive_their_connection = Bug(
    prepend("tree.watches:WatchTables.remove_watcher", "return"),
    Simulator("an idle server has released all client and learner state", workloads=WATCHING),
)

watches_ignore_acls = Bug(
    edit("tree.watches:_notify", "allowed(acl, Perm.READ, watcher.auth)", "True"),
    Simulator(EVERY_CHANGE, workloads=("secrets",)),
)

event_counts_as_a_transaction_that_was_seen = Bug(  # The transaction's next event is lost with the connection.
    prepend("client.core:Core._notification", "self.last_zxid = max(self.last_zxid, zxid)"),
    Simulator(
        EVERY_CHANGE,
        "a cache matches the tree",
        BEFORE,
        workloads=WATCHING,
        seeds=6,
        faults=(fault("torn_events", 0.5, lasts_s=10.0, a=0.5, b=0.5, size=0.5),),
    ),
)

# Replies (client-protocol §3, §20.1)

read_overtakes_a_write_of_its_session = Bug(
    edit(
        f"{SERVICE}.request", "or (client.waiting and", "or (client.waiting and op not in (Op.GET_DATA, Op.EXISTS) and"
    ),
    Simulator("replies are sent in request order", seeds=4),
)

reply_before_the_commit = Bug(  # design §1
    append(
        f"{SERVICE}.request",
        "if len(client.waiting) == 1 and client.waiting[0][0] == Op.SET_DATA:",
        "    self.in_flight.requests -= 1",
        "    stat = next(iter(self.tree.nodes.values())).stat",
        "    client.send(reply(client.waiting.popleft()[1], self.tree.last_zxid + 1, 0, stat))",
    ),
    Simulator(
        ANSWER,
        "a write that was answered is committed",
        "a session's zxid never decreases",
        "each write is a new change",
        marks=["slow"],
    ),
)

reply_overtakes_the_unsent_buffer = Bug(  # This corrupts the byte stream of a client that reads slowly.
    edit("server.client_port.sockets:Sockets._send", "0 if client.unsent else"),
    Simulator(
        "servers follow the protocol",
        "a server reports its state correctly",
        "truncated ReplyHeader",
        ANSWER,  # if the garbage is read as a reply with a huge zxid
        "a healthy ensemble replies promptly",
        workloads=("mixed",),
        seeds=4,
        sockets=True,
    ),
)

write_of_an_earlier_connection_answers_the_next_one = Bug(  # Either the reconnect zxid or the barrier prevents this.
    prepend(f"{SERVICE}.answer_connect", "reconnect_zxid, barrier = -1, NO_BARRIER"),
    Simulator("a reply matches its request", workloads=("resuming",), seeds=2, flush_s=0.02),
)

sliced_read_loses_its_position = Bug(
    prepend(f"{SERVICE}.suspend", "if not client.started: return self.held.hold(client)"),
    prepend(f"{SERVICE}.dequeue", "if not client.waiting or client.waiting[0][1] != xid: return client.release()"),
    Simulator(
        "xid", "order", seeds=3, workloads=("pipelining",), limits={"slice_read_nodes": 4}, throttles={"request_max": 2}
    ),
)

# The audit log and the metrics

write_of_a_disconnected_client_is_not_audited = Bug(
    prepend("server.pipeline.audit:Audit.submitted", "bug_state[self, client.session, client.reconnect_zxid] = client"),
    prepend(
        "server.pipeline.audit:Audit._log",
        "if getattr(bug_state.get((self, write.session, write.reconnect_zxid)), 'closing', False): return",
    ),
    Simulator("is audited", seeds=3, workloads=("pipelining",), settings={"audit_enabled": True}),
)

writes_are_not_audited = Bug(
    prepend("server.pipeline.audit:Audit.log_outcome", "return"),
    DirectedPlan(
        directed_plan(
            fault("crash_all", 2.0, lasts_s=0.5), safety_s=4.0, pause_s=0.3, settings={"audit_enabled": True}
        ),
        "every committed change is audited",
        phases=["checks"],
    ),
)

counts_the_root_once = Bug(  # config §5
    prepend("server.client_port.metric_values:node_count", "return len(tree.nodes)"),
    Simulator("a server reports its state correctly"),
)

connection_ends_without_a_reason = Bug(
    append(f"{CLIENT}.send", "bug_state[self] = bug_state.get(self, 0) + 1", "if bug_state[self] == 30: self.close()"),
    Simulator("a healthy ensemble keeps its client connections", seeds=2),
)
