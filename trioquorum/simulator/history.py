"""What clients did and saw, in order: the material of ``trioquorum.simulator.checkers``.

A session's record is the ``observer`` of its connection, so a history holds what went over the wire, whichever task
called::

    history = History()
    async with connect(*dials, observer=history.session("reader")) as client: ...

Positions count what happened at all clients of a history, from 1 on: of two events at clients of one process the
earlier one has the lower position. Times are seconds of Trio's clock.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec
import trio

from trioquorum.client import State
from trioquorum.client.core import Core, Effect, Fired, Request, StateChanged
from trioquorum.client.watches import PERSISTENT_TABLES, Table
from trioquorum.errors import Code, PeerProtocolError
from trioquorum.invariants import invariant
from trioquorum.wire.records import EventType, Op

CALLS_MAX: Final = 250_000
"""Calls a history takes; it is ``full`` a little earlier, for those on their way and for goodbyes."""

_HEADROOM: Final = 10_000

LOST_S: Final = 5.0
"""What was asked so shortly before a client was parted may not have had its answer."""


class Call(msgspec.Struct):
    """One request. ``zxid`` is its reply's; None if there was none: what was asked for happened or not.

    ``error`` is the server's code and ``result`` what the reply held (a multi's list may hold codes). ``session``
    and ``xid`` are what its transaction bears. ``watched``: it sets a watch, told to no task if it was ``given_up``.
    ``read_only``: it was asked of a peer without a leader, which shows what it has. ``apart``: its peer refused it, or
    did it, without a place in the order of all.
    """

    client: str
    session: int
    xid: int
    op: Op
    body: bytes
    watched: bool
    began: int
    began_at: float
    ended: int = 0
    ended_at: float = 0.0
    zxid: int | None = None
    error: Code | None = None
    result: Any = None
    given_up: bool = False
    read_only: bool = False
    apart: bool = False

    @property
    def succeeded(self) -> bool:
        """The server did it, and said so."""
        return self.zxid is not None and self.error is None

    @property
    def failed(self) -> bool:
        """The server refused it, and said so."""
        return self.zxid is not None and self.error is not None

    @property
    def unknown(self) -> bool:
        """Its fate was not told."""
        return self.zxid is None


class EventReceived(msgspec.Struct):
    """A watch event that a server sent; ``zxid`` is the change's, −1 if it was made up for after a reconnect."""

    type: EventType
    path: str
    zxid: int
    position: int
    at: float


class StateChange(msgspec.Struct):
    """The session's state, as its client knew it from then on.

    ``watched`` is what the client then had watchers for: paths, and whether for their children. None: all it ever had.
    ``lasting`` is the same for watches that last: paths, and whether recursively.
    """

    state: State
    position: int
    at: float
    watched: frozenset[tuple[str, bool]] | None = None
    lasting: frozenset[tuple[str, bool]] | None = None


