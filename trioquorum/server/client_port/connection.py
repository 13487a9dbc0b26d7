"""A sans-I/O client connection (ZooKeeper's ``ServerCnxn``): bytes in, frames to the role's service, bytes out.

Two drivers do the I/O: one task for all sockets of a port (``client_port/sockets.py``), and per-connection tasks for
everything else (``client_port/stream_clients.py``). A driver calls ``feed`` with received bytes, sends ``outbox``, and
calls ``lost`` at the end. ``ClientState`` in ``pipeline/connection_state.py`` is the part that the service sees.

The driver stops reading while a connection is

- ``held``: the service applies back-pressure (``pipeline/throttling.py``), or waits for a leader or a quorum;
- ``backlogged``: the client has too many unread replies;
- ``stalled``: complete requests were deferred, for one of these reasons or because the time slice ended. The driver
  calls ``resume`` to process them.

The Rust crate ``zookeeper-client`` sends setWatches before its SASL exchange has ended, when the request would be
refused or lack the client's identity. These *early watches* wait for the end of the exchange. Clients send setWatches
only at the start of a connection, so only that phase (``_opening``) inspects requests. The wait is limited by
``client_sessionless_ms``. A client that stays connected after a failed login gets its watches without a SASL identity.

The first four bytes may also be a four-letter word such as ``ruok``, which is answered without a session.
"""

import math
from collections.abc import Iterator
from typing import Any, Final

from librt.strings import read_i32_be

from trioquorum.errors import FrameRefused, PeerProtocolError
from trioquorum.events import ClientFrameRefused, ClientRefused, WordFailed
from trioquorum.server.client_port.admission import ClientSide
from trioquorum.server.client_port.four_letter import WORDS, answer
from trioquorum.server.pipeline.auth import AUTH_OPS
from trioquorum.server.pipeline.connection_state import ClientState, Driver
from trioquorum.server.pipeline.service import Service
from trioquorum.server.pipeline.slices import SET_WATCHES
from trioquorum.system.net.framing import FrameSplitter
from trioquorum.wire.client import REQUEST_HEADER_BYTES, decode_connect
from trioquorum.wire.records import Op

TIME_SLICE_S: Final = (
    0.005  # time slice per connection: a request may walk the whole tree, and thousands can arrive at once
)
ITEMS_PER_CLOCK_CHECK: Final = 16
_CREATE_SESSION: Final = int(Op.CREATE_SESSION)
_BEFORE_BARRIER: Final = frozenset(map(int, (Op.AUTH, Op.SASL, Op.SET_WATCHES, Op.SET_WATCHES2, Op.PING, Op.SYNC)))
"""Requests that neither return nor change a znode, and so need not wait for the barrier of a reconnect.

A lock holder needs only these to renew its lease.
"""
_FRAME_OVERHEAD_BYTES: Final = 64  # the memory that a stored request needs in addition to its payload
_TELNET_CLOSE = b"\xff\xf4\xff\xfd"
_FOREIGN_PROTOCOLS: Final[dict[str, tuple[bytes, ...]]] = {
    "HTTP": tuple(b"CONN DELE GET HEAD OPTI PATC POST PRI PUT TRAC".split()),
    "TLS": (b"\x16\x03",),
    "PROXY": (b"PROX", b"\r\n\r\n"),
}
"""The prefixes by which the first four bytes of each other protocol are recognized."""


