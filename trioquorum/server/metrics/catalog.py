"""The name, type and description of every metric, for ``mntr``, ``/metrics`` and the manual's reference page.

To add a metric or a log event:

1. Declare a metric here, where the comments say where to report its value. Declare a log event in
   ``events.py``; its docstring becomes its description in the manual.
2. If an event updates the metric, handle the event in ``metrics/collector.py``, and add a case to
   ``tests/server/admin/test_metric_catalog.py``.
3. Run ``ops/generate --record-additions`` to update the reference pages and the recorded interface. Then run
   ``ops/check --fast``, which reports the tables that still lack an entry.
"""

from typing import Final, NamedTuple

GAUGE: Final = "gauge"
COUNTER: Final = "counter"
SUMMARY: Final = "summary"
QUANTILE: Final = "quantile"
TEXT: Final = "text"


class Metric(NamedTuple):
    """The declaration of a metric. Prometheus has no text metrics, and exports a quantile as part of its summary."""

    type: str
    description: str


QUANTILES: Final = {"p50": 0.5, "p90": 0.9, "p95": 0.95, "p99": 0.99, "p999": 0.999}

EVENT_METRICS: Final = {
    # The event handlers in ``collector.py`` update these values.
    "looking_count": Metric(COUNTER, "Times that this peer began to look for a leader"),
    "diff_count": Metric(COUNTER, "Learners synchronized by DIFF"),
    "snap_count": Metric(COUNTER, "Learners synchronized by SNAP"),
    "stale_sessions_expired": Metric(COUNTER, "Expired sessions"),
    "digest_mismatches_count": Metric(
        COUNTER, "Differences from the leader's tree digest; above 0, peers have diverged"
    ),
    "damage_found_count": Metric(COUNTER, "Damaged snapshots or logs that were found; check the disk"),
    "damage_repaired_count": Metric(COUNTER, "Repairs of damaged snapshots or logs"),
    "election_time": Metric(SUMMARY, "Duration of an election, in milliseconds"),
    "unavailable_time": Metric(SUMMARY, "Time from losing a role to serving again, in milliseconds"),
    "leader_unavailable_time": Metric(SUMMARY, "Time from losing a role to serving as leader, in milliseconds"),
    "follower_sync_time": Metric(SUMMARY, "Time to synchronize with the leader as a follower, in milliseconds"),
    "observer_sync_time": Metric(SUMMARY, "Time to synchronize as an observer, in milliseconds"),
    "snapshottime": Metric(SUMMARY, "Time to write a snapshot, in milliseconds"),
    "dbinittime": Metric(SUMMARY, "Time to load the data, in milliseconds"),
    "startup_txns_loaded": Metric(SUMMARY, "Transactions replayed from the log"),
    "startup_snap_load_time": Metric(SUMMARY, "Time to load the snapshot, in milliseconds"),
    "startup_txns_load_time": Metric(SUMMARY, "Time to replay the log, in milliseconds"),
}

