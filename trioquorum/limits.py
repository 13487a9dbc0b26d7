"""All server limits in one place; defaults are ZooKeeper's unless a comment says otherwise."""

from typing import Final

import msgspec

__all__ = ["Limits", "Throttles"]

REQUEST_BYTES_MAX: Final = 512 << 20
"""Upper bound of ``client_frame_bytes_max``, so that every accepted request can be read back from the log."""
REQUEST_BYTES_DEFAULT: Final = 0xFFFFF
"""ZooKeeper's default for ``jute.maxbuffer``; the other defaults assume requests of at most this size."""

TXN_BYTES_MIN: Final = 4 << 20
MULTI_READ_BYTES_MAX: Final = 1 << 30
"""Maximum size of a multiRead response, whatever the configuration."""

MULTI_READ_BYTES_MIN: Final = 8 << 20

SLICE_READ_NODES: Final = 2000
SLICE_WRITE_NODES: Final = 500
"""Default slice sizes; a slice takes a few milliseconds."""

RESERVE_BYTES: Final = 256 << 20

RESERVE_SHARES: Final = {
    "committed_log_bytes_max": (8, 1),
    "child_cache_bytes_max": (16, 1),
    "client_bytes_inflight_max": (32, 1),  # A write in flight exists in about four copies.
    "log_queue_bytes_max": (16, 1),
    "learner_queue_bytes_max": (4, 8 << 20),  # Learners share the queued frames. Two full frames must fit.
    "observer_master_bytes_max": (16, 2 << 20),
    "client_outbox_bytes_max": (128, 64 << 10),  # The memory monitor bounds the total of all connections.
    "client_outbox_bytes_cut": (16, 64 << 10),
}
"""The memory budget: for each cache and queue, the divisor that gives its share of the reserve, and its minimum."""