class SessionRecord:
    """All of one session, and the ``Observer`` that writes it down.

    ``calls`` are in the order of asking, ``seen`` in the order of arrival: each call at its end, events, states.
    ``distrust`` says how servers broke the protocol. ``resumes_elsewhere``: when its connection breaks, another process
    takes the session over, as clients can by its id and password, and numbers requests from 1 again.
    ``proved``: it said who it is. ``forgets``: it may give up a lasting watch while it has no server to tell.
    """

    def __init__(self, history: "History", client: str) -> None:
        self.client = client
        self.session = 0
        self.timeout_ms = 0
        self.calls: list[Call] = []
        self.seen: list[Call | EventReceived | StateChange] = []
        self.distrust: list[str] = []
        self.resumes_elsewhere = False
        self.proved = False
        self.forgets = False
        self._history = history
        self._open: dict[int, Call] = {}

    def sent(self, core: Core, request: Request[Any]) -> None:
        """A call begins; identities (auth) are no calls."""
        if request.op is Op.AUTH:
            self.proved = True
            return
        position, now = self._history.step()
        call = Call(
            self.client, core.session, request.xid, request.op, request.body, request.watch is not None, position, now
        )
        call.read_only = core.state is State.CONNECTED_READ_ONLY
        self._open[request.xid] = call
        self._history.calls += 1
        self.calls.append(call)

    def distrusted(self, error: PeerProtocolError) -> None:
        """A connection ends because of its server."""
        self.distrust.append(str(error))

    def saw(self, core: Core, effect: Effect) -> None:
        """A call ends, a watch fires or the state changes."""
        position, now = self._history.step()
        if isinstance(effect, Request):
            call = self._open.pop(effect.xid, None)
            if call is not None:
                call.ended, call.ended_at, call.zxid = position, now, effect.zxid
                call.given_up = effect.abandoned
                if effect.zxid is not None:
                    # A late reply leaves the error of its deadline behind.
                    call.result = getattr(effect, "result", None)
                    call.error = None if hasattr(effect, "result") else effect.error
                self.seen.append(call)
        elif isinstance(effect, Fired):
            if effect.event.type is not None:
                self.seen.append(EventReceived(effect.event.type, effect.event.path, effect.zxid, position, now))
        elif isinstance(effect, StateChanged):
            if effect.state is State.CONNECTED:
                self.session, self.timeout_ms = core.session, core.timeout_ms
            elif effect.state is State.CONNECTING and self.resumes_elsewhere:
                self.resumes_elsewhere = False
                core._xid = 0
            lasting = _lasting(core) if self.forgets else None
            self.seen.append(StateChange(effect.state, position, now, core._watches.one_time(), lasting))


def _lasting(core: Core) -> frozenset[tuple[str, bool]]:
    return frozenset(
        (path, table is Table.RECURSIVE) for table in PERSISTENT_TABLES for path in core._watches._tables[table]
    )


class History:
    """All sessions of some clients. ``clock`` tells seconds; ``calls`` is how many there were."""

    def __init__(self, clock: Callable[[], float] = trio.current_time) -> None:
        self.sessions: list[SessionRecord] = []
        self.calls = 0
        self._clock = clock
        self._position = 0
        self._apart: dict[str, list[tuple[float, float]]] = {}
        self._broken: dict[str, list[float]] = {}

    def session(self, client: str) -> SessionRecord:
        """An observer for one new session of ``client``."""
        record = SessionRecord(self, client)
        self.sessions.append(record)
        return record

    def latest(self, client: str) -> SessionRecord:
        """The newest session of ``client``."""
        return next(record for record in reversed(self.sessions) if record.client == client)

    def step(self) -> tuple[int, float]:
        """The next position, and the time.

        Raises:
            InvariantViolation: the run went on though the history was ``full``.
        """
        invariant(self.calls < CALLS_MAX, "a history has a bound", calls=self.calls, bound=CALLS_MAX)
        self._position += 1
        return self._position, self._clock()

    def part(self, client: str) -> None:
        """From now on nothing of this client gets through, by its own doing, until ``rejoin``."""
        self._apart.setdefault(client, []).append((self._clock(), math.inf))

    def rejoin(self, client: str) -> None:
        """End ``part``."""
        if parted := self._apart.get(client):
            parted[-1] = (parted[-1][0], self._clock())

    def was_apart(self, client: str, at_s: float) -> bool:
        """Whether a call of this moment may have been lost on the way: its client was parted, or soon after."""
        return any(began - LOST_S <= at_s <= ended for began, ended in self._apart.get(client, ()))

    def breaks(self, client: str) -> None:
        """This client breaks its connections now."""
        self._broken.setdefault(client, []).append(self._clock())

    def parted(self, client: str, at_s: float) -> bool:
        """Whether a connection that ended then ended by the client's own doing."""
        own = any(0.0 <= at_s - broken <= LOST_S for broken in self._broken.get(client, ()))
        return own or any(began <= at_s <= ended + LOST_S for began, ended in self._apart.get(client, ()))

    @property
    def full(self) -> bool:
        """No new calls should be made: there is room only for the ends of those under way."""
        return self.calls >= CALLS_MAX - _HEADROOM

    def all_calls(self) -> Iterator[Call]:
        """Every call, by session."""
        for record in self.sessions:
            yield from record.calls
