"""Run a workload against in-process peers and record its requests, so that a replay counts no client's work."""

import itertools
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

from bench.harness import wire
from bench.scenarios.instructions.peers import Ensemble
from bench.scenarios.instructions.replay import Recording, Turns
from bench.scenarios.production import workloads
from bench.scenarios.production.client import Request, Script
from trioquorum.system.net.framing import FrameSplitter

CLIENTS_MAX: Final = workloads.CLIENTS + 1
SESSION_TIMEOUT_MS: Final = 30_000
REPLY_BYTES_MAX: Final = 1 << 20
ROOT: Final = "/bench"
BATCH: Final = 64


class Recorder:
    """Provides the methods of ``production.client.Load`` that workloads use, and records every turn.

    In each turn, every session that plays a script sends one batch and receives its replies.
    """

    def __init__(self, peers: int) -> None:
        self.ensemble = Ensemble(peers, CLIENTS_MAX)
        self.turns: Turns = []
        self.done = 0
        self.reply_bytes = 0
        self._sessions: list[RecordedSession] = []

    def open(self, count: int) -> list["RecordedSession"]:
        """Open ``count`` sessions."""
        opened = [RecordedSession(len(self._sessions) + n) for n in range(count)]
        self._sessions += opened
        connect = wire.connect_frame(wire.Session(), SESSION_TIMEOUT_MS)
        for (response,) in self._exchange([(session.number, connect) for session in opened]):
            wire.connected(response)
        return opened

    def prepare(self, requests: Iterable[Request]) -> "RecordedSession":
        """Send ``requests`` in a new session."""
        [session] = self.open(1)
        remaining = iter(requests)
        while batch := list(itertools.islice(remaining, BATCH)):
            self._call({session: batch})
        return session

    def run(self, turns: int) -> None:
        """Advance every script by ``turns`` batches."""
        playing = [session for session in self._sessions if session.batch]
        for _ in range(turns):
            replies = self._call({session: session.batch for session in playing})
            for session, bodies in zip(playing, replies, strict=True):
                session.batch = session.next_batch(bodies)

    def _call(self, batches: dict["RecordedSession", list[Request]]) -> list[list[bytes]]:
        """Send one batch in each session, and return the bodies of the replies, which must all report success."""
        replies = self._exchange([(session.number, session.encode(batch)) for session, batch in batches.items()])
        for batch, frames in zip(batches.values(), replies, strict=True):
            errors = [wire.REPLY.unpack_from(wire.frame(frame))[-1] for frame in frames]
            if errors != [0] * len(batch):
                raise wire.ServerRefused(f"{len(batch)} requests were answered with the error codes {errors}")
        return [[frame[wire.REPLY_HEADER_BYTES :] for frame in frames] for frames in replies]

    def _exchange(self, turn: list[tuple[int, bytes]]) -> list[list[bytes]]:
        """Process and record one turn, and return the frames that each of its clients receives."""
        self.turns.append(turn)
        self.ensemble.process(turn)
        outputs = [b"".join(self.ensemble.connections[number].outbox) for number, _ in turn]
        self.reply_bytes += self.ensemble.discard_replies()
        return [FrameSplitter(REPLY_BYTES_MAX).feed(output) for output in outputs]


class RecordedSession:
    """A client of a ``Recorder``. It sends ``batch`` in the next turn, and passes the replies to ``next_batch``."""

    next_batch: Callable[[list[bytes]], list[Request]]

    def __init__(self, number: int) -> None:
        self.number = number
        self.batch: list[Request] = []
        self._xids = itertools.count(1)

    def play(self, script: Script) -> None:
        """Run an endless script, each request after the previous reply."""
        self.batch = [next(script)]
        self.next_batch = lambda replies: [script.send(replies[0])]

    def encode(self, batch: list[Request]) -> bytes:
        return b"".join(wire.request(next(self._xids), *request) for request in batch)


def _pipeline(
    request_for: Callable[[str], Request], size: int, load: Recorder, root: str, *, new: bool = False
) -> None:
    """One request of a single client that sends batches of ``size``, for existing znodes or for ``new`` ones."""
    existing = [f"{root}/n{n:04}" for n in range(size)]
    session = load.prepare(workloads.create(path, workloads.VALUE) for path in (root, *existing))
    paths: Iterator[str] = (f"{root}/c{n:06}" for n in itertools.count()) if new else itertools.cycle(existing)

    def next_batch(replies: list[bytes]) -> list[Request]:
        load.done += len(replies)
        return [request_for(next(paths)) for _ in range(size)]

    session.batch, session.next_batch = next_batch([]), next_batch


WORKLOADS: Final[dict[str, tuple[Callable[[Any, str], None], int]]] = {
    "get-1": (partial(_pipeline, workloads.get, 1), 256),
    "get-64": (partial(_pipeline, workloads.get, BATCH), 32),
    "set-1": (partial(_pipeline, workloads.set_data, 1), 256),
    "set-64": (partial(_pipeline, workloads.set_data, BATCH), 16),
    "create-64": (partial(_pipeline, partial(workloads.create, data=workloads.VALUE), BATCH, new=True), 16),
    "insert": (workloads.insert, 24),
    "multi-20": (workloads.multi_20, 16),
    "multi-read-50": (workloads.multi_read_50, 8),
    "locks": (workloads.locks, 24),
}
"""Each workload and its number of measured turns: a multiple of its own period, and of the leader's digest interval."""


def record(name: str, peers: int) -> Recording:
    """Record a workload. Its warm-up is the preparation and a quarter as many turns as are measured.

    Raises:
        ServerRefused: a request failed or was not answered.
    """
    start, turns = WORKLOADS[name]
    recorder = Recorder(peers)
    start(recorder, ROOT)
    recorder.run(turns // 4)
    warm_up, recorder.turns = recorder.turns, []
    recorder.done = recorder.reply_bytes = 0
    recorder.run(turns)
    return Recording(
        peers=peers,
        clients=CLIENTS_MAX,
        warm_up=warm_up,
        measured=recorder.turns,
        operations=recorder.done,
        reply_bytes=recorder.reply_bytes,
        digests=recorder.ensemble.digests(),
    )
