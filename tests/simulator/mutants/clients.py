"""Bugs that clients can observe: wrong replies, wrong timing and wrong order."""

from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from typing import Any, Final

import anyio
import pytest

from tests.simulator.mutants.mutant import mutant
from trioquorum.client import lease
from trioquorum.client.core import Core, Effect, Request
from trioquorum.client.recipes import ReadWriteLock, TreeCache, places
from trioquorum.client.session import Session
from trioquorum.pipeline import slices
from trioquorum.pipeline.connection_state import ClientState
from trioquorum.pipeline.leader import LeaderService
from trioquorum.pipeline.learner import LearnerService
from trioquorum.pipeline.service import Service
from trioquorum.server.sockets import SocketClient, Sockets
from trioquorum.simulator.plan import Fault
from trioquorum.tree import reads
from trioquorum.tree.prep import PendingChanges
from trioquorum.tree.watches import Mode, Watcher, WatchTable
from trioquorum.wire.client import REQUEST_HEADER, event_frame, reply
from trioquorum.wire.records import Op

BEFORE: Final = "a watch event precedes the reply that shows the change"


@mutant(
    "design §4, quorum-protocol §26, ours (d)",
    BEFORE,
    "a persistent watch reports every change",
    workloads=("watching",),
    seeds=4,
)
def event_behind_the_reply(patch: pytest.MonkeyPatch) -> None:
    real = ClientState.send
    late: dict[ClientState, list[bytes]] = {}

    def notify(self: ClientState, event_type: int, path: str, zxid: int) -> None:
        late.setdefault(self, []).append(event_frame(event_type, path, zxid))

    def send(self: ClientState, frame: bytes) -> None:
        real(self, frame)
        for event in late.pop(self, ()):
            real(self, event)

    patch.setattr(ClientState, "notify", notify)
    patch.setattr(ClientState, "send", send)


@mutant(
    "client-protocol §11",
    BEFORE,
    "a persistent watch reports every change",
    "a server holds the registered watches",
    workloads=("watching",),
    seeds=6,
    kinds=("partition", "cut"),
)
def missed_events_not_made_up_for(patch: pytest.MonkeyPatch) -> None:
    def only_set(tree: Any, asked: Any, watcher: Watcher) -> Iterator[None]:
        for path in (*(asked.data or ()), *(asked.exist or ())):
            tree.watches.add_data(path, watcher)
        for path in asked.child or ():
            tree.watches.add_child(path, watcher)
        return iter(())

    patch.setattr(slices, "set_watches_in_slices", only_set)


@mutant("client-protocol §11", "only requested events are delivered, and only once", workloads=("watching",), seeds=4)
def watch_tells_again(patch: pytest.MonkeyPatch) -> None:
    """The watch is removed from the table, so ``checkWatches`` sees nothing wrong. Only the second event shows it."""
    real = WatchTable._triggered_here
    notified: dict[tuple[WatchTable, str], Sequence[Watcher]] = {}

    def triggered(self: WatchTable, path: str) -> Sequence[Watcher]:
        earlier = notified.get((self, path), ())
        notified[self, path] = watchers = real(self, path)
        return tuple(dict.fromkeys((*watchers, *earlier)))

    patch.setattr(WatchTable, "_triggered_here", triggered)


@mutant("client-protocol §20.1", "replies are sent in request order", seeds=4)
def read_overtakes_a_write_of_its_session(patch: pytest.MonkeyPatch) -> None:
    real = Service.request

    def request(self: Service, client: ClientState, payload: bytes) -> None:
        xid, op = REQUEST_HEADER.unpack_from(payload)
        if op in (Op.GET_DATA, Op.EXISTS):
            self._answer(client, op, xid, payload)
        else:
            real(self, client, payload)

    patch.setattr(Service, "request", request)


@mutant("quorum-protocol §18", "a sync", workloads=("register",), seeds=8, delay_s=0.05)
def sync_answered_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LearnerService, "submit_sync", Service.submit_sync)
    patch.setattr(LearnerService, "syncs_wait", False)


@mutant("quorum-protocol §18", "a sync is answered after", seeds=4)
def sync_overtakes_what_is_gathered(patch: pytest.MonkeyPatch) -> None:
    def begin_sync(self: LeaderService, sid: int) -> None:
        self.machine.sync(sid)
        if sid != self.machine.my_id:
            self._deliver_with_syncs([])

    patch.setattr(LeaderService, "begin_sync", begin_sync)


@mutant(
    "design §1",
    "a quorum's disks first, then the answer",
    "a write that was answered is committed",
    "a session's zxid never decreases",
    "each write is a new change",
)
def reply_before_the_commit(patch: pytest.MonkeyPatch) -> None:
    real = Service.request

    def request(self: Service, client: ClientState, payload: bytes) -> None:
        real(self, client, payload)
        if client.waiting and client.waiting[0][0] == Op.SET_DATA and len(client.waiting) == 1:
            _, xid, _, _ = client.waiting.popleft()
            self.in_flight.requests -= 1
            node = next(iter(self.tree.nodes.values()))
            client.send(reply(xid, self.tree.last_zxid + 1, 0, node.stat))

    patch.setattr(Service, "request", request)


@mutant("client-protocol §11", BEFORE, workloads=("watching",), seeds=2)
def watch_on_a_missing_node_not_set(patch: pytest.MonkeyPatch) -> None:
    real = WatchTable.add

    def add(self: WatchTable, path: str, watcher: Watcher, mode: int = Mode.STANDARD) -> None:
        if not path[-1].isdigit():
            real(self, path, watcher, mode)

    patch.setattr(WatchTable, "add", add)


