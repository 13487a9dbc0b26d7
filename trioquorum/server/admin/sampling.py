"""Two periodic tasks that collect feed data which no event reports.

``Sampler`` measures this peer: transactions, flushes, commit latency and event loop lag. It samples once a second, so
that a page opened later has a history, and more often while a page is open.

``MemberProbe`` sends ``srvr`` to members without a known admin port, such as ZooKeeper servers, while a page is open.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from trioquorum.client.four_letter import four_letter_word, read_srvr
from trioquorum.events import Committed, Event, MemberSeen, Proposed
from trioquorum.server.admin.event_broadcaster import Hub
from trioquorum.server.admin.feed import (
    NO_PEER,
    MemberInfo,
    Sample,
)
from trioquorum.server.admin.state import ObservedPeer
from trioquorum.server.metrics.collector import Summary
from trioquorum.server.pipeline.stats import ServerStats
from trioquorum.system.net.ip_addresses import is_loopback
from trioquorum.system.polling.timers import aligned_deadline, sleep_aligned
from trioquorum.transport import WILDCARD_HOSTS, Address
from trioquorum.wire.zxid import zxid_counter, zxid_epoch

PROBES: Final = 5
"""The number of sleeps per sampling period; each measures the event loop lag. An idle peer sleeps once."""

MS_PER_S: Final = 1000
BATCHES_MAX: Final = 10_000
"""The maximum number of uncommitted batches that are timed; beyond it the oldest are dropped."""

BUSY_TXNS: Final = 2000
"""Above this many transactions per sample, with no page open, commits are timed during one sleep only, to save CPU."""

LATENCIES_MAX: Final = 4096
"""The maximum number of batch latencies per sample."""


class Sampler:
    """Periodically samples the metrics of one peer for the feed."""

    def __init__(
        self, hub: Hub, state: ObservedPeer, subscribe: Callable[[Callable[[Event], None]], Callable[[], None]]
    ):
        """``subscribe`` registers a listener for the peer's events, and returns a function that removes it."""
        self._hub = hub
        self._state = state
        self._subscribe = subscribe
        self._zxid = 0
        self._term = self._current_term()
        self._flushes = Summary()
        self._timer = CommitTimer(trio.current_time)
        self._unsubscribe: Callable[[], None] | None = None

    async def run(self) -> None:
        """Sample until cancelled."""
        self._zxid, self._flushes = self._state.zxid, self._flush_summary()
        self._term = self._current_term()
        busy = idle = False
        try:
            while True:
                began = trio.current_time()
                self._time_commits(on=True)
                lag_s = await self._sleep_period(busy=busy, idle=idle)
                sample = self._sample(trio.current_time() - began, lag_s)
                busy, idle = sample.txns > BUSY_TXNS, not sample.txns
                self._hub.add_sample(sample)
        finally:
            self._time_commits(on=False)

    def _time_commits(self, *, on: bool) -> None:
        if on and self._unsubscribe is None:
            self._timer = CommitTimer(trio.current_time)
            self._unsubscribe = self._subscribe(self._timer.read)
        elif not on and self._unsubscribe is not None:
            self._unsubscribe()
            self._unsubscribe = None

    async def _sleep_period(self, *, busy: bool, idle: bool) -> float:
        """Sleep for one sampling period, and return the worst event loop lag in seconds."""
        limits, pages = self._hub.limits, self._hub.pages
        # Each sample costs one message per page, so sample less often with many pages.
        period_s = limits.sample_s * math.ceil(pages / limits.pages_per_sample) if pages else limits.unwatched_sample_s
        if idle and not pages:
            due = aligned_deadline(period_s)
            if due - trio.current_time() < period_s / 2:  # A very short sample would distort the rates.
                due += period_s
            await trio.sleep_until(due)
            return trio.current_time() - due
        worst_s = 0.0
        for _ in range(PROBES):
            due = trio.current_time() + period_s / PROBES
            await trio.sleep_until(due)
            worst_s = max(worst_s, trio.current_time() - due)
            if busy and not pages:
                self._time_commits(on=False)
        return worst_s

    def _flush_summary(self) -> Summary:
        database = self._state.database
        if database is None:
            return Summary()
        flushes = database.log.flushes
        return Summary(count=flushes.count, sum=flushes.sum)

    def _current_term(self) -> tuple[bool, bool, int]:
        """Return a value that changes when the peer loads its data, changes its role, or begins to serve."""
        return self._state.database is not None, self._state.serving, self._state.since_wall_ms

    def _sample(self, period_s: float, lag_s: float) -> Sample:
        state = self._state
        # The transactions that were loaded from disk, or received in a synchronization, were committed earlier.
        is_syncing = state.role in ("following", "observing") and not state.serving
        zxid, term = state.zxid, self._current_term()
        before = self._zxid if term == self._term and not is_syncing else zxid
        self._zxid, self._term = zxid, term
        p50, p99 = self._timer.pop_percentiles()
        fsyncs, fsync_ms, fsync_ms_last = self._fsyncs()
        database = state.database
        logged = flushed = 0
        if database is not None:
            # After a SNAP, the newest transactions are on disk in the snapshot, which the log does not count.
            logged, flushed = database.last_logged, max(database.log.last_flushed, database.durable_zxid)
        stats = ServerStats() if state.clients is None else state.clients.stats
        return Sample(
            wall_ms=self._hub.wall_ms(),
            mono_us=self._hub.mono_us(),
            period_ms=max(1, round(period_s * MS_PER_S)),
            role=state.role,
            leader=state.leader,
            epoch=state.epoch,
            zxid=zxid,
            txns=_count_txns(before, zxid),
            commit_ms_p50=p50,
            commit_ms_p99=p99,
            fsyncs=fsyncs,
            fsync_ms=fsync_ms,
            fsync_ms_last=fsync_ms_last,
            unflushed_txns=_count_txns(flushed, logged),
            unapplied_txns=_count_txns(zxid, logged),
            sessions=state.sessions,
            watches=state.watches(),
            znodes=state.znodes,
            data_bytes=state.data_bytes,
            loop_lag_ms=round(lag_s * MS_PER_S, 3),
            pages=self._hub.pages,
            pending_flush_ms=0 if database is None else database.log.pending_ms,
            standstill_ms=stats.standstill_ms,
            unreached=stats.unreached,
            slow=tuple(sorted(stats.slow_links)),
            slow_link_ms=max(stats.slow_links.values(), default=0),
            refusals=self._state.refusals(),
        )

    def _fsyncs(self) -> tuple[int, float | None, float | None]:
        """Return the number of flushes since the last sample, and their mean and last duration in milliseconds."""
        before, now = self._flushes, self._flush_summary()
        self._flushes = now
        count = now.count - before.count
        if count <= 0 or self._state.database is None:
            return 0, None, None
        last = self._state.database.log.flushes.last
        return count, round(max(0.0, now.sum - before.sum) / count, 3), round(last, 3)


