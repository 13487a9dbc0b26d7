"""Renders metrics in the Prometheus text format, with the names of ZooKeeper's PrometheusMetricsProvider."""

import re
import time
from collections.abc import Mapping
from typing import Final

from trioquorum.admin.http import Answer
from trioquorum.metrics import Summary
from trioquorum.portable import resident_bytes

QUANTILE: Final = re.compile(r"p\d+_.+")
QUANTILES: Final = {"p50": "0.5", "p90": "0.9", "p99": "0.99"}
"""The quantiles that ZooKeeper's provider exports."""

METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

COUNTERS: Final = re.compile(
    r"op_count_\w+|\w+_(count|exceed_count|expired|rejected|dropped|refused|requests_rejected|ops|waits|request_queued|commit_queued)|stale_requests|packets_(received|sent)|unsuccessful_handshake"
)
"""Matches the names of counters: metrics that only increase until a restart or reset."""

OWN_COUNTERS: Final = re.compile(r"process_\w+_total|trioquorum_(page_frames_dropped|feed_events|admin_failures)")

GAUGES: Final = frozenset(
    (*("znode_count", "watch_count", "ephemerals_count"), "open_file_descriptor_count", "max_file_descriptor_count")
)
"""Gauges: current values, not counts of events."""

HELP: Final[Mapping[str, str]] = {
    "ack_latency": "Time from a proposal to the acknowledgement of a peer, in milliseconds",
    "avg_latency": "Mean time from a request to its response, in milliseconds",
    "approximate_data_size": "Bytes of all paths and data",
    "ephemerals_count": "Ephemeral znodes",
    "followers": "Followers of this leader",
    "fsynctime": "Time of a flush of the log, in milliseconds",
    "global_sessions": "Global sessions",
    "last_zxid": "The last applied zxid",
    "leader_uptime": "Time since this peer became leader, in milliseconds",
    "learners": "Followers and observers of this leader",
    "max_latency": "Longest time from a request to its response, in milliseconds",
    "num_alive_connections": "Connections of clients",
    "outstanding_requests": "Requests in flight",
    "packets_received": "Requests of clients",
    "packets_sent": "Responses and watch events",
    "quorum_ack_latency": "Time from a proposal to the acknowledgement of a quorum, in milliseconds",
    "quorum_size": "Peers that vote",
    "write_commitproc_time_ms": "Time from a write to its commit, in milliseconds",
    "readlatency": "Time of a read, in milliseconds",
    "synced_followers": "Followers in sync with this leader",
    "updatelatency": "Time of a write, in milliseconds",
    "uptime": "Time since the start, in milliseconds",
    "watch_count": "Watches of clients",
    "znode_count": "Znodes",
}


def prometheus(numbers: Mapping[str, object], own: Mapping[str, float]) -> Answer:
    """Render ZooKeeper's metrics ``numbers`` and trioquorum's metrics ``own`` as a Prometheus response.

    Summaries get Prometheus's ``_count`` and ``_sum``; their mean, minimum and maximum are gauges. Per-peer summaries
    come last, with the peer id in the label ``key``, as in ZooKeeper's provider.
    """
    lines: list[str] = []
    summaries: list[str] = []
    by_peer: list[str] = []
    for name, value in numbers.items():
        if isinstance(value, Summary):
            summaries += _summary(name, value, numbers)
        elif isinstance(value, dict):
            by_peer += _header_lines(name, "summary") if value else []
            for peer, each in value.items():
                label = f'{{key="{peer}"}}'
                by_peer += [f"{name}_count{label} {each.count}", f"{name}_sum{label} {int(each.sum)}"]
        elif isinstance(value, int | float) and not QUANTILE.fullmatch(name):
            rises = name not in GAUGES and COUNTERS.fullmatch(name) is not None
            lines += [*_header_lines(name, "counter" if rises else "gauge"), f"{name} {value}"]
    lines += summaries + by_peer
    before = ""
    for name, value in own.items():
        kind = "counter" if OWN_COUNTERS.fullmatch(name) else "gauge"
        bare = name.partition("{")[0]
        lines += [f"{name} {value}"] if bare == before else [f"# TYPE {bare} {kind}", f"{name} {value}"]
        before = bare
    headers = (("Cache-Control", "no-store"),)
    return Answer(body="\n".join(lines).encode() + b"\n", type=METRICS_TYPE, headers=headers)


def _summary(name: str, summary: Summary, numbers: Mapping[str, object]) -> list[str]:
    lines = _header_lines(name, "summary")
    for label, share in QUANTILES.items():
        if f"{label}_{name}" in numbers:
            lines.append(f'{name}{{quantile="{share}"}} {numbers[f"{label}_{name}"]}')
    lines += [f"{name}_count {summary.count}", f"{name}_sum {int(summary.sum)}"]
    for part, value in (("avg", summary.average), ("min", int(summary.min)), ("max", int(summary.max))):
        lines += [f"# TYPE {name}_{part} gauge", f"{name}_{part} {value}"]
    return lines


def _header_lines(name: str, kind: str) -> list[str]:
    said = [f"# HELP {name} {HELP[name]}"] if name in HELP else []
    return [*said, f"# TYPE {name} {kind}"]


def of_this_process() -> dict[str, float]:
    """Return the standard process metrics of Prometheus client libraries."""
    metrics = {"process_cpu_seconds_total": round(time.process_time(), 2)}
    if (resident := resident_bytes()) is not None:
        metrics["process_resident_memory_bytes"] = resident
    return metrics
