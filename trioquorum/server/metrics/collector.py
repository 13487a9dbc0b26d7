"""Summaries, and the metrics that a peer derives from its log events (ZooKeeper's ``ServerMetrics``)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from trioquorum.events import (
    DamageFound,
    DamageRepaired,
    DatabaseLoaded,
    DigestMismatch,
    Elected,
    Established,
    Event,
    LearnerSyncing,
    PeerStopped,
    SessionExpired,
    SlowFlush,
    SnapshotTaken,
    StateChanged,
    SyncProgress,
)
from trioquorum.server.metrics.backups import is_backup
from trioquorum.server.metrics.catalog import COUNTER, EVENT_METRICS, QUANTILE, SUMMARY, find_metric
from trioquorum.server.metrics.refusals import ActiveRefusals

AVERAGE_DIGITS: Final = 4


class Metrics:
    """The metrics that are derived from events, since startup or the last ``reset``.

    Subscribe ``read`` to the peer's events. ``clock`` returns seconds and is used to measure durations.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.started = clock()
        self.refusals = ActiveRefusals(clock)
        self.leader_since: float | None = None
        """When this peer became the leader; ``None`` if it is not the leader."""
        self.sync_received_bytes = 0
        """The progress of a long synchronization with the leader; 0 if there is none."""
        self._electing_since: float | None = None
        self._syncing_since: float | None = None
        self._flush_since: float | None = None
        self.reset()

    def reset(self) -> None:
        """Reset all counts (``srst``)."""
        self._counters = {name: 0 for name, metric in EVENT_METRICS.items() if metric.type == COUNTER}
        self._summaries = {name: Summary() for name, metric in EVENT_METRICS.items() if metric.type == SUMMARY}

    def read(self, event: Event) -> None:
        """Update the metrics from one event."""
        self.refusals.read(event)
        take = _READERS.get(type(event))
        if take is not None:
            take(self, event)

    def values(self) -> dict[str, object]:
        """Every counter and summary by name."""
        return {**self._counters, **self._summaries}

    def ms_since(self, moment: float) -> int:
        """Return the milliseconds elapsed since ``moment``, a reading of the clock."""
        return int((self._clock() - moment) * 1000)

    def stalled_flush_ms(self) -> int:
        """Return the duration so far of a slow flush that is still in progress; 0 if there is none."""
        return 0 if self._flush_since is None else self.ms_since(self._flush_since)

    def _slow_flush(self, event: SlowFlush) -> None:
        self._flush_since = None if event.done else self._clock() - event.duration_ms / 1000

    def _stopped(self, event: PeerStopped) -> None:
        del event
        self._flush_since = None

    def _state_changed(self, event: StateChanged) -> None:
        now = self._clock()
        self.leader_since, self.sync_received_bytes = None, 0
        if event.new == "looking":
            self._counters["looking_count"] += 1
            self._electing_since = now if self._electing_since is None else self._electing_since
        self._syncing_since = now if event.new in ("following", "observing") else None

    def _elected(self, event: Elected) -> None:
        self._summaries["election_time"].add(event.duration_ms)

    def _established(self, event: Established) -> None:
        now = self._clock()
        if event.role == "leader":
            self.leader_since = now
        elif self._syncing_since is not None:
            self._summaries[f"{event.role}_sync_time"].add((now - self._syncing_since) * 1000)
        if self._electing_since is not None:
            unavailable_ms = (now - self._electing_since) * 1000
            self._summaries["unavailable_time"].add(unavailable_ms)
            if event.role == "leader":
                self._summaries["leader_unavailable_time"].add(unavailable_ms)
        self._electing_since = self._syncing_since = None
        self.sync_received_bytes = 0

    def _sync_progress(self, event: SyncProgress) -> None:
        self.sync_received_bytes = event.received_bytes

    def _learner_syncing(self, event: LearnerSyncing) -> None:
        if event.mode in ("DIFF", "SNAP") and not is_backup(event.learner):
            self._counters[f"{event.mode.lower()}_count"] += 1

    def _session_expired(self, event: SessionExpired) -> None:
        del event
        self._counters["stale_sessions_expired"] += 1

    def _digest_mismatch(self, event: DigestMismatch) -> None:
        del event
        self._counters["digest_mismatches_count"] += 1

    def _damage_found(self, event: DamageFound) -> None:
        del event
        self._counters["damage_found_count"] += 1

    def _damage_repaired(self, event: DamageRepaired) -> None:
        del event
        self._counters["damage_repaired_count"] += 1

    def _snapshot_taken(self, event: SnapshotTaken) -> None:
        self._summaries["snapshottime"].add(event.duration_ms)

    def _database_loaded(self, event: DatabaseLoaded) -> None:
        self._summaries["dbinittime"].add(event.duration_ms)
        self._summaries["startup_txns_loaded"].add(event.log_txns)
        self._summaries["startup_snap_load_time"].add(event.snapshot_ms)
        self._summaries["startup_txns_load_time"].add(event.duration_ms - event.snapshot_ms)


