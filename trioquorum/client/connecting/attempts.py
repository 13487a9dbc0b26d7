"""Decides when a connection attempt ends. Pure: ``dialer.py`` executes the answers of ``AttemptPolicy``.

A frozen server accepts TCP, and answers nothing. A server that is cut off from its leader answers four-letter words,
but completes no session handshake. The client must leave both before a lease ends. But it must stay with a slow server,
because the others are probably as slow, and a new attempt loses the progress and adds load. So a late attempt stays
open, and the client sends *probes* on other connections to compare its server with another, the *reference*.

Racing several connections would be simpler, but every faulty server above wins a race of TCP connections. Racing the
handshakes is not harmless: each one creates a session, or takes the session away from another connection.

An attempt's *time slice* is the timeout divided by the number of servers. If the connect string is *one name* with
several addresses, each address counts as a server. The rules run concurrently until the handshake is complete:

=============  ===========  ===============================  ======================================================
fault          applies to   starts                           ends the attempt if
=============  ===========  ===============================  ======================================================
any            all          with the attempt                 its time slice is over; with one name, the whole timeout
dead or        all          after 0.5 s                      a reference answers ``IS_ALIVE``, and then the attempt's
frozen server                                                server does not within three times as long, nor by 0.8 s
frozen behind  one name     0.3 s before the slice ends      the same happens to one of eight quick probes, which a
load balancer                                                load balancer passes to different servers
cut-off        one name     near the end of the slice, and   a reference answers ``REACHES_LEADER``, and then the
server                      repeats with each other address  attempt's server does not within three times as long,
                                                             or the attempt has not yet requested its session
=============  ===========  ===============================  ======================================================

The last rule continues at its reference, and the others at the next server. A slow server that answers probes about as
fast as the reference is left only by the first rule, and so is a cut-off server in a list. After two timeouts in a row,
a server's next attempt is *long*: it skips the third rule, and also the second unless the client holds a lock.

The probes mislead the client in these cases:

- A healthy server that pauses for almost a second, or is much further away than the reference, is taken for dead.
- A dead server costs the attempt's whole timeout if the client's event loop keeps lagging. The same holds if a proxy in
  front of a TLS port closes an empty connection itself, as nginx does without ``proxy_half_close on``.
- A cut-off server costs the whole timeout if the probes are too slow, or if its probe succeeds: a load balancer may
  pass that probe to another server, and a ZooKeeper leader answers it without its quorum.
- If connecting over a congested link needs almost the whole timeout, the probes' packets can make it time out.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, cast

import msgspec

Dial = Callable[[], Any]  # a server, which this module names in its orders but never calls

FIRST_CONNECT_TIMEOUT_S_MIN: Final = 1.0
PROBE_DELAY_S: Final = 0.5
PROBE_TIMEOUT_S: Final = 1.0
SHORT_ATTEMPT_S: Final = 0.8  # With the timeout for closing TLS, a dead server then costs at most one second.
RESPONSE_MARGIN: Final = 3  # A server gets this multiple of a response time that the client has just measured.
SHORT_ATTEMPTS_IN_A_ROW: Final = 2
TIMER_LAG_S_MAX: Final = 0.05
BALANCER_PROBES_MAX: Final = 8  # Among three servers that are chosen at random, they miss a dead one 4 % of the time.
PROMPT_PROBES_S: Final = 0.05  # Probes are repeated only for this long, so a busy or distant server gets only one.
OWN_PROBE_TIMEOUT_S_MIN: Final = 0.3
NEW_SESSION_SLICES_MAX: Final = 3
ROUND_INTERVAL_S_MIN: Final = 0.15  # between two probes of one reference, while no server has a leader
LONG_OUTAGE_S: Final = 10.0  # longer than an election
LONG_OUTAGE_INTERVAL_S: Final = 1.0  # between any two probes in a long outage, so that they do not hinder the recovery


@dataclass(kw_only=True)
class AttemptPolicy:
    """The rules of one attempt at ``servers[index]``. The fields are the client's state when the attempt begins.

    The caller applies ``timeout_s``, and executes the orders that ``advance`` returns for each of the ``rules``.
    """

    servers: Sequence[Dial]
    index: int
    listed_count: int  # the number of servers if one name counts once
    timeouts: Counter[int]  # of attempts since the last handshake, by index
    all_addresses_s: float  # the time to try each address of one name, whose second IP family comes last; otherwise 0
    session_timeout_s: float
    connect_timeout_s: float
    attempt_timeout_s: float
    disconnected_at: float
    uses_tls: bool
    has_session: bool
    holds_lock: bool
    accepts_read_only: bool

    def __post_init__(self) -> None:
        self._is_one_name = self.listed_count == 1 < len(self.servers)
        self._others = [*range(self.index + 1, len(self.servers)), *range(self.index)]
        longest_s = min(self.session_timeout_s, self.attempt_timeout_s)
        self.slice_s = min(self._divide_timeout(), longest_s)
        self.timeout_s = longest_s if self._is_one_name else self.slice_s
        self.rules = list(self._choose_rules())

    def advance(
        self, rule: Rule, now: float, stage: Stage, address: Dial | None, result: ProbeResult | None
    ) -> Order | None:
        """Return the next order of ``rule``, or None if it has ended. ``result`` is that of its latest probe, if any.

        ``address`` is the one at which the attempt's server has accepted TCP, if its host name has several.
        """
        if stage is Stage.COMPLETE:
            return None
        self._now, self._stage, self._address = now, stage, address
        try:
            return rule.send(cast("ProbeResult", result))  # A rule reads it only after a probe.
        except StopIteration:
            return None

    def _divide_timeout(self) -> float:
        # Beside a member list, the name counts once, because its addresses belong to the same servers.
        count = len(self.servers) if self._is_one_name else self.listed_count
        slice_s = self.session_timeout_s / count
        if not self.has_session:
            slice_s = min(slice_s, max(self.connect_timeout_s / count, FIRST_CONNECT_TIMEOUT_S_MIN))
        return max(slice_s, self.all_addresses_s)

    def _choose_rules(self) -> Iterator[Rule]:
        # Half of the servers include a live one. One that has timed out may answer probes, but grant no session.
        references = [self.servers[each] for each in self._others if not self.timeouts[each]]
        del references[len(self.servers) // 2 :]
        # Every third attempt at a server is long, because it may be the only one with a leader, but be far away.
        is_long = self.timeouts[self.index] % (SHORT_ATTEMPTS_IN_A_ROW + 1) == SHORT_ATTEMPTS_IN_A_ROW
        if not is_long or self.holds_lock:
            yield from (self._leave_dead_server(each, needs_leader=is_long) for each in references)
        if self.slice_s < self.timeout_s:
            yield self._leave_cut_off_server()
            if not is_long:
                yield from map(self._leave_dead_backend, [*references, None])

    def _leave_dead_server(self, reference: Dial, *, needs_leader: bool) -> Rule:
        """With ``needs_leader``, shorten a holder's long attempt only once ``reference`` has a leader."""
        yield from self._wait_for_punctual_timer()
        while needs_leader:
            result = yield Probe(Question.HAS_LEADER, reference, PROBE_TIMEOUT_S)
            if result.is_positive:
                break
            yield from self._wait_for_punctual_timer()
        address = self._address if self._is_one_name else None
        yield from self._leave_if_silent(address or self.servers[self.index], reference, probes_max=1)

    def _leave_dead_backend(self, reference: Dial | None) -> Rule:
        """Keep the attempt for its time slice, because a silent probe may have reached another backend than it did.

        Without a ``reference``, the address is compared with itself, because other addresses may have the dead backend.
        """
        yield Wait(max(0, self.slice_s - SHORT_ATTEMPT_S))
        yield from self._wait_for_punctual_timer()
        if self.uses_tls and self._stage is Stage.REQUESTED:
            return  # The server has completed a TLS handshake, and ZooKeeper logs an error for each probe.
        if self._address is not None:
            yield from self._leave_if_silent(self._address, reference or self._address, BALANCER_PROBES_MAX)

    def _wait_for_punctual_timer(self) -> Rule:
        """Sleep until a timer fires on time. If the client's own process is slow, probes would only add to its load."""
        while True:
            due = self._now + PROBE_DELAY_S
            yield Wait(PROBE_DELAY_S)
            if self._now <= due + TIMER_LAG_S_MAX:
                return

    def _leave_if_silent(self, server: Dial, reference: Dial, probes_max: int) -> Rule:
        began = self._now
        result = yield Probe(Question.IS_ALIVE, reference, PROMPT_PROBES_S if reference is server else PROBE_TIMEOUT_S)
        if not result.is_positive:
            return
        reference_s, repeat_until = self._now - began, self._now + PROMPT_PROBES_S
        timeout_s = max(SHORT_ATTEMPT_S - PROBE_DELAY_S - reference_s, RESPONSE_MARGIN * reference_s)
        for _ in range(probes_max):
            result = yield Probe(Question.IS_ALIVE, server, timeout_s)
            if result.has_timed_out:
                yield Leave()
                return
            if not result.is_positive or self._now > repeat_until:
                return

    def _leave_cut_off_server(self) -> Rule:
        """Probe one reference at a time, and the next one early only if that one has no leader or is not alive."""
        if self.has_session:  # The session may expire, so a cut-off server must cost no more than its slice.
            slice_s, head_start_s = self.slice_s, OWN_PROBE_TIMEOUT_S_MIN
        else:  # Earlier probes would delay an overloaded server's clients, until they request second sessions.
            slice_s = max(self.slice_s, min(self.timeout_s, self.connect_timeout_s) / NEW_SESSION_SLICES_MAX)
            head_start_s = 0
        due = self._now + slice_s - head_start_s
        rotation: deque[int] = deque()  # A silent reference drops out, until all have been silent.
        while True:
            yield Wait(max(0, due - self._now))
            rotation = rotation or deque(self._others)
            is_long_outage = self._now > self.disconnected_at + LONG_OUTAGE_S
            due = self._now + (LONG_OUTAGE_INTERVAL_S if is_long_outage else ROUND_INTERVAL_S_MIN / len(rotation))
            index = rotation.popleft()
            timeout_s = max(SHORT_ATTEMPT_S, slice_s / RESPONSE_MARGIN)
            result = yield Probe(Question.IS_ALIVE, self.servers[index], timeout_s, pin=True)
            if not result.is_positive:
                continue
            began = self._now
            result = yield Probe(Question.REACHES_LEADER, result.server, slice_s)
            if result.has_timed_out:
                continue
            rotation.append(index)
            if not (result.is_positive or self.accepts_read_only):  # A read-only server refuses the probe.
                continue
            due = began + slice_s
            if self._address is None:
                yield Wait(OWN_PROBE_TIMEOUT_S_MIN)
                is_stuck = self._address is None
            else:
                timeout_s = max(OWN_PROBE_TIMEOUT_S_MIN, RESPONSE_MARGIN * (self._now - began))
                result = yield Probe(Question.REACHES_LEADER, self._address, timeout_s)
                is_stuck = result.has_timed_out  # A refusal may only mean that the probe exceeds maxClientCnxns.
            # If the probes have overtaken the attempt's TLS handshake, leaving abandons no request for a session.
            if is_stuck or self._stage is Stage.OPENING:
                yield Leave(index)
                return


