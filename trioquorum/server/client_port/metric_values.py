"""Collects the values that ``mntr``, ``/metrics`` and ``/commands/monitor`` report."""

from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Final

from trioquorum.server.client_port.admission import ClientSide
from trioquorum.server.client_port.op_names import OPS_BY_NAME
from trioquorum.server.metrics.catalog import QUANTILES
from trioquorum.server.pipeline.service import Service
from trioquorum.server.pipeline.stats import OPS_MASK, ServerStats, Traffic, total
from trioquorum.server.process.build import BUILD, build_date
from trioquorum.server.process.output import AUDIT, DROPPED_LINES, LOG
from trioquorum.server.storage.database import Database
from trioquorum.system.platforms.processes import open_files_max
from trioquorum.tree.data_tree import DataTree

VERSION: Final = f"3.9.0-trioquorum-{BUILD.replace('+', '-')}, built on {build_date()}"
"""Programs parse this string: letters, digits, dots and dashes, then a date."""

CONNECTIONS_PER_SLICE: Final = 500
"""The number of connections summed between two yield points."""

_OPEN_FILES: Final = "/proc/self/fd"
_PEER_STATES: Final = {
    "leader": "leading - broadcast",
    "follower": "following - broadcast",
    "observer": "observing - broadcast",
    "read-only": "looking - election",
}


def metrics(
    shared: ClientSide, service: Service | None, db: Database | None
) -> Generator[str, None, dict[str, object]]:
    """Collect the metrics under ZooKeeper's names, with yield points. ``flatten`` expands the summaries.

    Many metrics, such as free disk space and the election count, also apply to a peer that is not serving. Such a peer
    has no ``service``, and no ``db`` until its data is loaded.
    """
    traffic = yield from all_traffic(shared)
    found: dict[str, object] = {"version": VERSION}
    if service is not None:
        found |= _states(service) | _gauges(shared, service)
    found |= _process(shared, traffic) | _counters(shared) | _summaries(shared, traffic)
    if db is not None:
        found |= _disk(db)
    return found | operations(shared.stats) | quantiles(shared.stats, traffic)


def not_serving_metrics(shared: ClientSide) -> dict[str, object]:
    """Return the metrics that explain why a peer is not serving yet: a hung flush, or a long synchronization."""
    values = {
        "pending_flush_ms": shared.metrics.stalled_flush_ms(),
        "sync_received_bytes": shared.metrics.sync_received_bytes,
    }
    return {name: value for name, value in values.items() if value}


def _states(service: Service) -> dict[str, object]:
    states: dict[str, object] = {"server_state": service.mode}
    return states | ({"peer_state": _PEER_STATES[service.mode]} if service.mode in _PEER_STATES else {})


def _gauges(shared: ClientSide, service: Service) -> dict[str, object]:
    tree, leader_since = service.tree, shared.metrics.leader_since
    values: dict[str, object] = {
        "outstanding_requests": service.in_flight.requests,
        "znode_count": node_count(tree),
        "watch_count": tree.watches.count,
        "ephemerals_count": sum(map(len, tree.ephemerals.values())),
        "approximate_data_size": tree.data_bytes,
        "ttl_node_created_count": tree.ttls_created,
        "ttl_node_deleted_count": tree.ttls_deleted,
        "global_sessions": len(tree.sessions),
        "local_sessions": 0 if service.local is None else len(service.local),
        "last_zxid": tree.last_zxid,  # decimal: exporters reject non-numeric values
    }
    if service.mode in ("leader", "follower", "observer"):
        values["quorum_size"] = len(shared.membership().voters)
    if leader_since is not None:
        values["leader_uptime"] = shared.metrics.ms_since(leader_since)
    return values | service.monitor()


def _process(shared: ClientSide, traffic: Traffic) -> dict[str, object]:
    latency = traffic.latency
    values: dict[str, object] = {
        "avg_latency": latency.average,
        "max_latency": int(latency.max),
        "min_latency": int(latency.min),
        "packets_received": traffic.received,
        "packets_sent": traffic.sent,
        "num_alive_connections": len(shared.clients()),
        "uptime": shared.metrics.ms_since(shared.metrics.started),
        "slow_link_ms": max(shared.stats.slow_links.values(), default=0),
        "connection_drop_probability": shared.admission.throttle.refusal_probability,
        "disk_free_bytes": shared.disk_space.free_bytes,
        "disk_nearly_full": int(shared.disk_space.nearly_full),
        "memory_used_bytes": shared.stats.memory_used_bytes,
        "memory_limit_bytes": shared.stats.memory_limit_bytes,
        "memory_nearly_full": int(shared.stats.memory_nearly_full),
        "log_lines_dropped": DROPPED_LINES[LOG],
        "audit_records_dropped": DROPPED_LINES[AUDIT],
        "standstill_ms": shared.stats.standstill_ms,
        "unreached_voters": len(shared.stats.unreached),
    }
    return values | _files()


