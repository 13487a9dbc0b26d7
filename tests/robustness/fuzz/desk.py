"""A standalone server without sockets, tasks, clock or disk, and the invariants that must hold for any input."""

import struct
from collections import Counter
from random import Random
from typing import Final

from trioquorum.config import STANDALONE_CLIENT, standalone
from trioquorum.errors import Code
from trioquorum.events import Event, Events
from trioquorum.limits import Limits
from trioquorum.server.client_port.admission import Admission, ClientSide, ConnectionThrottle
from trioquorum.server.client_port.connection import Connection
from trioquorum.server.client_port.four_letter import WORDS
from trioquorum.server.metrics.collector import Metrics
from trioquorum.server.pipeline.auth import Authentication
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.pipeline.leader import LeaderService
from trioquorum.server.pipeline.options import ServiceOptions
from trioquorum.server.pipeline.stats import ServerStats
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.log_writer import DiskSpaceMonitor, LogWriter
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.txn_log import TxnLog
from trioquorum.system.net.framing import FrameSplitter
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.sessions import SessionIds
from trioquorum.wire.records import EventType, Op, Xid
from trioquorum.zab.leader import Leader
from trioquorum.zab.quorum import Member, QuorumConfig

LIMITS: Final = Limits(client_frame_bytes_max=1 << 12)
TIME_MS: Final = 1_700_000_000_000

_HEADER = struct.Struct(">iqi")
_CODES = frozenset(Code)
_EVENT_TYPES = frozenset(EventType)
_EVENT_BYTES_MIN = 28


class Desk:
    """A standalone server without I/O, and the ``Driver`` of its connections."""

    def __init__(self) -> None:
        events = Events(self._note)
        stats = ServerStats()
        disk = MemoryDisk()
        log = TxnLog(disk, events)
        config = standalone(None, STANDALONE_CLIENT)
        db = Database(disk, log, LogWriter(log, LIMITS, events, 0, lambda: 1.0), LIMITS, events, DataTree)
        options = ServiceOptions(
            server_id=0,
            tick_time_ms=2000,
            session_timeout_ms_min=4000,
            session_timeout_ms_max=40_000,
            limits=LIMITS,
            clock=lambda: 1.0,
            wall_ms=lambda: TIME_MS,
            auth=Authentication(config.auth, lambda: "a nonce"),
        )
        machine = Leader(0, QuorumConfig([Member(0, "memory://nowhere", "memory://nowhere")]), epoch=0)
        ids = SessionIds(0, TIME_MS)
        self.service = LeaderService(db, options, ids, stats, events, machine=machine, first_zxid=0, standalone=True)
        self.service.start()
        self.log = db.log
        self.log.on_flushed = self.service.logged
        self.seen: list[Event] = []
        self._shared = ClientSide(
            admission=Admission(LIMITS, stats, events, ConnectionThrottle(config.throttles, Random(0), 0), lambda: 1.0),
            stats=stats,
            metrics=Metrics(lambda: 1.0),
            limits=LIMITS,
            events=events,
            config=config,
            membership=config.quorum_config,
            client_addresses=lambda: config.client_addresses,
            folders=(disk, disk),
            disk_space=DiskSpaceMonitor((disk,), 0, events),
            clock=lambda: 1.0,
            wall_ms=lambda: TIME_MS,
        )

    def _note(self, event: Event) -> None:
        self.seen.append(event)

    def output_ready(self, client: ClientState) -> None:
        """Implement ``Driver.output_ready`` by leaving the output in the outbox."""

    def resume(self, client: ClientState) -> None:
        """Implement ``Driver.resume``: continue reading from ``client``."""
        assert isinstance(client, Connection)
        client.resume()

    def connection(self) -> Connection:
        """Return a new client connection."""
        return Connection(self, "127.0.0.1:1", "127.0.0.1", self.service, self._shared, 0.0)

    def settle(self, *connections: Connection) -> None:
        """Flush the service and its log, and resume paused connections, until no work is left."""
        while True:
            self.service.flush()
            if len(self.log):
                self.log.next_batch()
                self.log.written()
                continue
            waiting = [each for each in connections if each.stalled and not each.held and not each.backlogged]
            if not waiting:
                return
            for each in waiting:
                each.resume()