def memory_reserve(limit_bytes: int) -> int:
    """Return the part of a memory limit that the tree may not use: 256 MiB, but between an eighth and a quarter."""
    return max(limit_bytes // 8, min(limit_bytes // 4, RESERVE_BYTES))


class Limits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Resource limits of a server. Sizes are in bytes, times in milliseconds."""

    client_frame_bytes_max: int = REQUEST_BYTES_DEFAULT
    """Maximum request size; it must be the same on clients and servers."""

    client_outbox_bytes_max: int = 8 << 20
    """Unread response bytes above which the server stops reading a client's requests."""

    client_outbox_bytes_cut: int = 64 << 20
    """Unread response bytes above which a client is disconnected."""

    client_requests_inflight_max: int = 1000
    """Maximum requests in flight in the ensemble.

    Above this limit, the server stops reading from clients that are still waiting for a response.
    """

    client_bytes_inflight_max: int = 256 << 20
    """Maximum bytes of large requests in flight at this server.

    Above this limit, the server stops reading from clients that are still waiting for a response.
    """

    client_sessionless_ms: int = 10_000
    """Timeout for a new connection to send its connect request, and for a SASL login while watches wait for it."""

    client_stuck_ms: int = 15_000
    """Timeout for a closing connection whose client does not read the remaining responses."""

    connections_per_ip_max: int = 60
    """Maximum client connections from one IP address; 0 means unlimited."""

    connections_max: int = 0
    """Maximum client connections in total; 0 means unlimited."""

    tls_handshakes_max: int = 256
    """Maximum concurrent TLS handshakes of clients; -1 means unlimited."""

    peer_frame_bytes_max: int = 16 << 20
    """Maximum frame size between leader and learners; raised automatically to fit the largest request."""

    election_frame_bytes_max: int = 512 << 10
    """Maximum frame size on an election link."""

    election_inbox_max: int = 100
    """Maximum queued election notifications; the oldest is dropped."""

    election_guests_max: int = 16
    """Maximum election links from servers that are not in the configuration; they get replies so that they find the
    leader.
    """

    multi_read_ops_max: int = 0
    """Maximum number of reads in one multiRead; 0 means unlimited."""

    multi_read_data_bytes_max: int | None = None
    """Maximum bytes of data and child names that one multiRead returns; 0 means unlimited. By default the response may
    be 8 MiB, or a quarter longer than the longest request.
    """

    handshake_links_max: int = 256
    """Maximum inbound peer links that have not identified themselves yet; on the quorum port, all links count."""

    handshake_timeout_ms: int = 5000
    """Timeout for a connecting peer to identify itself."""

    election_port_patience_s: int = 10
    """Seconds for which a starting peer retries binding its election port, which the previous process may still hold; 0
    means unlimited.
    """

    redial_ms_min: int = 50
    """Initial backoff after a failed connection attempt to a peer; it doubles with each failure."""

    redial_ms_max: int = 1000
    """Maximum backoff between connection attempts to a peer."""

    learner_queue_packets_max: int = 100_000
    """Maximum frames queued for one learner; above it, the learner catches up from the log on disk."""

    learner_queue_bytes_max: int = 256 << 20
    """Maximum bytes queued for one learner; above it, the learner catches up from the log on disk."""

    observer_master_bytes_max: int = 32 << 20
    """Bytes of transactions that an observer master retains for lagging observers."""

    snapshot_chunk_bytes: int = 256 << 10
    """Chunk size for sending a snapshot to a learner."""

    slice_read_nodes: int = SLICE_READ_NODES
    """The number of znodes that a long read processes before it pauses to let other clients be served.

    A multiRead pauses after a quarter of this number. Restoring a reconnected client's watches pauses after half.
    """

    slice_write_nodes: int = SLICE_WRITE_NODES
    """The number of znodes that a multi or a session's cleanup processes before other clients get a turn.

    Other clients also get a turn after a hundred times this number of watch events.
    """

    epoch_txns_max: int = 0xFFFFFFFE
    """Maximum transactions per epoch; after that the leader starts a new epoch."""

    committed_log_txns_max: int = 500
    """Number of committed transactions kept in memory for lagging learners."""

    committed_log_bytes_max: int = 64 << 20
    """Maximum total size of the committed transactions kept in memory."""

    child_cache_bytes_max: int = 64 << 20
    """Maximum total size of the cached replies to getChildren."""

    log_batch_bytes_max: int = 8 << 20
    """Maximum bytes written by one log flush."""

    log_queue_bytes_max: int = 64 << 20
    """Maximum bytes queued for the log; above it the peer stops reading from other peers."""

    memory_bytes_max: int | None = None
    """Memory limit of the server. Caches and queues shrink to fit it, and near it, writes that grow the tree are
    refused. By default the limit of the cgroup or an rlimit applies; 0 means unlimited.
    """

    snap_count: int | None = None
    """Transactions between snapshots; by default 100,000 or the number of znodes, whichever is larger."""

    scrub_bytes_per_s: int = 4 << 20
    """Rate at which a running server reads its snapshots and logs to find damage; 0 disables this."""

    snapshots_kept: int = 3
    """Number of snapshots retained when old ones are purged."""

    def within_memory(self, limit_bytes: int) -> "Limits":
        """Return these limits with each cache and queue reduced to its share of a memory limit (0: none)."""
        if not limit_bytes:
            return self
        reserve = memory_reserve(limit_bytes)
        sizes = {name: max(reserve // divisor, minimum) for name, (divisor, minimum) in RESERVE_SHARES.items()}
        # A client that reads its replies must not be disconnected for one large reply on top of a full outbox.
        sizes["client_outbox_bytes_cut"] += self.multi_read_bytes_max
        return msgspec.structs.replace(self, **{name: min(size, getattr(self, name)) for name, size in sizes.items()})

    @property
    def link_frame_bytes_max(self) -> int:
        """The effective peer frame limit: ``peer_frame_bytes_max``, or more if ``client_frame_bytes_max`` was raised.

        A transaction may be somewhat larger than its request, and smaller ones may share its frame.
        """
        return max(self.peer_frame_bytes_max, 2 * self.client_frame_bytes_max + (8 << 20))

    def queue_limit_for_max_frames(self, queue_bytes_max: int) -> int:
        """Return a peer queue's limit, enlarged to fit two maximum frames if ``client_frame_bytes_max`` was raised."""
        if self.client_frame_bytes_max <= REQUEST_BYTES_DEFAULT:
            return queue_bytes_max
        return max(queue_bytes_max, 2 * self.link_frame_bytes_max)

    @property
    def txn_bytes_max(self) -> int:
        """Maximum size of a multi's transaction, or of a session's list of ephemerals; derived from the request limit.

        A transaction is about as large as its request, but expanding ``auth`` ACLs may make it larger.
        """
        return max(TXN_BYTES_MIN, self.client_frame_bytes_max + self.client_frame_bytes_max // 4)

    @property
    def multi_read_bytes_max(self) -> int:
        """Maximum size of a multiRead response: a small request can read one large znode many times."""
        if self.multi_read_data_bytes_max is not None:
            return MULTI_READ_BYTES_MAX
        return max(MULTI_READ_BYTES_MIN, self.client_frame_bytes_max + self.client_frame_bytes_max // 4)


class Throttles(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Optional client throttling: the ``[throttles]`` table of ``peers.toml``. Everything is off by default.

    ``connect_`` corresponds to ZooKeeper's ``connection_throttle_``, ``request_`` to its ``request_throttle_``.
    """

    connect_tokens: int = 0
    """Capacity of the token bucket for connect requests; 0 means unlimited."""

    connect_fill_time_ms: int = 1
    """Interval at which the token bucket is refilled."""

    connect_fill_count: int = 1
    """Number of tokens added per refill."""

    connect_freeze_time_ms: int = -1
    """Interval at which the probability of dropping a connect request is adjusted; -1 disables random drops."""

    connect_drop_increase: float = 0.02
    """Increase of the drop probability while the bucket is empty."""

    connect_drop_decrease: float = 0.002
    """Decrease of the drop probability while tokens are available."""

    connect_decrease_ratio: float = 0.0
    """The drop probability decreases while at most this fraction of the tokens is used."""

    connect_weights: bool = False
    """Whether the token cost depends on the kind of session."""

    connect_weight_global: int = 3
    """Token cost of a new global session."""

    connect_weight_renew: int = 2
    """Token cost of reconnecting to an existing session."""

    connect_weight_local: int = 1
    """Token cost of a new local session."""

    request_max: int = 0
    """Maximum requests in flight; further ones are queued. 0 means unlimited."""

    request_stall_time_ms: int = 100
    """Maximum interval between checks of the throttled requests."""

    request_drop_stale: bool = True
    """Drop stale throttled requests and close their connections."""

    request_stale_connection_check: bool = True
    """Treat a request as stale when its connection is closed."""

    request_stale_latency_check: bool = False
    """Treat a request as stale when it has waited longer than its session timeout."""

    throttled_op_wait_time_ms: int = 0
    """Requests that waited longer than this fail with THROTTLEDOP, except authentication; 0 disables it."""

    large_request_bytes_min: int = -1
    """Size above which a request counts as large; -1 disables it."""

    large_requests_bytes_max: int = 100 << 20
    """Maximum total bytes of large requests in flight; further ones are rejected."""