CATALOG: Final = EVENT_METRICS | {
    # ``client_port/metric_values.py`` reports these values; those of one role come from ``Service.monitor``.
    "ack_latency": Metric(
        SUMMARY,
        "Milliseconds from a proposal to the ACK of the follower in the label `key`, which identifies a slow follower."
        " Measured up to ten times a second; `/metrics` has only `_count` and `_sum`",
    ),
    "approximate_data_size": Metric(GAUGE, "Bytes of all paths and data"),
    "audit_records_dropped": Metric(
        COUNTER, "Audit records lost because the log's reader stalled with 4 MiB of them queued"
    ),
    "auth_failed_count": Metric(COUNTER, "Failed TLS handshakes of clients"),
    "avg_latency": Metric(GAUGE, "Mean time from a request to its response, in milliseconds"),
    "bytes_received_count": Metric(COUNTER, "Bytes received from clients"),
    "commit_count": Metric(COUNTER, "Transactions that this peer committed as leader"),
    "connection_drop_count": Metric(COUNTER, "Client connections that were lost"),
    "connection_drop_probability": Metric(GAUGE, "Probability that the connection throttle rejects a client"),
    "connection_rejected": Metric(COUNTER, "Connections rejected by a limit, by the throttle or for lack of memory"),
    "connection_request_count": Metric(COUNTER, "Requests to open or resume a session"),
    "connection_revalidate_count": Metric(COUNTER, "Requests to resume a session"),
    "connection_token_deficit": Metric(GAUGE, "Tokens missing from the connection throttle's bucket"),
    "disk_free_bytes": Metric(GAUGE, "Free disk space"),
    "disk_nearly_full": Metric(GAUGE, "1 while the free space is below the reserve"),
    "ephemerals_count": Metric(GAUGE, "Ephemeral znodes"),
    "frames_refused": Metric(COUNTER, "Requests refused because their length was too large or invalid"),
    "fsynctime": Metric(SUMMARY, "Time of a flush of the log, in milliseconds"),
    "global_sessions": Metric(GAUGE, "Global sessions"),
    "large_requests_rejected": Metric(COUNTER, "Requests rejected at `large_requests_bytes_max`"),
    "last_proposal_size": Metric(GAUGE, "Bytes of the last proposal; -1 before the first"),
    "last_zxid": Metric(GAUGE, "The last applied zxid"),
    "leader_change_connections_closed": Metric(COUNTER, "Client connections that `keep_connections` could not keep"),
    "leader_change_connections_kept": Metric(COUNTER, "Client connections that survived a leader change"),
    "leader_uptime": Metric(GAUGE, "Time since this peer became leader, in milliseconds"),
    "learner_commit_received_count": Metric(COUNTER, "Commits received from the leader"),
    "learner_proposal_received_count": Metric(COUNTER, "Proposals received from the leader"),
    "learners": Metric(GAUGE, "Followers and observers of this leader"),
    "local_sessions": Metric(GAUGE, "Sessions that only this peer knows"),
    "log_lines_dropped": Metric(
        COUNTER, "Lines lost because the log's reader stalled with 1 MiB queued; `output_dropped` follows in the log"
    ),
    "max_file_descriptor_count": Metric(GAUGE, "Limit of open files"),
    "max_latency": Metric(GAUGE, "Longest time from a request to its response, in milliseconds"),
    "max_proposal_size": Metric(GAUGE, "Bytes of the largest proposal"),
    "memory_limit_bytes": Metric(GAUGE, "The limit that applies to `memory_used_bytes`; 0 if there is none"),
    "memory_nearly_full": Metric(GAUGE, "1 near the memory limit, where a leader refuses writes that grow the tree"),
    "memory_used_bytes": Metric(GAUGE, "Memory in use"),
    "min_latency": Metric(GAUGE, "Shortest time from a request to its response, in milliseconds"),
    "min_proposal_size": Metric(GAUGE, "Bytes of the smallest proposal"),
    "num_alive_connections": Metric(GAUGE, "Connections of clients"),
    "observer_master_id": Metric(GAUGE, "The peer that this observer replicates from"),
    "op_count_*": Metric(
        COUNTER, "Requests of this peer's own clients by operation, such as `op_count_get_data`, and `op_count_total`"
    ),
    "open_file_descriptor_count": Metric(GAUGE, "Open files and sockets"),
    "outstanding_requests": Metric(GAUGE, "Requests in flight"),
    "packets_received": Metric(COUNTER, "Requests of clients"),
    "packets_sent": Metric(COUNTER, "Responses and watch events"),
    "peer_state": Metric(TEXT, "The peer's state and protocol phase"),
    "pending_flush_ms": Metric(
        GAUGE, "Duration of the current flush; it rises while a disk hangs, before `fsynctime` can show it"
    ),
    "pending_syncs": Metric(GAUGE, "`sync` requests that the leader has not answered yet"),
    "proposal_count": Metric(COUNTER, "Transactions that this peer proposed as leader"),
    "quorum_ack_latency": Metric(SUMMARY, "Time from a proposal to the acknowledgement of a quorum, in milliseconds"),
    "quorum_size": Metric(GAUGE, "Peers that vote"),
    "readlatency": Metric(SUMMARY, "Time of a read, in milliseconds"),
    "request_commit_queued": Metric(COUNTER, "Commits, as leader or learner"),
    "request_throttle_wait_count": Metric(COUNTER, "Requests that waited in the request throttle"),
    "restore_error_count": Metric(COUNTER, "Failed calls of `/commands/restore`"),
    "restore_rate_limited_count": Metric(COUNTER, "Rate-limited calls of `/commands/restore`"),
    "revalidate_count": Metric(COUNTER, "Sessions that this leader validated for learners"),
    "server_state": Metric(TEXT, "The role, such as `leader` or `standalone`"),
    "sessionless_connections_expired": Metric(COUNTER, "Connections closed because they opened no session in time"),
    "slow_link_ms": Metric(
        GAUGE,
        "Longest round trip to a voter whose last two responses took half a tick or more (half a second at most); 0 if"
        " there is none",
    ),
    "snapshot_error_count": Metric(COUNTER, "Failed calls of `/commands/snapshot`"),
    "snapshot_rate_limited_count": Metric(COUNTER, "Rate-limited calls of `/commands/snapshot`"),
    "stale_requests": Metric(COUNTER, "Throttled requests that were stale when they left the queue"),
    "stale_requests_dropped": Metric(COUNTER, "Throttled requests dropped as stale"),
    "standstill_ms": Metric(GAUGE, "Length of the process's recurring stalls (pauses, swapping); 0 if there are none"),
    "sync_processor_batch_size": Metric(SUMMARY, "Transactions per flush"),
    "sync_processor_queue_flush_time_ms": Metric(SUMMARY, "The same as `fsynctime`"),
    "sync_processor_request_queued": Metric(COUNTER, "Transactions appended to the log"),
    "sync_received_bytes": Metric(GAUGE, "Bytes received so far in a long synchronization; only in `mntr`"),
    "synced_followers": Metric(GAUGE, "Followers in sync with this leader"),
    "synced_non_voting_followers": Metric(GAUGE, "Followers without a vote that are in sync with this leader"),
    "synced_observers": Metric(GAUGE, "Observers in sync with this peer"),
    "throttled_ops": Metric(COUNTER, "Requests rejected with THROTTLEDOP"),
    "ttl_node_created_count": Metric(COUNTER, "TTL znodes created"),
    "ttl_node_deleted_count": Metric(COUNTER, "TTL znodes deleted"),
    "unreached_voters": Metric(
        GAUGE, "Voters that did not answer this peer's last probe and have not reconnected since; `status` names them"
    ),
    "unsuccessful_handshake": Metric(COUNTER, "The same as `auth_failed_count`"),
    "updatelatency": Metric(SUMMARY, "Time of a write, in milliseconds"),
    "uptime": Metric(GAUGE, "Time since the start, in milliseconds"),
    "version": Metric(TEXT, "The server's version and build date"),
    "watch_count": Metric(GAUGE, "Watches of clients"),
    "write_commitproc_time_ms": Metric(SUMMARY, "Time from a write to its commit, in milliseconds"),
    "writes_refused": Metric(COUNTER, "Writes refused for lack of disk space or memory"),
    "znode_count": Metric(GAUGE, "Znodes"),
    **{
        f"{label}_{name}": Metric(QUANTILE, f"A quantile of `{name}`")
        for name in ("readlatency", "updatelatency", "quorum_ack_latency")
        for label in QUANTILES
    },
    # ``admin/server.py`` reports these values, at ``/metrics`` only.
    "process_cpu_seconds_total": Metric(COUNTER, "CPU time of the process"),
    "process_resident_memory_bytes": Metric(GAUGE, "Resident memory of the process"),
    "trioquorum_admin_failures": Metric(COUNTER, "Unexpected errors on the admin port"),
    "trioquorum_certificate_expires_seconds": Metric(
        GAUGE, "Expiry of each certificate in use, with the label `shown_to`"
    ),
    "trioquorum_certificate_lifetime_seconds": Metric(
        GAUGE, "Length of the validity period of each certificate in use, with the label `shown_to`"
    ),
    "trioquorum_certificate_problems": Metric(GAUGE, "Reasons why the next TLS handshake would fail"),
    "trioquorum_certificate_reload_errors": Metric(GAUGE, "Reasons why changed TLS files cannot be loaded"),
    "trioquorum_epoch": Metric(GAUGE, "The current epoch"),
    "trioquorum_feed_events": Metric(COUNTER, "Events published to the web page"),
    "trioquorum_interrupted_writes": Metric(
        COUNTER,
        "Writes of broken connections that trioquorum's clients asked about. The label `outcome` is `recovered`"
        " (executed before), `resent` (never executed, so the client may send it again) or `unknown`",
    ),
    "trioquorum_leader": Metric(GAUGE, "The leader's id"),
    "trioquorum_page_frames_dropped": Metric(COUNTER, "Messages dropped because a web page read too slowly"),
    "trioquorum_pages": Metric(GAUGE, "Connected web pages"),
    "trioquorum_refusing": Metric(
        GAUGE, "1 for each active refusal, with the labels `action`, `cause`, `reason` and `remedy`"
    ),
    "trioquorum_role": Metric(GAUGE, "1, with the peer's role in the label `role`"),
    "trioquorum_serving": Metric(GAUGE, "1 while the peer serves clients"),
    "trioquorum_slow_link_ms": Metric(GAUGE, "Round-trip time of each slow link, with the label `peer`"),
    "trioquorum_trust_expires_seconds": Metric(
        GAUGE, "Expiry of each CA and revocation list in use, with the labels `file`, `kind` and `subject`"
    ),
    "trioquorum_trust_lifetime_seconds": Metric(
        GAUGE, "Length of the validity period of each CA and revocation list in use"
    ),
    "trioquorum_voter_unreached": Metric(GAUGE, "1 for each unreached voter, with the label `peer`"),
    "trioquorum_zxid_counter": Metric(GAUGE, "The lower 32 bits of the last zxid"),
}


def find_metric(name: str) -> Metric:
    """Return the declaration of a reported metric. Reporting an undeclared one is a bug, and raises ``KeyError``."""
    return CATALOG["op_count_*" if name.startswith("op_count_") else name]
