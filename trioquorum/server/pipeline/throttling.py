"""Back-pressure: stop reading from clients while too many requests are in flight (client-protocol §18).

A client may send faster than the disks can write, and reading everything would use unbounded memory. So the peer stops
reading from the connection; the kernel's buffers fill up, and the client blocks. Nothing is rejected or lost.

- ``InFlight`` counts the outstanding requests, and checks whether the log queue has capacity.
- ``HeldClients`` tracks the paused connections. There are four reasons for a pause: the limit is reached; the replies
  queued after a write would be large; a long reply is being built; the session is not established yet.
- ``RequestThrottle`` is an optional queue before the service, enabled by ``request_max`` or the large-request limits.
  The limit above pauses only connections with requests in flight, so each can still have one, which adds up with
  thousands of connections. With the throttle they share one queue, and stale requests can be dropped or rejected.

``pipeline/service.py`` calls these for every request, and ``HeldClients.release`` at the end of each wake-up.

The pings of a held client are not read either, and its session must not expire because of that: ``unread_sessions``
lists these sessions, and they count as alive.

Releasing a client as soon as one request is answered would shrink every later batch to one request per client. So
clients are released together, once half of the limit is free.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from trioquorum.errors import Code
from trioquorum.limits import Throttles
from trioquorum.server.pipeline.connection_state import THROTTLED_OP, ClientState, ensure_queue
from trioquorum.server.pipeline.options import ServiceOptions
from trioquorum.server.pipeline.stats import ServerStats
from trioquorum.server.storage.log_queue import LogQueue
from trioquorum.wire.client import REQUEST_HEADER
from trioquorum.wire.records import WRITES, Op

UNCOUNTED_REQUESTS_MAX: Final = 8
"""The number of requests that a client may queue before their reply sizes are counted."""

COUNTED_BYTES_MIN: Final = 2048
"""The limit on the number of requests in flight already bounds the memory of smaller ones."""


class HeldClients:
    """The connections of one service that are paused for back-pressure."""

    def __init__(self, in_flight: InFlight, log: LogQueue, owed_bytes_max: int) -> None:
        """``owed_bytes_max`` limits the estimated total size of the replies to one client's queued reads."""
        self._owed_bytes_max = owed_bytes_max
        self._in_flight = in_flight
        self._log = log
        self._held: dict[ClientState, None] = {}
        self._idle: dict[ClientState, None] = {}
        self._unread: dict[ClientState, None] = {}

    def hold(self, client: ClientState) -> None:
        """Stop reading from a client until its ``release``."""
        client.hold()
        self._unread[client] = None

    def unread_sessions(self) -> dict[int, int]:
        """Return the sessions (id → timeout in ms) of held clients, whose pings may be unread."""
        self._unread = {client: None for client in self._unread if client.held and not client.closing}
        return {client.session: client.timeout_ms for client in self._unread}

    def hold_if_full(self, client: ClientState) -> None:
        """Hold a client that has just sent a request, if too many requests are in flight."""
        if self._in_flight.full and not client.held:
            self.hold(client)
            self._held[client] = None

    def hold_if_replies_large(self, client: ClientState, size: int) -> None:
        """Account for a read queued after a write, and hold the client if the replies would be too large.

        All such reads are answered together when the write completes, and reading resumes after that.
        """
        if client.started == UNCOUNTED_REQUESTS_MAX + 1:
            client.owed_bytes = 0
        client.owed_bytes += size
        if client.owed_bytes > self._owed_bytes_max:
            self.hold(client)

    def idle(self, client: ClientState) -> None:
        """Mark a held client that has no outstanding requests for release."""
        self._idle[client] = None

    def forget(self, client: ClientState) -> None:
        """Remove a closed connection."""
        self._held.pop(client, None)
        self._idle.pop(client, None)
        client.slicing = False
        self._unread.pop(client, None)

    def pause_reading(self, client: ClientState) -> None:
        """Hold a client while its long reply is built, until ``resume_reading``."""
        self.hold(client)
        client.slicing = True

    def resume_reading(self, client: ClientState) -> None:
        """Release a client paused by ``pause_reading``."""
        if client.slicing:
            client.slicing = False
            client.release()

    def release(self) -> None:
        """Release idle clients if the log queue has capacity, and the others once half of the limit is free."""
        if self._idle and self._log.has_capacity:
            idle, self._idle = self._idle, {}
            for client in idle:
                self._held.pop(client, None)
                if not client.slicing:
                    client.release()
        if self._held and self._in_flight.half_free:
            while self._held and not self._in_flight.full:
                client = next(iter(self._held))
                del self._held[client]
                if not client.slicing:
                    client.release()