class Summary(msgspec.Struct, gc=False):
    """Count, sum, minimum and maximum of a series of values. Times are in milliseconds."""

    count: int = 0
    sum: float = 0.0
    min: float = 0.0
    max: float = 0.0
    last: float = 0.0

    def add(self, value: float) -> None:
        """Record one value."""
        if value < self.min or not self.count:
            self.min = value
        if value > self.max:
            self.max = value
        self.count += 1
        self.sum += value
        self.last = value

    def merge(self, other: Summary) -> None:
        """Add all values recorded by ``other``."""
        if other.count:
            self.min = min(self.min, other.min) if self.count else other.min
            self.max = max(self.max, other.max)
            self.count += other.count
            self.sum += other.sum

    @property
    def average(self) -> float:
        """The mean, rounded to as many digits as ZooKeeper prints."""
        return round(self.sum / self.count, AVERAGE_DIGITS) if self.count else 0.0

    def named(self, name: str) -> dict[str, object]:
        """Return the summary's fields under ZooKeeper's metric names; all but the average are truncated to integers."""
        return {
            f"avg_{name}": self.average,
            f"min_{name}": int(self.min),
            f"max_{name}": int(self.max),
            f"cnt_{name}": self.count,
            f"sum_{name}": int(self.sum),
        }


def flatten(numbers: Mapping[str, Any]) -> dict[str, object]:
    """Return the values of ``mntr`` and ``/commands/monitor``, with ZooKeeper's names and types.

    Each summary is expanded into its fields; a nested dict holds one summary per peer. Quantiles are truncated to
    integers. No value may differ in type from ZooKeeper's, because InfluxDB drops a whole point at a type conflict.
    """
    found: dict[str, object] = {}
    for name, value in numbers.items():
        kind = find_metric(name).type
        if kind == QUANTILE:
            found[name] = int(value)
        elif kind != SUMMARY:
            found[name] = value
        elif isinstance(value, dict):
            for peer, summary in value.items():
                found |= summary.named(f"{peer}_{name}")
        else:
            found |= value.named(name)
    return found


_READERS: Final[dict[type[Event], Callable[[Metrics, Any], None]]] = {
    StateChanged: Metrics._state_changed,
    SlowFlush: Metrics._slow_flush,
    PeerStopped: Metrics._stopped,
    SyncProgress: Metrics._sync_progress,
    Elected: Metrics._elected,
    Established: Metrics._established,
    LearnerSyncing: Metrics._learner_syncing,
    SessionExpired: Metrics._session_expired,
    DigestMismatch: Metrics._digest_mismatch,
    DamageFound: Metrics._damage_found,
    DamageRepaired: Metrics._damage_repaired,
    SnapshotTaken: Metrics._snapshot_taken,
    DatabaseLoaded: Metrics._database_loaded,
}