class Connection(ClientState):
    """Protocol state of one client connection. The driver calls ``feed``, and acts on ``outbox`` and ``closing``."""

    __slots__ = (
        "_answer",
        "_deferred",
        "_early_bytes",
        "_early_watches",
        "_frames",
        "_login_since",
        "_new",
        "_opening",
        "_service",
        "_shared",
        "_unread_max",
        "_word",
        "_word_checked",
        "ip",
    )

    def __init__(
        self,
        driver: Driver,
        address: str,
        ip: str,
        service: Service | None,
        shared: ClientSide,
        since: float,
        subject: str = "",
    ) -> None:
        """``subject`` is the subject of the client's verified certificate, or empty."""
        known = [] if service is None else service.options.auth.initial_identities(ip, subject)
        super().__init__(driver, address, known, since)
        self.ip = ip
        self._service = service
        self._shared = shared
        self._frames = FrameSplitter(shared.limits.client_frame_bytes_max)
        self._unread_max = shared.limits.client_outbox_bytes_max
        self._deferred: list[bytes] = []
        self._answer: Iterator[str] | None = None
        self._new = self._opening = True
        self._login_since: float | None = None
        self._early_watches: list[bytes] = []
        self._early_bytes = 0
        self._word_checked = False
        self._word = ""

    @property
    def new(self) -> bool:
        """True until the client has sent its ConnectRequest."""
        return self._new

    @property
    def inbox_bytes(self) -> int:
        """The size of the deferred requests, the early watches and the incomplete request."""
        size = self._frames.pending_bytes + self._early_bytes
        for payload in self._deferred:
            size += len(payload)
        return size

    def idle_deadline(self, awake_since: float = -math.inf) -> float:
        """Return the time at which the connection is closed unless data arrives first (client-protocol §1).

        Idle time counts from ``awake_since`` at the earliest, since data sent during a process pause is still unread.
        Deadlines of connections with a session are rounded up to a multiple of the sessionless timeout, so they expire
        in batches.
        """
        sessionless_s = self._shared.limits.client_sessionless_ms / 1000
        if self.closing or self.held or self._deferred:
            return math.inf  # the driver times out closing connections that do not read their final replies
        if self._new:
            return self.since + sessionless_s
        if self._early_watches and self._login_since is not None:
            return max(self._login_since, awake_since) + sessionless_s
        silent_s = max(self.last_active, awake_since) + self.timeout_ms / 1000
        return (silent_s // sessionless_s + 1) * sessionless_s

    def report_timeout(self) -> None:
        """Log that a connection with a session is being closed because it reached its ``idle_deadline``."""
        if not self._new:
            reason = "sent nothing within its session timeout"
            if self._early_watches:
                reason = "sent its watches, but did not finish its SASL login within client_sessionless_ms"
            self._shared.events.emit(ClientRefused(address=self.address, reason=reason))

    def feed(self, data: bytes) -> None:
        """Pass every complete request in ``data`` to the service. An invalid frame closes the connection."""
        if self.closing:
            return
        self._shared.stats.bytes_received += len(data)
        if self._service is not None:
            self._service.on_activity(self)
        if not self._word_checked and self._four_letter(self._frames.pending + data):
            return
        try:
            frames = self._frames.feed(data)
        except FrameRefused as error:
            self._handle_frames(error.frames)
            self._refuse_frame(error.size, error.limit)
            return
        self._handle_frames(frames)

    def _refuse_frame(self, size: int, limit: int) -> None:
        """Close the connection for an invalid frame length, which may really be the start of another protocol."""
        self._shared.stats.frames_refused += 1
        start, protocol = size.to_bytes(4, "big", signed=True), ""
        for name, prefixes in _FOREIGN_PROTOCOLS.items():
            if self._new and start.startswith(prefixes):
                protocol = name
        event = ClientFrameRefused(
            address=self.address, session=self.session, size_bytes=size, limit_bytes=limit, protocol=protocol
        )
        self._shared.admission.log_refused_frame(event, self.ip)
        self.close()

    @property
    def stalled(self) -> bool:
        """True if requests, or the rest of a four-letter reply, are deferred. The driver must not read meanwhile.

        Unless the client is ``held`` or ``backlogged``, the driver calls ``resume`` after serving the other
        connections. It does not close the connection before that.
        """
        return self._answer is not None if self.closing else bool(self._deferred)

    @property
    def backlogged(self) -> bool:
        """True if the client's unread replies exceed ``client_outbox_bytes_max``."""
        return self.outbox_bytes > self._unread_max

    def resume(self) -> None:
        """Process deferred requests or output, after a hold has ended or the outbox has drained."""
        if self._answer is not None:
            self._send_four_letter_reply(self._answer)
            return
        if self._service is not None:
            self._service.on_activity(self)  # It may have sent a ping that is still unread.
        deferred, self._deferred = self._deferred, []
        self._handle_frames(deferred)

    def change_service(self, service: Any, unstarted: list[bytes]) -> None:
        """Pass further requests to ``service``, beginning with those in ``unstarted``."""
        self._service = service
        if unstarted:
            self._deferred = unstarted + self._deferred
            self.received -= len(unstarted)

    def end_login(self) -> None:
        """Stop holding back watches. Those that are waiting become the next requests, at the end of the wake-up."""
        watches, service = self._early_watches, self._service
        self._opening, self._early_watches, self._early_bytes = False, [], 0
        if watches and service is not None:
            self.change_service(service, watches)
            service.held.hold(self)
            service.held.idle(self)

    def lost(self) -> None:
        """Release the state of a closed connection. The driver calls this exactly once."""
        self.closing = True
        self._shared.stats.gone.add(self.traffic)
        self.leave_service()

    def leave_service(self) -> None:
        """Let the service release this closed connection, which then no longer keeps the service's tree in memory."""
        service, self._service = self._service, None
        if service is not None:
            service.closed(self)

    def _handle_frames(self, frames: list[bytes]) -> None:
        if self._deferred:
            self._deferred += frames
            return
        if len(frames) == 1 and self._submit_one(frames[0]):
            return
        taken = self._submit_frames(frames)
        self._count(frames, taken)
        if not self.closing:
            self._deferred += frames[taken:]

    def _count(self, frames: list[bytes], taken: int) -> None:
        """Update the packet count and the last request once per batch. Reserved xids are not recorded (§4)."""
        self.received += taken
        for index in range(taken - 1, -1, -1):
            if len(frames[index]) < REQUEST_HEADER_BYTES or (self.received == taken and index == 0):
                continue  # a truncated frame, or the ConnectRequest
            xid: int = read_i32_be(frames[index], 0)
            op: int = read_i32_be(frames[index], 4)
            if index == taken - 1:
                self.last_op = op
            if xid >= 0:
                self.last_xid = xid
                return

    def _submit_one(self, payload: bytes) -> bool:
        """Fast path of ``_submit_frames`` for one request of an open session. Return false if it does not apply."""
        service = self._service
        if self._opening or service is None or self.held or self.closing or self.unsettled or self.backlogged:
            return False
        service.submit_request(self, payload)
        self.received += 1
        if len(payload) >= REQUEST_HEADER_BYTES:
            xid: int = read_i32_be(payload, 0)
            op: int = read_i32_be(payload, 4)
            self.last_op = op
            if xid >= 0:
                self.last_xid = xid
        return True

    def _submit_frames(self, frames: list[bytes]) -> int:
        """Submit frames until the connection is held or its time slice ends. Return the number submitted."""
        clock = self._shared.clock
        service = self._service
        turn_ends = clock() + TIME_SLICE_S if len(frames) >= ITEMS_PER_CLOCK_CHECK else math.inf
        next_check = ITEMS_PER_CLOCK_CHECK - 1
        for index, payload in enumerate(frames):
            if index == next_check:
                if clock() > turn_ends:
                    return index
                next_check += ITEMS_PER_CLOCK_CHECK
            if self.held or self.closing or self.outbox_bytes > self._unread_max:
                return index
            if self._opening:
                if self._new:
                    self._connect(payload)
                    continue
                if self._hold_early_watches(payload):
                    continue
                if self.held:
                    return index  # The early watches go first.
            if service is not None:
                if self.unsettled and int.from_bytes(payload[4:8], "big") not in _BEFORE_BARRIER:
                    service.held.hold(self)
                    return index
                service.submit_request(self, payload)
        return len(frames)

    def _hold_early_watches(self, payload: bytes) -> bool:
        """Store a setWatches that arrives during a SASL exchange, and return whether the request was stored.

        The wait ends early if the watches exceed the size of one request, or if the client sends an ordinary request,
        which must not overtake them. They are then checked against the identities that the client has so far.
        """
        op = int.from_bytes(payload[4:8], "big")
        size = self._early_bytes + len(payload) + _FRAME_OVERHEAD_BYTES
        is_logging_in = self._login_since is not None
        if op == Op.SASL and not is_logging_in:
            self._login_since = self.last_active
        elif op in SET_WATCHES and is_logging_in and size <= self._shared.limits.client_frame_bytes_max:
            self._early_watches.append(payload)
            self._early_bytes = size
            return True
        elif op not in AUTH_OPS and not (op == Op.PING and is_logging_in):
            self.end_login()
        return False

    def _connect(self, payload: bytes) -> None:
        if self._service is None:
            # Clients retry throughout an election, so this is not logged as a warning.
            self._shared.events.emit(ClientRefused(address=self.address, reason="this peer is not serving"))
            self.close()
            return
        try:
            request, read_only = decode_connect(payload)
        except PeerProtocolError as error:
            self.refuse(str(error))
            return
        if request.session == 0 and self._service.options.growth.refuses_sessions:
            self._shared.stats.connections_refused += 1
            self.refuse("memory is nearly exhausted, and there are many sessions")
            return
        throttle = self._shared.admission.throttle
        cost = throttle.cost(renewal=request.session != 0, local=self._service.local is not None)
        if not throttle.try_admit(cost, int(self._shared.clock() * 1000)):
            self._shared.stats.connections_refused += 1
            self.refuse("session rate limit exceeded")
            return
        self._new = False
        # ZooKeeper counts the handshake as a request, and parsers of ``cons`` fail without one.
        self.last_op, self.last_xid = _CREATE_SESSION, 0
        self._service.connect(self, request, read_only)

    def _four_letter(self, start: bytes) -> bool:
        """Answer a four-letter word at the start of the stream. Return true if this is no client session."""
        if len(start) < 4:
            return False
        self._word_checked = True
        word = start[:4]
        if word in WORDS:
            self.received += 1
            self._word = word.decode()
            self._answer = answer(self._shared, self._word, self._service, ip=self.ip, mask=start[4:])
            self.close()
            self._send_four_letter_reply(self._answer)
            return True
        if word == _TELNET_CLOSE:
            self.close()
            return True
        return False

    def _send_four_letter_reply(self, rest: Iterator[str]) -> None:
        """Produce the reply to a four-letter word for one time slice. An exception ends only this reply."""
        pieces: list[str] = []
        clock = self._shared.clock
        turn_ends = clock() + TIME_SLICE_S
        try:
            for piece in rest:
                pieces.append(piece)
                if len(pieces) % ITEMS_PER_CLOCK_CHECK == 0 and clock() > turn_ends:
                    break
            else:
                self._answer = None
        except Exception as error:  # noqa: BLE001 - no failure of a four-letter word may stop the server
            self._answer = None
            pieces.append(f"\n{self._word} could not be answered; see the server's log.\n")
            failed = WordFailed(word=self._word, address=self.address, reason=f"{type(error).__name__}: {error}")
            self._shared.events.emit(failed)
        text = "".join(pieces)
        if text:
            self.send(text.encode("utf-8", "replace"))

    def shed(self) -> None:
        """Close the connection and flush immediately, so that the client moves to another server."""
        super().shed()
        if self._service is not None:
            self._service.flush()

    def refuse(self, reason: str) -> None:
        """Close the connection and log ``reason``."""
        self._shared.admission.log_disconnect(self.address, reason, self.ip)
        self.close()
