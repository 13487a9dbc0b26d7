"""One client's connection as the pipeline sees it: a session, its unanswered requests and an outbox."""

from __future__ import annotations

from collections import deque
from typing import Any, Final, Protocol

from trioquorum.metrics import Summary
from trioquorum.pipeline.stats import Traffic
from trioquorum.wire.client import event_frame

NOTHING: Final[deque[Any]] = deque(maxlen=0)
"""Shared by all clients without a queue, and never added to: most are idle, and an empty queue takes 600 bytes."""


class Client:
    """State shared by the connection, which feeds it, and the role's service, which answers.

    ``waiting`` holds this session's requests from its oldest unanswered write on; a read after it waits, a read with
    nothing in front is answered at once (client-protocol §20.1).
    """

    __slots__ = (
        "address",
        "at_once",
        "auth",
        "before",
        "closing",
        "driver",
        "fence",
        "held",
        "last_active",
        "last_op",
        "last_xid",
        "last_zxid",
        "login_skipped",
        "outbox",
        "outbox_bytes",
        "owed_bytes",
        "owner",
        "password",
        "read_only",
        "reads",
        "received",
        "responded",
        "sasl",
        "sent",
        "session",
        "since",
        "timeout_ms",
        "updates",
        "waiting",
    )

    def __init__(self, driver: Driver, address: str, auth: list[tuple[str, str]], since: float) -> None:
        self.driver = driver
        self.address = address
        self.auth = auth
        self.sasl: SaslServer | None = None
        self.since = self.last_active = since
        self.session = 0
        # Commits up to this zxid answer nothing here: they are of the session's earlier connections, on any peer,
        # whose xids this one may repeat.
        self.fence = -1
        self.timeout_ms = 0
        self.password = b""
        self.read_only: bool | None = None
        self.waiting: deque[tuple[int, int, bytes, float]] = NOTHING
        # What its session's requests go by at the leader: this peer's id or LOCAL_SESSION, nothing before it has one.
        self.owner: object = None
        self.outbox: list[bytes] = []
        self.outbox_bytes = 0
        # About how large the answers to the reads in ``waiting`` will be.
        self.owed_bytes = 0
        self.held = False
        self.closing = False
        self.login_skipped = False  # It waited in the throttle until the connection was gone.
        self.before: Traffic | None = None
        self.begin_counting()
        self.forget_last()

    def begin_counting(self) -> None:
        """Count packets and latencies from here on; ``before`` may keep the old counts."""
        self.received = 0
        self.sent = 0
        self.at_once = 0
        self.updates = Summary()
        self.reads = Summary()

    def forget_last(self) -> None:
        """As if the client had not asked for anything yet (``crst``)."""
        self.last_op: int | None = None
        self.last_xid = -1
        self.last_zxid = -1
        self.responded = 0.0

    @property
    def traffic(self) -> Traffic:
        """The counts since ``begin_counting``."""
        return Traffic(self.received, self.sent, self.at_once, self.updates, self.reads)

    def send(self, frame: bytes) -> None:
        """Put a frame into the outbox; the driver sends it when this wake-up's work is done."""
        if not self.outbox:
            self.driver.output_ready(self)
        self.outbox.append(frame)
        self.outbox_bytes += len(frame)

    def send_apart(self, head: bytes, data: bytes, tail: bytes) -> None:
        """One frame with much data, which is not copied."""
        self.send(head)
        self.send(data)
        self.send(tail)
        self.sent -= 2

    def notify(self, event_type: int, path: str, zxid: int) -> None:
        """A watch fired: its event leaves before any later reply."""
        if not self.closing:
            self.send(event_frame(event_type, path, zxid))

    def close(self) -> None:
        """Close the connection after what is in the outbox."""
        if not self.closing:
            self.closing = True
            self.driver.output_ready(self)

    def shed(self) -> None:
        """Close the connection, so that the client goes on with its session at another server."""
        self.close()

    def refuse(self, reason: str) -> None:
        """Close the connection for a reason that its driver can log."""
        del reason
        self.close()

    def hold(self) -> None:
        """Stop reading requests from this client until ``release``."""
        self.held = True

    def release(self) -> None:
        """Read on."""
        if self.held:
            self.held = False
            self.driver.resume(self)


class Driver(Protocol):
    """What moves a client's bytes (``server/``): notified when there is something to do, never awaited."""

    def output_ready(self, client: Client) -> None:
        """``client.outbox`` has frames, or ``client.closing`` was set."""

    def resume(self, client: Client) -> None:
        """``client.held`` was cleared: parse what was kept back and read on."""


class SaslServer(Protocol):
    """The server's side of a login by SASL. ``user`` is who the client proved to be, empty until then."""

    user: str

    def step(self, token: bytes) -> bytes | None:
        """The answer to a client's token; raises ``SaslFailed``."""


def queue_of(client: Client) -> deque[tuple[int, int, bytes, float]]:
    """What waits, to add to it."""
    if client.waiting is NOTHING:
        client.waiting = deque()
    return client.waiting
