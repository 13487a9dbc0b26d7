"""A load generator that keeps thousands of sessions, plain or TLS, on one selector.

It shares no code with the server. Like Java's client, a session sends pings, and reconnects after a random pause.

Real clients each have their own CPU and answer a handshake at once, while these share one thread. So each turn of the
loop serves every ready socket, and only then starts a few more reconnects. The number in flight is not limited: it
grows for as long as the servers are slower than the generator.
"""

import heapq
import itertools
import random
import selectors
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from functools import partial
from typing import Final

from bench.harness import wire
from bench.servers.base import HOST

Request = tuple[int, bytes]
"""An opcode and a body."""
Script = Generator[Request, bytes, None]
"""Yields requests one at a time, and receives the body of each successful reply."""

SESSION_TIMEOUT_S: Final = 40.0
"""The longest that the servers grant with a tick of two seconds."""
WAIT_TIMEOUT_S: Final = 300.0
RECONNECT_PAUSE_S_MAX: Final = 1.0
CONNECT_TIMEOUTS_PER_SESSION: Final = 3
"""Java's client gives each of three servers a third of the session timeout, and then tries the next."""
_CONNECTING_MAX: Final = 50
_PIPELINE: Final = 200
_RECEIVE_BYTES: Final = 64 << 10
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Load:
    """The sessions of one workload. Its scripts count completed units of work in ``done``."""

    def __init__(self, ports: Sequence[int], tls: ssl.SSLContext | None) -> None:
        self.ports, self.tls = ports, tls
        self.selector = selectors.DefaultSelector()
        self.sessions: list[Session] = []
        self.done = 0
        self.disconnects = 0
        self.reconnecting: set[Session] = set()
        self.reconnecting_max = 0
        self.reconnect_queue: deque[Session] = deque()
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    def open(self, count: int) -> list["Session"]:
        """Open ``count`` sessions, spread over the ports, and wait until all are connected."""
        opened: list[Session] = []
        while len(opened) < count:
            batch = [Session(self, len(self.sessions) + n) for n in range(min(_CONNECTING_MAX, count - len(opened)))]
            self.sessions += batch
            self.wait(partial(_all_connected, batch))
            opened += batch
        return opened

    def prepare(self, requests: Iterable[Request]) -> "Session":
        """Send ``requests`` in a new session. Sessions opened later see the results, on any peer."""
        [session] = self.open(1)
        session.call_all(requests)
        return session

    def call_later(self, delay_s: float, call: Callable[[], None]) -> None:
        heapq.heappush(self._timers, (time.monotonic() + delay_s, next(self._order), call))

    def run(self, seconds: float, until: Callable[[], bool] = bool) -> bool:
        """Serve all sessions for ``seconds``, or until the condition holds; return whether it does."""
        deadline = time.monotonic() + seconds
        while not until() and time.monotonic() < deadline:
            for key, _ in self.selector.select(0.005):
                key.data.on_ready()
            now = time.monotonic()
            while self._timers and self._timers[0][0] <= now:
                heapq.heappop(self._timers)[2]()
            for _ in range(min(len(self.reconnect_queue), _CONNECTING_MAX)):
                self.reconnect_queue.popleft().reconnect()
            self.reconnecting_max = max(self.reconnecting_max, len(self.reconnecting))
        return until()

    def wait(self, condition: Callable[[], bool]) -> None:
        """Serve all sessions until ``condition`` holds, or raise ``TimeoutError``."""
        if not self.run(WAIT_TIMEOUT_S, condition):
            raise TimeoutError(f"the servers did not respond within {WAIT_TIMEOUT_S:.0f} s")

    def close(self) -> None:
        """Close every session, so that its ephemerals and its expiry do not disturb the next workload."""
        for session in self.sessions:
            session.close()
        self.run(10, lambda: not self.selector.get_map())
        for key in list(self.selector.get_map().values()):
            key.data.disconnect()
        self.selector.close()


def _all_connected(sessions: list["Session"]) -> bool:
    return all(session.connected for session in sessions)