@mutant(
    "client-protocol §11",
    "a catch-up event reports a real change",
    workloads=("watching",),
    kinds=("hand_over",),
    seeds=8,
)
def what_was_seen_is_made_up_for(patch: pytest.MonkeyPatch) -> None:
    real = reads.mzxid_of
    patch.setattr(reads, "mzxid_of", lambda node: real(node) + 1)


# Of our own client, far from its servers


@mutant(
    "client-protocol §17",
    "a client gives up its session before it expires",
    workloads=("register", "ephemerals"),
    seeds=6,
    safety_s=25.0,
    faults=(
        Fault(at_s=0.5, kind="far_clients", lasts_s=25.0, a=0.5, b=0.7, size=0.5),
        Fault(at_s=5.0, kind="cut_client", lasts_s=18.0, a=0.3, b=0.5, size=0.5),
    ),
)
def session_is_proven_by_when_the_answer_came(patch: pytest.MonkeyPatch) -> None:
    real = Session.perform

    def perform(self: Session, effect: Effect) -> None:
        real(self, effect)
        if isinstance(effect, Request) and effect.zxid is not None:
            self.lease.expires_at = anyio.current_time() + lease.LEASE_SHARE * self.lease.timeout_s

    patch.setattr(Session, "perform", perform)


@mutant("trioquorum", "a cache matches the tree", workloads=("watching",), seeds=12, safety_s=15.0)
def cache_keeps_what_went_while_it_was_away(patch: pytest.MonkeyPatch) -> None:
    real = TreeCache._read

    async def read(self: Any, path: str, whole: bool) -> None:
        if not isinstance(self._names, defaultdict):  # A later deletion must find the entry that is removed here.
            self._names = defaultdict(set, self._names)
        names = self._names.pop(path, set()) if whole else set()
        await real(self, path, whole)
        if names:
            self._names.setdefault(path, set()).update(names)

    patch.setattr(TreeCache, "_read", read)


@mutant(
    "client-protocol §11",
    "a persistent watch reports every change",
    "a cache matches the tree",
    BEFORE,
    workloads=("watching",),
    seeds=6,
    faults=(Fault(at_s=0.5, kind="torn_events", lasts_s=10.0, a=0.5, b=0.5, size=0.5),),
)
def event_counts_as_a_transaction_that_was_seen(patch: pytest.MonkeyPatch) -> None:
    """The transaction's next event is lost with the connection, and no server sends it again."""
    real = Core._notification

    def notification(self: Core, event: Any, zxid: int) -> Any:
        self.last_zxid = max(self.last_zxid, zxid)
        return real(self, event, zxid)

    patch.setattr(Core, "_notification", notification)


@mutant(
    "client-protocol §3",
    "servers follow the protocol",
    "a server reports its state correctly",
    "truncated ReplyHeader",
    "a quorum's disks first, then the answer",  # if the garbage is read as a reply with a huge zxid
    "a healthy ensemble replies promptly",
    workloads=("mixed",),
    seeds=4,
    sockets=True,
)
def reply_overtakes_what_waits_in_the_socket(patch: pytest.MonkeyPatch) -> None:
    """This corrupts the byte stream of a client that reads slowly."""
    real = Sockets._send

    def send(self: Sockets, client: SocketClient) -> None:
        held, client.unsent = client.unsent, deque()
        real(self, client)
        if held and client.fd >= 0:
            client.unsent = deque([*held, *client.unsent])
            self._set_interest(client)

    patch.setattr(Sockets, "_send", send)


# Of sessions that continue in another process


@mutant("client-protocol §3", "a reply matches its request", workloads=("resuming",), seeds=2, flush_s=0.02)
def write_of_an_earlier_connection_answers_the_next_one(patch: pytest.MonkeyPatch) -> None:
    """Both the fence and the barrier are dropped, because either one prevents this."""
    real = Service.answer_connect
    patch.setattr(Service, "answer_connect", lambda self, client, *, valid, **_: real(self, client, valid=valid))


# Of recipes whose holders use something outside

OVERLAP: Final = "a holder stops before the next one begins"


@mutant("trioquorum", OVERLAP, workloads=("sharing",), seeds=8)
def holder_goes_on_until_a_server_tells_it(patch: pytest.MonkeyPatch) -> None:
    """The holder continues until a server reports that its session has expired, but it cannot reach any."""
    patch.setattr(places, "while_held", lambda place: nullcontext())


@mutant("trioquorum", OVERLAP, workloads=("sharing",), seeds=10, safety_s=20.0)
def writer_waits_for_writers_only(patch: pytest.MonkeyPatch) -> None:
    def create(self, *args, **options):
        original(self, *args, **options)
        self.write_lock._waiters = self._readers

    original = ReadWriteLock.__init__
    patch.setattr(ReadWriteLock, "__init__", create)


# Of requests that are under way together


@mutant("trioquorum", "closeSession lists all ephemerals of the session", workloads=("rush",), seeds=6, flush_s=0.02)
def end_of_a_session_takes_the_node_of_the_next_owner(patch: pytest.MonkeyPatch) -> None:
    """Neither the deletion of the session's ephemeral znode nor the new znode at that path is committed yet."""
    real = PendingChanges.ephemerals_of

    def ephemerals_of(self: PendingChanges, session: int) -> Iterator[str | None]:
        pending = self._changes
        again = {path for path in self._tree.ephemerals.get(session, ()) if path in pending and pending[path].exists}
        yield from sorted(again.union(filter(None, real(self, session))))

    patch.setattr(PendingChanges, "ephemerals_of", ephemerals_of)
