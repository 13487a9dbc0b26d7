"""The admin endpoint ``/commands/top``: the busiest clients and znodes of a peer.

Requests are sampled only on demand: the first query registers a ``RequestObserver`` with the service, and it is removed
when the queries stop. Under high load only every n-th request is counted, with weight n. Memory is bounded by dropping
the least frequent paths and clients.

Counts cover the last few seconds: the current window and the complete window before it.
"""

import math
from collections import Counter, deque
from collections.abc import Callable
from typing import Any, Final, TypeVar

import msgspec
import trio
from trio_websocket import WebSocketConnection

from trioquorum.config import ServerConfig
from trioquorum.errors import PeerProtocolError
from trioquorum.events import Event, Events, Proposed
from trioquorum.server.admin import websockets
from trioquorum.server.admin.http import Head
from trioquorum.server.admin.responses import CommandFailed, as_command
from trioquorum.server.admin.settings import AdminSettings
from trioquorum.server.admin.state import ObservedPeer
from trioquorum.server.client_port.four_letter import NOT_SERVING, refusal
from trioquorum.server.client_port.hidden_paths import PathMask
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.system.printable import json_line
from trioquorum.tree.acl import identity_names
from trioquorum.tree.node import data_length
from trioquorum.wire.client import REQUEST_HEADER, iter_multi_ops, iter_multi_read_ops
from trioquorum.wire.fields import decode_str
from trioquorum.wire.records import WRITES, Op
from trioquorum.wire.zxid import hexadecimal

T = TypeVar("T")

TOP_PROTOCOL: Final = "trioquorum.top"
"""The WebSocket subprotocol that the web page uses."""

WINDOW_S: Final = 3.0
FIRST_WINDOW_S: Final = 1.0
"""The first request waits this long for samples."""

LEASE_S: Final = 15.0
"""Sampling stops after this time without a request."""

SAMPLES_PER_S: Final = 5000
"""Target sampling rate. Above this request rate, only every n-th request is counted."""

KEYS_KEPT: Final = 2000
"""Paths and clients kept per counter. At twice this number, the less frequent half is dropped."""

TRIM_THRESHOLD: Final = 4 * KEYS_KEPT
"""The most paths that are counted in one window."""

ROWS_MAX: Final = 50
SLOW_REQUESTS_MAX: Final = 100
SLOW_S: Final = 60.0
PROPOSALS_MAX: Final = 20_000
"""Maximum number of batches whose proposal time is remembered."""

MULTI_PARTS_MAX: Final = 100
MS_PER_S: Final = 1000
WORDS: Final = ("cons", "wchp")
"""These words list clients and paths. A caller who may not use them is denied here too."""

_WITHOUT_PATH: Final = frozenset(
    (Op.PING, Op.CREATE_SESSION, Op.CLOSE_SESSION, Op.AUTH, Op.SASL, Op.SET_WATCHES, Op.SET_WATCHES2, Op.WHO_AM_I)
    + (Op.RECONFIG,)
)


class RequestCounts(msgspec.Struct):
    """The request counts of one window, by client and by path."""

    began: float
    total: int = 0
    requests: Counter[ClientState] = msgspec.field(default_factory=Counter)
    sizes: Counter[ClientState] = msgspec.field(default_factory=Counter)
    reads: Counter[str] = msgspec.field(default_factory=Counter)
    writes: Counter[str] = msgspec.field(default_factory=Counter)

    def trim(self) -> None:
        """Drop the least frequent entries of counters that have grown too large."""
        _trim(self.requests)
        _trim(self.sizes)
        _trim(self.reads)
        _trim(self.writes)


def _trim(counter: Counter[T]) -> None:
    if len(counter) > 2 * KEYS_KEPT:
        common = dict(counter.most_common(KEYS_KEPT))
        counter.clear()
        counter.update(common)


class SlowRequest(msgspec.Struct, frozen=True):
    """A slow request: the time of its response, its latency, and the part of that spent before it was proposed.

    ``proposed_ms`` is None for reads and on followers. ``flush_ms`` is the duration of this peer's most recent log
    flush.
    """

    at: float
    ms: float
    op: int
    path: str
    client: str
    session: int
    proposed_ms: float | None
    flush_ms: float