class CommitTimer:
    """Measures proposal-to-commit latency on a leader. Subscribe ``read`` to the peer's events."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._proposed: deque[tuple[int, int, float]] = deque(maxlen=BATCHES_MAX)
        self._latencies: deque[tuple[float, int]] = deque(maxlen=LATENCIES_MAX)

    def read(self, event: Event) -> None:
        """Record a ``Proposed`` or ``Committed`` event."""
        if isinstance(event, Proposed):
            self._proposed.append((event.first_zxid, event.last_zxid, self._clock()))
        elif isinstance(event, Committed) and self._proposed:
            self._commit(event.zxid)

    def _commit(self, zxid: int) -> None:
        now = self._clock()
        proposed = self._proposed
        while proposed and proposed[0][0] <= zxid:
            first, last, at = proposed.popleft()
            self._latencies.append(((now - at) * MS_PER_S, min(last, zxid) - first + 1))
            if last > zxid:
                proposed.appendleft((zxid + 1, last, at))
                return

    def pop_percentiles(self) -> tuple[float | None, float | None]:
        """Return and reset the median and 99th percentile of the commit latency, in milliseconds."""
        latencies = sorted(self._latencies)
        self._latencies.clear()
        return percentile(latencies, 0.5), percentile(latencies, 0.99)


def percentile(latencies: list[tuple[float, int]], share: float) -> float | None:
    """Return the ``share`` quantile of sorted (latency, transaction count) pairs, or ``None`` if there are none."""
    total = sum(count for _, count in latencies)
    left = math.ceil(total * share)
    for latency, count in latencies:
        left -= count
        if left <= 0:
            return round(latency, 3)
    return None


def _count_txns(before: int, after: int) -> int:
    """Count the transactions between two zxids. If the epoch changed, count only those of the new epoch."""
    if after <= before:
        return 0
    return after - before if zxid_epoch(after) == zxid_epoch(before) else zxid_counter(after)


PROBE_INTERVAL_S: Final = 2.0


class MemberProbe:
    """Probes members without an admin port while a page is open; ``emit`` gets an event for each change."""

    def __init__(self, hub: Hub, state: ObservedPeer, emit: Callable[[Event], object]) -> None:
        self._hub = hub
        self._state = state
        self._emit = emit
        self._seen: dict[int, MemberSeen] = {}

    async def run(self) -> None:
        """Probe until cancelled."""
        while True:
            await sleep_aligned(PROBE_INTERVAL_S)
            await self.probe()

    async def probe(self) -> None:
        """Probe all such members once, if a page is open."""
        async with trio.open_nursery() as nursery:
            if not self._hub.pages:
                self._seen.clear()
                return
            members = self._state.member_infos()
            own = next((member.client for member in members if member.id == self._state.peer), None)
            for member in members:
                if member.admin is None and member.id != self._state.peer and member.client is not None:
                    client = Address.parse(member.client)
                    # Members behind proxies may share one loopback address; from here it reaches this peer.
                    if client.host in WILDCARD_HOSTS or member.client != own:
                        nursery.start_soon(self._probe_member, member, client, name="member probe")
                elif member.admin is None and (guessed := self._guess_client(member, members)):
                    nursery.start_soon(self._probe_member, member, guessed, name="member probe")

    def _guess_client(self, member: MemberInfo, members: list[MemberInfo]) -> Address | None:
        """Return a likely client address for a member whose server line has none: its host with this peer's port.

        A member that shares its machine with another one gets no guess, because that one could answer in its place.
        """
        me, quorum = self._state.config.me, Address.parse(member.quorum)
        if me is None or member.id == me.id or quorum.scheme != "tcp":
            return None
        other_hosts = {Address.parse(each.quorum).host for each in members if each.id != member.id}
        if quorum.host in {me.quorum.host, *other_hosts} or quorum.host in WILDCARD_HOSTS or is_loopback(quorum.host):
            return None
        ports = (each.port for each in self._state.config.client_addresses if each.scheme == "tcp")
        return next((Address("tcp", quorum.host, port) for port in ports), None)

    async def _probe_member(self, member: MemberInfo, client: Address) -> None:
        if client.scheme != "tcp":
            return
        host = Address.parse(member.quorum).host if client.host in WILDCARD_HOSTS else client.host
        seen = self._read(
            member.id, await four_letter_word(host, client.port, "srvr", timeout_s=PROBE_INTERVAL_S) or ""
        )
        if member.client is None and not seen.role and member.id not in self._seen:
            return  # The guessed port may be wrong, so silence does not show that the member is down.
        if self._seen.get(member.id) != seen:
            self._seen[member.id] = seen
            self._emit(seen)

    def _read(self, member: int, srvr: str) -> MemberSeen:
        said = read_srvr(srvr)
        leads = member if said.role == "leader" else NO_PEER
        same_epoch = said.role and self._state.serving and zxid_epoch(said.zxid) == self._state.epoch
        leader = self._state.leader if same_epoch and leads == NO_PEER else leads
        return MemberSeen(member=member, runs=said.program, role=said.role, leader=leader, zxid=said.zxid)
