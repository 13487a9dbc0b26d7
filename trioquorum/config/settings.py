"""What all peers of an ensemble share: the ``[ensemble]`` table of ``peers.toml``."""

from typing import Final, Literal

import msgspec

FOUR_LETTER_WORDS: Final = frozenset(
    ("conf", "cons", "crst", "dirs", "dump", "envi", "gtmk", "hash", "isro", "mntr")
    + ("ruok", "srst", "srvr", "stat", "stmk", "wchc", "wchp", "wchs")
)
"""Every four-letter word of ZooKeeper (config §5)."""

OPEN_WORDS: Final = FOUR_LETTER_WORDS - {"cons", "crst", "dump", "srst", "stmk", "wchc", "wchp"}
"""Words that anybody may ask: they reveal nothing about sessions, clients or znodes, and change nothing."""

MAY_BE_ZERO: Final = frozenset(
    (
        "my_id",
        "config_version",
        "snapshot_log_bytes",
        "log_preallocate_bytes",
        "slow_flush_ms",
        "disk_reserve_bytes",
        "learner_connect_retry_ms",
        "learner_connect_limit_ticks",
    )
    + ("observer_reconnect_delay_ms", "election_port_patience_s")
    + ("connections_per_ip_max", "connections_max", "observer_election_delay_ms")
    + ("client_processes", "snapshot_syncs_max", "diff_syncs_max", "container_unused_ms_max")
    + ("history_hours", "history_bytes_max")
)
"""Settings and limits that may be 0."""

MAY_BE_OFF: Final = frozenset(("leader_max_wait_for_epoch_ms", "client_listen_backlog", "tls_handshakes_max"))
"""Where -1 means that there is no such bound."""