class RequestSampler:
    """A request observer that counts every ``stride``-th request and keeps the slowest ones."""

    def __init__(self, state: ObservedPeer, clock: Callable[[], float]) -> None:
        self._state = state
        self._clock = clock
        self.stride = 1
        self.present = RequestCounts(clock())
        self.before: RequestCounts | None = None
        self.slow: list[SlowRequest] = []
        self._slow_floor_s = 0.0
        self._skip = 0
        self._proposed: deque[tuple[int, int, float]] = deque(maxlen=PROPOSALS_MAX)

    def on_request(self, client: ClientState, op: int, payload: bytes) -> None:
        """Count every ``stride``-th request, with weight ``stride``."""
        self._skip += 1
        if self._skip < self.stride:
            return
        self._skip, stride = 0, self.stride
        seen = self.present
        seen.total += stride
        seen.requests[client] += stride
        size = len(payload)
        if op not in _WITHOUT_PATH:
            counter = seen.writes if op in WRITES else seen.reads
            for path in request_paths(op, payload):
                counter[path] += stride
                size += self._response_bytes(op, path)
        seen.sizes[client] += stride * size
        if len(seen.reads) > TRIM_THRESHOLD or len(seen.writes) > TRIM_THRESHOLD:
            seen.trim()

    def _response_bytes(self, op: int, path: str) -> int:
        database = self._state.database
        node = None if op != Op.GET_DATA or database is None else database.tree.nodes.get(path)
        return 0 if node is None else data_length(node)

    def on_reply(self, client: ClientState, op: int, payload: bytes, zxid: int, since: float, now: float) -> None:
        """Record the request if it is among the slowest."""
        took_s = now - since
        if took_s <= self._slow_floor_s or op in (Op.CREATE_SESSION, Op.CLOSE_SESSION, Op.PING):
            return
        database = self._state.database
        proposed = self._proposed_at(zxid) if zxid else None
        self.slow.append(
            SlowRequest(
                at=now,
                ms=took_s * MS_PER_S,
                op=op,
                path=next(iter(request_paths(op, payload)), ""),
                client=client.address,
                session=client.session,
                proposed_ms=None if proposed is None else max(0.0, proposed - since) * MS_PER_S,
                flush_ms=0.0 if database is None else database.log.flushes.last,
            )
        )
        if len(self.slow) > 2 * SLOW_REQUESTS_MAX:
            self.drop_old()

    def drop_old(self) -> None:
        """Keep only the slowest requests of the last minute."""
        since = self._clock() - SLOW_S
        self.slow = sorted((each for each in self.slow if each.at > since), key=lambda each: -each.ms)[
            :SLOW_REQUESTS_MAX
        ]
        self._slow_floor_s = self.slow[-1].ms / MS_PER_S if len(self.slow) == SLOW_REQUESTS_MAX else 0.0

    def _proposed_at(self, zxid: int) -> float | None:
        for first, last, at in reversed(self._proposed):
            if first <= zxid <= last:
                return at
            if last < zxid:
                break
        return None

    def read(self, event: Event) -> None:
        """Record the time of each proposed batch."""
        if isinstance(event, Proposed):
            self._proposed.append((event.first_zxid, event.last_zxid, self._clock()))

    def start_next_window(self) -> None:
        """Start a new window if the current one is complete, and adapt the stride to the load."""
        self.present.trim()
        now = self._clock()
        lasted_s = now - self.present.began
        if lasted_s >= WINDOW_S:
            self.stride = max(1, math.ceil(self.present.total / lasted_s / SAMPLES_PER_S))
            self.before, self.present = self.present, RequestCounts(now)
            self.drop_old()


def request_paths(op: int, payload: bytes) -> list[str]:
    """Return the paths of a request (the first ones of a very long multi), as far as it can be decoded."""
    at = REQUEST_HEADER.size
    paths: list[str] = []
    try:
        if op not in (Op.MULTI, Op.MULTI_READ):
            return [decode_str(payload, at)[0] or ""]
        reads = (read for _, read in iter_multi_read_ops(payload, at))
        for part in iter_multi_ops(payload, at) if op == Op.MULTI else reads:
            paths.append(part.path or "")
            if len(paths) == MULTI_PARTS_MAX:
                break
    except PeerProtocolError, IndexError, ValueError:
        pass
    return paths