class Session:
    """One client session. An error reply raises ``ServerRefused``, and so does a lost request."""

    def __init__(self, load: Load, first_port: int) -> None:
        self.connected = self.expired = False
        self.on_event: Callable[[], None] | None = None
        self.watched: list[str] = []
        """The paths whose data watches are set again after a reconnect."""
        self._load = load
        self._ports = itertools.count(first_port)
        self._session = wire.Session()
        self._xid = self._zxid = self._attempts = 0
        self._closing = False
        self._repeated: Request | None = None
        self._callbacks: deque[Callable[[bytes], object] | None] = deque()
        self._connect()
        load.call_later(random.uniform(0, SESSION_TIMEOUT_S / 3), self._ping)

    def send(self, request: Request, on_reply: Callable[[bytes], object] | None = None) -> None:
        """Send a request without waiting for its reply."""
        if not self._closing:
            self._xid += 1
            self._callbacks.append(on_reply)
            self._write(wire.request(self._xid, *request))

    def send_until_answered(self, request: Request) -> None:
        """Send the session's only request in flight, and send it again after each reconnect."""

        def forget(_: bytes) -> None:
            self._repeated = None

        self._repeated = request
        if self.connected:
            self.send(request, forget)

    def is_answered(self) -> bool:
        """Return whether the request of ``send_until_answered`` has its reply, or the session has expired."""
        return self._repeated is None or self.expired

    def call_all(self, requests: Iterable[Request]) -> None:
        """Send ``requests`` in a pipeline, and wait for the last reply."""
        for request in requests:
            self.send(request)
            self._load.wait(lambda: len(self._callbacks) < _PIPELINE)
        self._load.wait(lambda: not self._callbacks)

    def play(self, script: Script) -> None:
        """Run an endless script, each request after the previous reply."""

        def advance(reply: bytes) -> None:
            self.send(script.send(reply), advance)

        self.send(next(script), advance)

    def close(self) -> None:
        """Send closeSession as the last request."""
        if self.connected:
            self.send((wire.CLOSE_SESSION, b""), lambda _: self.disconnect())
        self._closing = True

    def reconnect(self) -> None:
        """Connect to the next port, unless the session is over."""
        if not self._closing:
            self._load.reconnecting.add(self)
            self._connect()
            self._attempts += 1
            timeout_s = SESSION_TIMEOUT_S / CONNECT_TIMEOUTS_PER_SESSION
            self._load.call_later(timeout_s, partial(self._give_up, self._attempts))

    def _give_up(self, attempt: int) -> None:
        if attempt == self._attempts and self in self._load.reconnecting:
            self.disconnect()

    def _connect(self) -> None:
        self._sock = socket.socket()
        self._sock.setblocking(False)
        self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._sock.connect_ex((HOST, self._load.ports[next(self._ports) % len(self._load.ports)]))
        self._received = bytearray()
        self._unsent = bytearray(wire.connect_frame(self._session, int(SESSION_TIMEOUT_S * 1000), self._zxid))
        self._needs_tls, self._events = self._load.tls, selectors.EVENT_WRITE
        self._load.selector.register(self._sock.fileno(), self._events, self)

    def disconnect(self) -> None:
        """Close the socket, and reconnect after a pause unless the session is over."""
        self._load.selector.unregister(self._sock.fileno())
        self._sock.close()
        self._load.disconnects += 1
        self.connected = False
        self._load.reconnecting.discard(self)
        if self._repeated is not None:
            self._callbacks.clear()
        if self._callbacks and not self._closing:
            raise wire.ServerRefused("the connection was lost with requests in flight")
        self._load.call_later(
            random.uniform(0, RECONNECT_PAUSE_S_MAX), partial(self._load.reconnect_queue.append, self)
        )

    def _ping(self) -> None:
        if self.connected and not self._closing:
            self._write(wire.request(wire.PING_XID, wire.PING))
        self._load.call_later(SESSION_TIMEOUT_S / 3, self._ping)

    def _write(self, data: bytes = b"") -> None:
        self._unsent += data
        events = selectors.EVENT_READ
        try:
            while self._unsent:
                del self._unsent[: self._sock.send(self._unsent)]  # With TLS, this also drives the handshake.
        except BlockingIOError, ssl.SSLWantWriteError:
            events |= selectors.EVENT_WRITE
        except OSError:
            pass  # The handshake needs input, or the next read reports the error.
        if events != self._events:
            self._events = events
            self._load.selector.modify(self._sock.fileno(), events, self)

    def on_ready(self) -> None:
        """Continue connecting, sending and receiving."""
        try:
            if self._needs_tls is not None:
                self._sock.getpeername()  # Raises if the connection was refused.
                tls, self._needs_tls = self._needs_tls, None
                self._sock = tls.wrap_socket(self._sock, do_handshake_on_connect=False)
            self._write()
            data = self._sock.recv(_RECEIVE_BYTES)
        except _WOULD_BLOCK:
            self._write()  # The read may have completed the handshake.
            return
        except OSError:
            data = b""
        if not data:
            self.disconnect()
            return
        received = self._received
        received += data
        while len(received) >= 4 and len(received) >= (end := 4 + int.from_bytes(received[:4])):
            frame = bytes(received[:end])
            del received[:end]
            (self._on_reply if self.connected else self._on_connected)(frame)

    def _on_connected(self, frame: bytes) -> None:
        self._load.reconnecting.discard(self)
        try:
            self._session = wire.connected(frame[4:])
        except wire.ServerRefused:
            self.expired = self._closing = True
            return
        self.connected = True
        if self.watched:
            body = wire.set_watches_body(self._zxid, *self.watched)
            self._write(wire.request(wire.SET_WATCHES_XID, wire.SET_WATCHES, body))
        if self._repeated is not None:
            self.send_until_answered(self._repeated)

    def _on_reply(self, frame: bytes) -> None:
        _, xid, zxid, error = wire.REPLY.unpack_from(frame)
        if xid > 0 and xid != self._xid - len(self._callbacks) + 1:
            raise wire.ServerRefused(f"the reply to request {xid} is out of order")
        on_reply = self._callbacks.popleft() if xid > 0 else None
        if error:
            raise wire.ServerRefused(f"request {xid} failed with error {error}")
        if xid > 0:
            self._zxid = max(self._zxid, zxid)
        if on_reply is not None:
            on_reply(frame[wire.REPLY.size :])
        elif xid == wire.EVENT_XID and self.on_event is not None:
            self.on_event()