def _files() -> dict[str, object]:
    limits: dict[str, object] = {"max_file_descriptor_count": open_files_max() or -1}
    try:
        # Newer kernels report the count as the directory's size. A listing includes its own descriptor.
        files = Path(_OPEN_FILES).stat().st_size or len(tuple(Path(_OPEN_FILES).iterdir())) - 1
    except OSError:
        return limits
    return {"open_file_descriptor_count": files} | limits


def _counters(shared: ClientSide) -> dict[str, object]:
    stats = shared.stats
    return {
        "connection_request_count": stats.session_requests,
        "leader_change_connections_kept": stats.connections_kept,
        "leader_change_connections_closed": stats.connections_not_kept,
        "connection_revalidate_count": stats.session_renewals,
        "revalidate_count": stats.revalidations,
        "connection_rejected": stats.connections_refused,
        "connection_drop_count": stats.connections_dropped,
        "sessionless_connections_expired": stats.sessionless_dropped,
        "bytes_received_count": stats.bytes_received,
        "large_requests_rejected": stats.large_requests_rejected,
        "stale_requests": stats.stale_requests,
        "stale_requests_dropped": stats.stale_requests_dropped,
        "throttled_ops": stats.throttled_ops,
        "request_throttle_wait_count": stats.throttle_waits,
        "frames_refused": stats.frames_refused,
        "auth_failed_count": stats.handshakes_failed,
        "unsuccessful_handshake": stats.handshakes_failed,
        "writes_refused": stats.writes_refused,
        "connection_token_deficit": shared.admission.throttle.deficit,
        "proposal_count": stats.proposals,
        "commit_count": stats.commits,
        "snapshot_rate_limited_count": stats.snapshots_rate_limited,
        "snapshot_error_count": stats.snapshot_errors,
        "restore_rate_limited_count": stats.restores_rate_limited,
        "restore_error_count": stats.restore_errors,
        "learner_proposal_received_count": stats.learner_proposals,
        "learner_commit_received_count": stats.learner_commits,
        "request_commit_queued": stats.commits + stats.learner_commits,
    }


def _summaries(shared: ClientSide, traffic: Traffic) -> dict[str, object]:
    return shared.metrics.values() | {
        "readlatency": traffic.read_latency,
        "updatelatency": traffic.updates,
        "write_commitproc_time_ms": traffic.updates,  # a write waits only for its commit
        "quorum_ack_latency": shared.stats.quorum_acks,
        "ack_latency": dict(sorted(shared.stats.acks.by_peer.items())),
    }


def _disk(db: Database) -> dict[str, object]:
    log = db.log
    return {
        "sync_processor_request_queued": log.appended,
        "pending_flush_ms": log.pending_ms,
        "fsynctime": log.flushes,
        "sync_processor_queue_flush_time_ms": log.flushes,
        "sync_processor_batch_size": log.batches,
    }


def operations(stats: ServerStats) -> dict[str, object]:
    """Return the ``op_count_*`` metrics: requests of this peer's clients, including those forwarded to the leader."""
    counts = {name: sum(stats.ops[op & OPS_MASK] for op in ops) for name, ops in OPS_BY_NAME.items()}
    counts["create_session"] = stats.session_requests - stats.session_renewals
    counts["total"] = sum(counts.values())
    return {f"op_count_{name}": count for name, count in counts.items()}


def quantiles(stats: ServerStats, traffic: Traffic) -> dict[str, object]:
    """Return quantiles of recent read, write and quorum latencies. Reads answered immediately count as 0 ms."""
    waited = traffic.reads.count
    at_once = traffic.at_once / (traffic.at_once + waited) if waited else 1.0
    return (
        _quantile_metrics("readlatency", stats.recent_reads, at_once)
        | _quantile_metrics("updatelatency", stats.recent_updates)
        | _quantile_metrics("quorum_ack_latency", stats.recent_quorum_acks)
    )


def _quantile_metrics(name: str, recent: Sequence[float], at_once: float = 0.0) -> dict[str, object]:
    """Return the quantile metrics of ``recent``. ``at_once`` is the fraction of all samples that are 0."""
    found = sorted(recent)
    values: dict[str, object] = {}
    for label, share in QUANTILES.items():
        rest = (share - at_once) / (1 - at_once) if at_once < 1 else -1.0
        values[f"{label}_{name}"] = (
            round(found[min(int(rest * len(found)), len(found) - 1)], 3) if found and rest > 0 else 0
        )
    return values


def all_traffic(shared: ClientSide) -> Generator[str, None, Traffic]:
    """Sum the traffic of open and closed connections, with yield points. One that closes meanwhile is included."""
    found, clients = total([shared.stats.gone]), shared.clients()
    for index, client in enumerate(clients, 1):
        found.add(client.traffic)
        if not index % CONNECTIONS_PER_SLICE:
            yield ""
    return found


def node_count(tree: DataTree) -> int:
    """Return the znode count as ZooKeeper reports it, with the root counted twice."""
    return len(tree.nodes) + 1
