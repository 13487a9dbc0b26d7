"""Every bound of the server in one place; defaults are ZooKeeper's unless a comment says otherwise."""

from typing import Final

import msgspec

REQUEST_BYTES_MAX: Final = 512 << 20
"""What ``client_frame_bytes_max`` may be set to: whatever is taken from a client can be read back from the disk."""
REQUEST_BYTES_USUAL: Final = 0xFFFFF
"""ZooKeeper's default of ``jute.maxbuffer``; the other defaults have such requests in mind."""

TXN_BYTES_MIN: Final = 4 << 20
MULTI_READ_BYTES_MIN: Final = 8 << 20


class Limits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Named bounds. Sizes are bytes, times are milliseconds."""

    client_frame_bytes_max: int = REQUEST_BYTES_USUAL
    """The longest request; it must be the same on clients and servers."""

    client_outbox_bytes_max: int = 8 << 20
    """With more replies unread than this, a client's requests are not read."""

    client_outbox_bytes_cut: int = 64 << 20
    """With more replies unread than this, a client is disconnected."""

    client_requests_inflight_max: int = 1000
    """Requests of the whole ensemble that may be under way; beyond, connections that have some are not read."""

    client_sessionless_ms: int = 10_000
    """A connection that asks for no session is closed after this time."""

    client_stuck_ms: int = 15_000
    """A connection that is being closed ends when its client takes nothing of the last replies for this time."""

    connections_per_ip_max: int = 60
    """Connections from one address; 0 is no limit."""

    connections_max: int = 0
    """All connections of clients; 0 is no limit."""

    tls_handshakes_max: int = 256
    """Clients that may be in the middle of a TLS handshake; -1 is no limit."""

    peer_frame_bytes_max: int = 16 << 20
    """The longest frame between leader and learners; never less than the longest request needs."""

    election_frame_bytes_max: int = 512 << 10
    """The longest frame of an election link."""

    election_inbox_max: int = 100
    """Votes that wait for the election; the oldest gives way."""

    election_guests_max: int = 16
    """Servers at the election port that the configuration does not list; answered, so that they find the leader."""

    handshake_links_max: int = 256
    """Accepted links of peers that have not said who they are; the port where learners call counts all its links."""

    handshake_timeout_ms: int = 5000
    """How long a connecting peer may take to identify itself."""

    election_port_patience_s: int = 10
    """How many seconds a starting peer waits for its election port, which the previous process may still hold; 0 is no
    limit.
    """

    redial_ms_min: int = 50
    """The pause after the first failed call of another peer; it doubles."""

    redial_ms_max: int = 1000
    """The longest pause between calls of another peer."""

    learner_queue_packets_max: int = 100_000
    """Packets queued for one learner; with more it is disconnected and synchronises again."""

    learner_queue_bytes_max: int = 256 << 20
    """Bytes queued for one learner; with more it is disconnected and synchronises again."""

    observer_master_bytes_max: int = 32 << 20
    """Transactions that a follower keeps for observers that lag."""

    snapshot_chunk_bytes: int = 256 << 10
    """The size of one piece of a snapshot on its way to a learner."""

    epoch_txns_max: int = 0xFFFFFFFE
    """Transactions of one epoch; then a leader begins a new one."""

    committed_log_txns_max: int = 500
    """Transactions that stay in memory for learners that lag."""

    committed_log_bytes_max: int = 64 << 20
    """What these transactions take at most; with large ones there are fewer."""

    log_batch_bytes_max: int = 8 << 20
    """What one flush of the log writes at most."""

    log_queue_bytes_max: int = 64 << 20
    """Bytes that may wait for the log; beyond, the peer stops reading from other peers."""

    snap_count: int | None = None
    """Transactions after which a snapshot is due; by default 100,000, or as many as there are znodes if those are
    more.
    """

    snapshots_kept: int = 3
    """Snapshots that stay when old ones are removed."""

    @property
    def link_frame_bytes_max(self) -> int:
        """``peer_frame_bytes_max``, or more where ``client_frame_bytes_max`` was raised.

        A transaction may be somewhat larger than its request, and smaller ones may share its frame.
        """
        return max(self.peer_frame_bytes_max, 2 * self.client_frame_bytes_max + (8 << 20))

    def with_room_for_longest(self, queue_bytes_max: int) -> int:
        """The bound of a queue between peers; where ``client_frame_bytes_max`` was raised, two of the longest fit."""
        if self.client_frame_bytes_max <= REQUEST_BYTES_USUAL:
            return queue_bytes_max
        return max(queue_bytes_max, 2 * self.link_frame_bytes_max)

    @property
    def txn_bytes_max(self) -> int:
        """What a multi, or the list of a session's ephemerals, may come to: it follows the longest request.

        Its transaction is about as long; ACLs by identity may make it longer.
        """
        return max(TXN_BYTES_MIN, self.client_frame_bytes_max + self.client_frame_bytes_max // 4)

    @property
    def multi_read_bytes_max(self) -> int:
        """What the answer to one multiRead may come to: a small request can ask for one large znode many times."""
        return max(MULTI_READ_BYTES_MIN, self.client_frame_bytes_max + self.client_frame_bytes_max // 4)


class Throttles(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What slows clients down where an operator asks for it: ``[throttles]`` of ``peers.toml``. All is off by default.

    ``connect_`` is ZooKeeper's ``connection_throttle_``, ``request_`` its ``request_throttle_``.
    """

    connect_tokens: int = 0
    """Sessions that may be asked for at once; 0 is no limit."""

    connect_fill_time_ms: int = 1
    """How often tokens are added."""

    connect_fill_count: int = 1
    """How many tokens are added each time."""

    connect_freeze_time_ms: int = -1
    """How often the share of sessions that are refused at random is adjusted; -1 refuses none at random."""

    connect_drop_increase: float = 0.02
    """By how much that share grows while tokens are missing."""

    connect_drop_decrease: float = 0.002
    """By how much that share shrinks while tokens are left."""

    connect_decrease_ratio: float = 0.0
    """That share shrinks while no more than this part of the tokens is missing."""

    connect_weights: bool = False
    """Whether kinds of sessions take different numbers of tokens."""

    connect_weight_global: int = 3
    """Tokens for a new session."""

    connect_weight_renew: int = 2
    """Tokens for a session that reconnects."""

    connect_weight_local: int = 1
    """Tokens for a new local session."""

    request_max: int = 0
    """Requests under way, beyond which further ones wait; 0 is no limit."""

    request_stall_time_ms: int = 100
    """How often waiting requests are looked at, whatever happens."""

    request_drop_stale: bool = True
    """Drop stale requests that wait, and their connection with them."""

    request_stale_connection_check: bool = True
    """A request is stale when its connection is gone."""

    request_stale_latency_check: bool = False
    """A request is stale when it waited longer than its session's timeout."""

    throttled_op_wait_time_ms: int = 0
    """A request that waited longer is answered THROTTLEDOP, but no login; 0 is off."""

    large_request_bytes_min: int = -1
    """Requests above this size are large; -1 is off."""

    large_requests_bytes_max: int = 100 << 20
    """Bytes of large requests that may be under way; beyond, they are refused."""