CLIENT_PROCESSES_MAX: Final = 64


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What all peers of an ensemble share: the ``[ensemble]`` table of ``peers.toml``.

    Session timeout bounds of 0 mean 2 and 20 ticks; ``learner_connect_limit_ticks`` 0 means ``init_limit_ticks``.
    """

    tick_time_ms: int = 2000
    """The unit of all timeouts in ticks; the leader pings twice in each."""

    init_limit_ticks: int = 10
    """How long peers may take to agree on an epoch and to synchronise with the leader."""

    sync_limit_ticks: int = 5
    """How long a learner or the leader may be silent before it counts as lost. Among trioquorum's own voters,
    also how long a new leader and its followers first wait for a connection."""

    min_session_timeout_ms: int = 0
    """The shortest session timeout that clients get; 0 means 2 ticks."""

    max_session_timeout_ms: int = 0
    """The longest session timeout that clients get; 0 means 20 ticks."""

    four_letter_words: frozenset[str] = OPEN_WORDS
    """The four-letter words that clients may use. By default, clients on the same machine may use all, others only
    these.
    """

    leader_serves: bool = True
    """Whether the leader accepts clients."""

    quorum_listen_on_all_ips: bool = False
    """Listen at the quorum and election ports on every address of the machine."""

    local_sessions: bool = False
    """New sessions are known to the client's own peer only and cost no transaction."""

    local_sessions_upgrading: bool = False
    """A local session becomes an ordinary one when it creates its first ephemeral znode."""

    client_listen_backlog: int = -1
    """Connections that the kernel holds until they are accepted; -1 leaves the number to the server."""

    client_keep_alive: bool = False
    """The kernel probes clients that have been silent for hours."""

    client_processes: int = 0
    """The number of helper processes that read and write clients' sockets for each peer; 0 is none. Linux only."""

    read_only_enabled: bool = False
    """A peer without a leader answers reads of clients that asked for a read-only session."""

    force_sync: bool = True
    """Flush the log to the disk before anything in it is acknowledged. Without this a power failure loses writes."""

    slow_flush_ms: int = 1000
    """A flush that takes longer is reported as ``slow_flush``; 0 reports none."""

    log_preallocate_bytes: int = 64 << 20
    """Disk space that is reserved ahead in a log file, so that no flush has to write a new length."""

    disk_reserve_bytes: int = 128 << 20
    """With less free disk space than this, writes are refused; 0 accepts writes until the disk is full."""

    snapshot_log_bytes: int = 4 << 30
    """A snapshot is due after this many bytes of log; 0 counts transactions only."""

    snapshot_size_factor: float = 0.33
    """A learner that lags gets the log instead of a snapshot if that is smaller than the snapshot times this."""

    snapshot_compression: Literal["", "gz", "snappy"] = ""
    """How snapshots are compressed: ``gz``, ``snappy`` (needs ``trioquorum[snappy]``), or not at all."""

    tree_digests: bool = True
    """Transactions and snapshots carry the resulting digest of the tree, and peers compare it."""

    trust_empty_data: bool = True
    """A voter may start with an empty data directory. Without this it needs a file ``initialize`` next to its logs."""

    trust_missing_snapshot: bool = False
    """Accept a log without any snapshot as the whole history, instead of refusing to start."""

    purge_enabled: bool = True
    """Remove old snapshots and logs."""

    history_hours: int = 0
    """Keep logs and snapshots for ``trioquorum history`` for this many hours; 0 keeps only what a start needs, unless
    ``history_bytes_max`` is set.
    """

    history_bytes_max: int = 0
    """The most disk space that they may take; 0 is no limit. If the disk is nearly full, they are removed.
    """

    super_digest: str = ""
    """The digest of the super user, who has all permissions, ``user:BASE64(SHA1("user:password"))``; empty for none."""

    acls_checked_early: bool = False
    """A peer refuses writes that its own tree forbids, without asking the leader."""

    quotas_enforced: bool = False
    """Refuse writes beyond a hard quota. Without this they are only reported."""

    audit_enabled: bool = False
    """Log every change with the client that made it."""

    extended_types_enabled: bool = False
    """Allow znodes with a time to live."""

    emulate_353_ttl_nodes: bool = False
    """The snapshot holds znodes with a time to live in the form of ZooKeeper 3.5.3."""

    container_check_interval_ms: int = 60_000
    """How often the leader looks for empty containers and expired znodes."""

    container_deletions_per_minute_max: int = 10_000
    """How many of them it deletes per minute at most."""

    container_unused_ms_max: int = 0
    """A container that never had children is deleted after this time; 0 keeps it."""

    reconfig_enabled: bool = False
    """Members may be added, removed and changed while the ensemble serves."""

    voters_min: int = 1
    """The number of voters that a reconfiguration must leave at least."""

    election_settle_ms: int = 200
    """How long an election waits for a better vote once a quorum agrees."""

    election_resend_ms_min: int = 200
    """The first pause before votes are sent again; it doubles."""

    election_resend_ms_max: int = 60_000
    """The longest pause before votes are sent again."""

    connect_timeout_ms: int = 5000
    """How long one attempt to reach another peer may take."""

    learner_connect_tries: int = 5
    """How many pauses a learner makes at most while it waits for the leader's port."""

    learner_connect_retry_ms: int = 100
    """The longest pause between a learner's attempts to reach the leader."""

    learner_connect_limit_ticks: int = 0
    """How long a learner tries to reach the leader; 0 means ``init_limit_ticks``."""

    observer_reconnect_delay_ms: int = 0
    """An observer that no master answered waits a random time up to this."""

    leader_max_wait_for_epoch_ms: int = -1
    """An elected leader gives up when a voter looks for another leader after this time; -1 never does."""

    oracle_path: str = ""
    """A file whose first character ``1`` lets one of two voters lead alone; empty for none."""

    observer_election_delay_ms: int = 200
    """Observers that lost their leader wait a random time up to this, so that they do not all come at once."""

    snapshot_syncs_max: int = 10
    """Learners that get a snapshot at the same time; further observers come back later."""

    diff_syncs_max: int = 100
    """Learners that get a part of the log at the same time; further observers come back later."""

    force_snapshot_sync: bool = False
    """Send every learner a snapshot, whatever it has. For tests."""