def talk(desk: Desk, pieces: list[bytes]) -> tuple[bytes, bool]:
    """Send ``pieces`` on a new connection; return all response bytes and whether the server closed the connection.

    Also checks the invariants that hold for any input.
    """
    connection = desk.connection()
    for piece in pieces:
        connection.feed(piece)
        desk.settle(connection)
        connection.outbox_bytes = 0  # who takes its answers is never behind
    said, answer, closed = b"".join(pieces), b"".join(connection.outbox), connection.closing
    if not closed:
        assert not connection.held, "it is held, and nobody will let it go"
        assert not connection.stalled, "requests are kept back that nobody will take up"
        assert not connection.waiting, "requests wait that nobody will answer"
    connection.lost()
    desk.settle()
    assert not desk.service.in_flight.requests
    assert not desk.service.tree.watches
    assert not desk.service.clients
    assert not desk.service.connecting
    if said[:4] in WORDS:
        assert closed
    else:
        _check(said, answer, closed=closed)
    return answer, closed


def _check(said: bytes, answer: bytes, *, closed: bool) -> None:
    """Check that replies are valid and match the requests in order, with none missing unless the connection closed."""
    asked = requests(said)
    answers = FrameSplitter(1 << 30).feed(answer)
    if answers:
        assert len(answers[0]) in (36, 37), "the handshake's answer"
    replies = Counter[int]()
    for payload in answers[1:]:
        xid, _, err = _HEADER.unpack_from(payload)
        assert err in _CODES, f"{err} is no result code"
        if xid == Xid.NOTIFICATION and len(payload) >= _EVENT_BYTES_MIN and payload[19] in _EVENT_TYPES:
            continue
        replies[xid] += 1
    expected = Counter(Xid.PING if op == Op.PING else xid for xid, op in asked)
    # A session that ended answers its last requests, pings too, by their own xids.
    expected += Counter(xid for xid, op in asked if closed and op == Op.PING)
    if Xid.NOTIFICATION in expected:  # then a reply may look like an event
        del expected[Xid.NOTIFICATION], replies[Xid.NOTIFICATION]
    assert replies <= expected, f"answers to nothing: {replies - expected}"
    assert closed or replies == expected, f"no answer to {expected - replies}"


def requests(said: bytes) -> list[tuple[int, int]]:
    """Return the xid and opcode of each request after the handshake, up to the first frame with an invalid length."""
    found = []
    at = 0
    while at + 4 <= len(said):
        (size,) = struct.unpack_from(">i", said, at)
        if not 0 <= size <= LIMITS.client_frame_bytes_max or at + 4 + size > len(said):
            break
        if at and size >= 8:
            found.append(struct.unpack_from(">ii", said, at + 4))
        at += 4 + size
    return found


def pieces_of(data: bytes, size: int) -> list[bytes]:
    return [data[at : at + size] for at in range(0, len(data), size)]


def examine(data: bytes, size: int) -> None:
    """Run the checks of ``talk``. Unless ``size`` is 0, check that chunks of ``size`` bytes give the same result."""
    whole = Desk()
    answer, closed = talk(whole, [data])
    if size == 0:
        return
    cut = Desk()
    answer_cut, closed_cut = talk(cut, pieces_of(data, size))
    if not closed and not closed_cut and all(op not in (Op.AUTH, Op.SASL) for _, op in requests(data)):
        # A connection that is closed loses what is under way, and identities are answered at once.
        assert answer == answer_cut
        assert whole.service.tree.digest == cut.service.tree.digest
        assert whole.service.tree.last_zxid == cut.service.tree.last_zxid
