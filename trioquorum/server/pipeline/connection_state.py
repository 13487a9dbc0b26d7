"""The pipeline's view of a client connection: its session, its outstanding requests and its outbox."""

from __future__ import annotations

from collections import deque
from typing import Any, Final, Protocol

from trioquorum.errors import Code
from trioquorum.server.metrics.collector import Summary
from trioquorum.server.pipeline.stats import Traffic
from trioquorum.wire.client import event_frame, reply

EMPTY_QUEUE: Final[deque[Any]] = deque(maxlen=0)
"""Immutable placeholder for an empty queue. Most clients are idle, and an empty deque takes 600 bytes."""

THROTTLED_OP: Final = (1 << 32) + 2
"""Pseudo-opcode of a queued request that is still in the throttle. It is outside the range that clients can send."""


class ClientState:
    """Connection state shared between the I/O driver and the role's service.

    ``waiting`` holds all unanswered requests in arrival order, as (opcode, xid, payload, arrival time), and only its
    head may be answered (client-protocol §20.1). Its last ``throttled`` entries are still in the request throttle; the
    others have started. ``slicing`` is true while the reply to the head is built in slices.
    """

    __slots__ = (
        "address",
        "at_once",
        "auth",
        "before",
        "closing",
        "driver",
        "has_retracted",
        "held",
        "last_active",
        "last_op",
        "last_xid",
        "last_zxid",
        "muted",
        "on_tls_port",
        "other_moves",
        "outbox",
        "outbox_bytes",
        "owed_bytes",
        "owner",
        "read_only",
        "reads",
        "received",
        "reconnect_zxid",
        "renews_lease",
        "responded",
        "sasl",
        "sent",
        "session",
        "since",
        "skips_writes",
        "slicing",
        "throttled",
        "timeout_ms",
        "unsettled",
        "updates",
        "waiting",
        "was_local",
    )

    def __init__(self, driver: Driver, address: str, auth: list[tuple[str, str]], since: float) -> None:
        self.driver = driver
        self.address = address
        self.on_tls_port = False  # The client's port accepts only TLS.
        self.auth = auth
        self.sasl: SaslServer | None = None
        self.since = self.last_active = since
        self.session = 0
        # Commits up to this zxid answer no request of this connection. They belong to the session's earlier
        # connections, on any peer, whose xids this one may reuse.
        self.reconnect_zxid = -1
        self.timeout_ms = 0
        self.read_only: bool | None = None
        self.waiting: deque[tuple[int, int, bytes, float]] = EMPTY_QUEUE
        self.throttled = 0
        self.slicing = False
        # The session's owner as seen by the leader: this peer's id or LOCAL_SESSION; None without a session.
        self.owner: object = None
        self.outbox: list[bytes] = []
        self.outbox_bytes = 0
        # Estimated total size of the replies to the reads in ``waiting``.
        self.owed_bytes = 0
        self.held = False
        self.closing = False
        self.muted = False  # The driver does not send the outbox, and discards it if the connection is closing.
        # ``check_connection`` in ``zab/parking.py`` explains these three.
        self.was_local = False
        self.unsettled = False
        self.other_moves = 0
        self.renews_lease = False  # The client has sent a lease renewal, so it may hold a lock.
        self.has_retracted = False  # The leader has confirmed a retraction of the session's earlier requests.
        self.skips_writes = False  # After the close, a throttled login was skipped, or the session reconnected.
        self.before: Traffic | None = None
        self.begin_counting()
        self.reset_last_request()

    def begin_counting(self) -> None:
        """Reset the packet and latency counters. ``before`` may keep the old values."""
        self.received = 0
        self.sent = 0
        self.at_once = 0
        self.updates = Summary()
        self.reads = Summary()

    def reset_last_request(self) -> None:
        """Reset the record of the last request (``crst``)."""
        self.last_op: int | None = None
        self.last_xid = -1
        self.last_zxid = -1
        self.responded = 0.0

    @property
    def traffic(self) -> Traffic:
        """The counts since ``begin_counting``."""
        return Traffic(self.received, self.sent, self.at_once, self.updates, self.reads)

    @property
    def inbox_bytes(self) -> int:
        """The bytes that were received, but not yet submitted as requests."""
        return 0

    @property
    def started(self) -> int:
        """The number of unanswered requests that have passed the throttle."""
        return len(self.waiting) - self.throttled

    def send(self, frame: bytes) -> None:
        """Append a frame to the outbox. The driver sends it at the end of the wake-up."""
        if not self.outbox:
            self.driver.output_ready(self)
        self.outbox.append(frame)
        self.outbox_bytes += len(frame)

    def send_parts(self, head: bytes, data: bytes, tail: bytes) -> None:
        """Append one large frame in three pieces, to avoid copying ``data``."""
        self.send(head)
        self.send(data)
        self.send(tail)
        self.sent -= 2

    def notify(self, event_type: int, path: str, zxid: int) -> None:
        """Queue a watch event, ahead of any later reply."""
        if not self.closing:
            self.send(event_frame(event_type, path, zxid))

    def notify_all(self, frames: bytes, count: int) -> None:
        """Queue ``count`` encoded watch events, ahead of any later reply."""
        if not self.closing:
            self.send(frames)
            self.sent += count - 1

    def close(self) -> None:
        """Close the connection once the outbox has been sent."""
        if not self.closing:
            self.closing = True
            self.driver.output_ready(self)

    def shed(self) -> None:
        """Close the connection so that the client moves its session to another server."""
        self.close()

    def refuse(self, reason: str) -> None:
        """Close the connection. Subclasses log ``reason``."""
        del reason
        self.close()

    def abort(self, reason: str) -> None:
        """Close the connection at once, discarding its unread replies. Drivers that buffer replies override this."""
        self.refuse(reason)

    def drop(self) -> None:
        """Close the connection at once, without sending or logging anything. Drivers override this."""
        self.close()

    def change_service(self, service: Any, unstarted: list[bytes]) -> None:
        """Pass further requests to ``service``, beginning with those in ``unstarted``. Subclasses implement this."""

    def end_login(self) -> None:
        """Process the watches that have waited for the end of the SASL exchange. Subclasses implement this."""

    def hold(self) -> None:
        """Stop reading requests from this client until ``release``."""
        self.held = True

    def release(self) -> None:
        """Resume reading from the connection, unless it is muted."""
        if self.held and not self.muted:
            self.held = False
            self.driver.resume(self)


class Driver(Protocol):
    """Performs the I/O of client connections (``client_port/``). Its methods never block."""

    def output_ready(self, client: ClientState) -> None:
        """Called when ``client.outbox`` becomes non-empty or ``client.closing`` is set."""

    def resume(self, client: ClientState) -> None:
        """Called when ``client.held`` is cleared: process deferred requests and resume reading."""


class SaslServer(Protocol):
    """The server side of a SASL exchange. ``user`` is the authenticated user name, empty until it completes."""

    user: str

    def step(self, token: bytes) -> bytes | None:
        """Return the challenge for a client's token. Raises ``SaslFailed``."""


def ensure_queue(client: ClientState) -> deque[tuple[int, int, bytes, float]]:
    """Return the client's ``waiting`` queue for appending, allocating it on first use."""
    if client.waiting is EMPTY_QUEUE:
        client.waiting = deque()
    return client.waiting


def reject_queued_requests(client: ClientState, zxid: int) -> None:
    """Answer the requests queued after a closeSession with SESSIONEXPIRED."""
    for _, xid, _, _ in client.waiting:
        client.send(reply(xid, zxid, Code.SESSIONEXPIRED))