class Stage(Enum):
    """The progress of a connection attempt."""

    OPENING = auto()  # the preparation of the login, DNS, TCP and TLS
    REQUESTED = auto()  # The session handshake has begun.
    COMPLETE = auto()


class Question(Enum):
    """The kind of a probe. None of them creates a session."""

    IS_ALIVE = auto()  # Any running server answers, even without a leader.
    HAS_LEADER = auto()  # The server reports that it has a leader.
    REACHES_LEADER = auto()  # The server must ask its leader. With TLS, this costs as much as a session handshake.


class Wait(msgspec.Struct, frozen=True):
    """An order to sleep."""

    seconds: float


class Probe(msgspec.Struct, frozen=True):
    """An order to probe a server. With ``pin``, the probe first fixes the server's addresses, to avoid slow DNS."""

    question: Question
    server: Dial
    timeout_s: float
    pin: bool = False


class Leave(msgspec.Struct, frozen=True):
    """An order to time out the attempt, and to continue at the server ``index``, by default the next one."""

    index: int | None = None


class ProbeResult(msgspec.Struct, frozen=True):
    """The outcome of a probe. A probe that was refused is neither positive nor timed out."""

    server: Dial  # with the addresses that ``Probe.pin`` has fixed
    is_positive: bool
    has_timed_out: bool = False


Order = Wait | Probe | Leave
Rule = Generator[Order, ProbeResult, None]