class Top:
    """Serves ``/commands/top``. ``run`` samples requests while queries keep arriving."""

    def __init__(self, config: ServerConfig, state: ObservedPeer, events: Events, settings: AdminSettings) -> None:
        self._config = config
        self._settings = settings
        self._state = state
        self._events = events
        self._requested_at = -math.inf
        self._requested = trio.Event()
        self._sampler: RequestSampler | None = None
        self.respond = as_command("top", self._handle_request)

    async def run(self) -> None:
        """Sample requests on demand, until cancelled."""
        while True:
            await self._requested.wait()
            service = None if self._state.clients is None else self._state.clients.service
            if service is None:
                self._requested = trio.Event()
                continue
            sampler = self._sampler = RequestSampler(self._state, trio.current_time)
            observers = service.options.observers  # shared by all roles of this peer
            observers.append(sampler)
            unsubscribe = self._events.subscribe(sampler.read)
            try:
                while trio.current_time() < self._requested_at + LEASE_S:
                    await trio.sleep(FIRST_WINDOW_S)
                    sampler.start_next_window()
            finally:
                unsubscribe()
                observers.remove(sampler)
                self._sampler, self._requested = None, trio.Event()

    async def serve_websocket(self, connection: WebSocketConnection, head: Head) -> None:
        """Serve the ``/top`` WebSocket, also for other peers' pages: one message with the statistics, or an error."""
        try:
            reply = await self._statistics(head)
        except CommandFailed as error:
            reply = {"error": str(error)}
        await websockets.send(connection, json_line(reply).encode(), self._settings.limits)

    async def _handle_request(self, head: Head) -> dict[str, Any]:
        return await self._statistics(head)

    async def _statistics(self, head: Head) -> dict[str, Any]:
        for word in WORDS:
            if reason := refusal(self._config, word, head.ip):
                raise CommandFailed(403, reason.strip())
        if self._state.clients is None:
            raise CommandFailed(503, NOT_SERVING.strip())
        self._requested_at = trio.current_time()
        if self._sampler is None:
            self._requested.set()
            await trio.sleep(FIRST_WINDOW_S)
        sampler, database = self._sampler, self._state.database
        if sampler is None or database is None:
            raise CommandFailed(503, "there are no samples yet; try again")
        return await self._describe(
            sampler, PathMask(self._config, database.tree, "wchp", "" if head.subject else head.ip)
        )

    async def _describe(self, sampler: RequestSampler, mask: PathMask) -> dict[str, Any]:
        windows = [sampler.present] if sampler.before is None else [sampler.before, sampler.present]
        seconds = max(trio.current_time() - windows[0].began, 0.001)

        def per_s(name: str) -> Counter[Any]:
            counts: Counter[Any] = Counter()
            for window in windows:
                counts.update(getattr(window, name))
            return Counter({key: round(count / seconds, 1) for key, count in counts.items()})

        requests, sizes, reads, writes = map(per_s, ("requests", "sizes", "reads", "writes"))
        watches = await self._watches()
        clients = {client for each in (requests, sizes, watches) for client, _ in each.most_common(ROWS_MAX)}
        paths = {path for each in (reads, writes) for path, _ in each.most_common(ROWS_MAX)}
        now = trio.current_time()
        sampler.drop_old()
        return {
            "peer": self._config.my_id,
            "seconds": round(seconds, 1),
            "one_of": sampler.stride,
            "requests_per_s": round(sum(window.total for window in windows) / seconds, 1),
            "clients": [
                {
                    "client": client.address,
                    "session": hexadecimal(client.session),
                    "identities": identity_names(client.auth),
                    "requests_per_s": requests[client],
                    "bytes_per_s": round(sizes[client]),
                    "watches": watches[client],
                }
                for client in sorted(clients, key=lambda each: (-requests[each], -sizes[each], -watches[each]))
            ],
            "paths": [
                {"path": mask.apply(path), "writes_per_s": writes[path], "reads_per_s": reads[path]}
                for path in sorted(paths, key=lambda each: (-writes[each] - reads[each], each))
            ],
            "slowest": [_describe_slow(each, now, mask) for each in sampler.slow[:ROWS_MAX]],
        }

    async def _watches(self) -> Counter[ClientState]:
        """Count each client's watches, with checkpoints: there may be tens of thousands of clients."""
        found: Counter[ClientState] = Counter()
        database, clients = self._state.database, self._state.clients
        if database is None or clients is None:
            return found
        tables = database.tree.watches
        for number, client in enumerate(clients.connected()):
            if count := tables.data.watched_by(client) + tables.child.watched_by(client):
                found[client] = count
            if number % KEYS_KEPT == KEYS_KEPT - 1:
                await trio.lowlevel.checkpoint()
        return found


def _describe_slow(slow: SlowRequest, now: float, mask: PathMask) -> dict[str, Any]:
    fields = {
        "ago_s": round(now - slow.at, 1),
        "ms": round(slow.ms, 1),
        "request": Op(slow.op).name.lower() if slow.op in set(Op) else str(slow.op),
        "path": slow.path and mask.apply(slow.path),
        "client": slow.client,
        "session": hexadecimal(slow.session),
    }
    if slow.proposed_ms is not None:
        fields |= {"queued_ms": round(slow.proposed_ms, 1), "quorum_ms": round(slow.ms - slow.proposed_ms, 1)}
    # The last flush may have started before this request arrived.
    return fields | ({"flush_ms": round(min(slow.flush_ms, slow.ms), 1)} if slow.op in WRITES else {})