class InFlight:
    """Counts the in-flight requests of one service against ZooKeeper's ``globalOutstandingLimit``.

    ``requests`` are outstanding in the service, excluding reserved xids; ``queued`` are waiting in the throttle.
    ``size_bytes`` is the total size of both kinds, counting only requests above ``COUNTED_BYTES_MIN``.
    """

    def __init__(self, log: LogQueue, limit: int, bytes_max: int = sys.maxsize >> 2) -> None:
        self.size_bytes = 0
        self._bytes_max = bytes_max
        self.requests = 0
        self.queued = 0
        self.limit = limit
        self._log = log
        self._ensemble_limit = limit

    def count_bytes(self, payload: bytes, sign: int) -> None:
        """Account for a request that enters (``sign`` 1) or leaves (−1) its client's queue."""
        if len(payload) > COUNTED_BYTES_MIN:
            self.size_bytes += sign * len(payload)

    def share(self, voters: int) -> None:
        """Divide the ensemble-wide limit among the voters."""
        self.limit = max(self._ensemble_limit // (voters - 1), 1) if voters > 2 else self._ensemble_limit

    @property
    def full(self) -> bool:
        """True if the request limit or the size limit is exceeded, or the log queue is full."""
        too_many = self.requests + self.queued > self.limit
        return too_many or self.size_bytes > self._bytes_max or not self._log.has_capacity

    @property
    def half_free(self) -> bool:
        """True if at most half of the limit is in use."""
        return (self.requests + self.queued) * 2 <= self.limit


# The optional request queue before a service

LOGIN_OPS = frozenset({Op.AUTH, Op.SASL})
"""Clients treat a rejection of these as bad credentials, and their later requests depend on the identity."""

NEVER_THROTTLED = LOGIN_OPS | {Op.PING, Op.CREATE_SESSION, Op.CLOSE_SESSION, Op.SET_WATCHES, Op.SET_WATCHES2}


class ThrottledService(Protocol):
    """The part of ``Service`` that ``RequestThrottle`` uses."""

    now: float
    options: ServiceOptions
    stats: ServerStats
    held: HeldClients
    in_flight: InFlight

    def submit_write(self, client: ClientState, op: int, xid: int, payload: bytes) -> None:
        """Send a write to the leader; used for clients that have disconnected."""

    def reply_in_order(self, client: ClientState, xid: int, err: int) -> None:
        """Reject a request with ``err``, after the session's earlier replies."""


class RequestThrottle:
    """An optional queue before a service's ``request`` (ZooKeeper's ``RequestThrottler``).

    Queued requests count towards the in-flight limit, above which connections are not read. Each also has its position
    in its client's ``waiting``; the queue here only decides which client is next.
    """

    def __init__(
        self, rules: Throttles, service: ThrottledService, deliver: Callable[[ClientState, bytes], None]
    ) -> None:
        self.stall_time_ms = rules.request_stall_time_ms
        self._rules = rules
        self._service = service
        self._deliver = deliver
        self._queue: deque[tuple[ClientState, bytes, float]] = deque()
        self._large_requests: list[tuple[ClientState, bytes]] = []

    @staticmethod
    def wanted(rules: Throttles) -> bool:
        """Return whether the settings enable the throttle."""
        return rules.request_max > 0 or rules.large_request_bytes_min >= 0

    def submit_request(self, client: ClientState, payload: bytes) -> None:
        """Deliver a request now, or queue it until there is capacity."""
        service = self._service
        if len(payload) > self._rules.large_request_bytes_min >= 0 and not self._admit_large(client, payload):
            return
        if not self._queue and self._has_capacity():
            self._deliver(client, payload)
        else:
            self._queue.append((client, payload, service.now))
            ensure_queue(client).append((THROTTLED_OP, _header(payload)[0], payload, service.now))
            client.throttled += 1
            service.in_flight.count_bytes(payload, 1)
            service.in_flight.queued += 1
            service.held.hold_if_full(client)
            service.stats.throttle_waits += 1

    def clear(self) -> None:
        """Deliver none of the queued requests, because the service has ended."""
        self._queue.clear()
        self._service.in_flight.queued = 0

    def supersede(self, session: int) -> None:
        """Skip the queued writes of a session that has reconnected, because its barrier does not cover them."""
        if self._rules.request_drop_stale and self._rules.request_stale_connection_check:
            return  # They are dropped as stale.
        for client, _, _ in self._queue:
            if client.session == session:
                client.skips_writes = True

    def deliver_waiting(self) -> None:
        """Deliver as many queued requests as there is capacity for, and drop stale ones.

        A client whose long reply is being built is skipped: its next write must not be visible in that reply.
        """
        service, rules = self._service, self._rules
        skipped: set[ClientState] = set()
        index = 0
        while index < len(self._queue):
            client, payload, since = self._queue[index]
            waited_ms = (service.options.clock() - since) * 1000
            stale = self._is_stale(client, _header(payload)[1], waited_ms)
            if stale and rules.request_drop_stale:
                self._drop_stale()
                index = 0
            elif not self._has_capacity():
                return
            elif client.slicing or client in skipped:
                skipped.add(client)
                index += 1
            else:
                del self._queue[index]
                service.in_flight.queued -= 1
                service.stats.stale_requests += stale
                self._start(client, payload, waited_ms)

    def _start(self, client: ClientState, payload: bytes, waited_ms: float) -> None:
        """Execute or reject the oldest throttled request of a client."""
        service = self._service
        xid, op = _header(payload)
        if client.closing:
            # The client no longer waits for the reply.
            client.skips_writes = client.skips_writes or op in LOGIN_OPS
            if op in WRITES and (op == Op.CLOSE_SESSION or not client.skips_writes):
                service.submit_write(client, op, xid, payload)
            return
        # The service answers the request, or puts it back at the same position.
        del client.waiting[client.started]
        client.throttled -= 1
        service.in_flight.count_bytes(payload, -1)
        if op not in NEVER_THROTTLED and 0 < self._rules.throttled_op_wait_time_ms < waited_ms:
            service.stats.throttled_ops += 1
            service.reply_in_order(client, xid, Code.THROTTLEDOP)
        else:
            self._deliver(client, payload)

    def _has_capacity(self) -> bool:
        return not self._rules.request_max or self._service.in_flight.requests < self._rules.request_max

    def _is_stale(self, client: ClientState, op: int, waited_ms: float) -> bool:
        if op == Op.CLOSE_SESSION:
            return False  # the session must be closed even if the client has disconnected
        rules = self._rules
        gone = rules.request_stale_connection_check and client.closing
        return gone or (rules.request_stale_latency_check and waited_ms > client.timeout_ms)

    def _drop_stale(self) -> None:
        """Drop all stale requests in one pass, along with every later request of the same client."""
        now = self._service.options.clock()
        kept: deque[tuple[ClientState, bytes, float]] = deque()
        dropped: dict[ClientState, None] = {}
        for entry in self._queue:
            client, payload, since = entry
            if client in dropped or self._is_stale(client, _header(payload)[1], (now - since) * 1000):
                dropped[client] = None
            else:
                kept.append(entry)
        self._service.stats.stale_requests_dropped += len(self._queue) - len(kept)
        self._queue = kept
        self._service.in_flight.queued = len(kept)
        for client in dropped:
            self._disconnect(client, "its requests waited too long")

    def _disconnect(self, client: ClientState, reason: str) -> None:
        if not client.closing:
            client.refuse(reason)

    def _admit_large(self, client: ClientState, payload: bytes) -> bool:
        """Admit a large request if the total size in flight stays within the limit; otherwise disconnect the client."""
        self._large_requests = [it for it in self._large_requests if self._in_flight(*it)]
        limit = self._rules.large_requests_bytes_max
        if sum(len(it) for _, it in self._large_requests) + len(payload) > limit:
            self._service.stats.large_requests_rejected += 1
            setting = "large_requests_bytes_max (largeRequestMaxBytes)"
            self._disconnect(client, f"too many large requests in flight: {setting} is {limit}")
            return False
        self._large_requests.append((client, payload))
        return True

    def _in_flight(self, client: ClientState, payload: bytes) -> bool:
        waits = any(it is payload for _, _, it, _ in client.waiting)
        return waits or any(it is payload for _, it, _ in self._queue)


def _header(payload: bytes) -> tuple[int, int]:
    if len(payload) < REQUEST_HEADER.size:
        return 0, Op.NOTIFICATION
    xid, op = REQUEST_HEADER.unpack_from(payload)
    return xid, op
