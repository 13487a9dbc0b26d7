"""The settings that only tuned plans vary.

A tuned plan stands for an ensemble whose operator has changed many defaults at once. ``tests/simulator/test_tuning.py``
fails for a setting that is neither drawn by some seed nor listed there with a reason.
"""

from collections.abc import Mapping, Sequence
from typing import Final

TUNED_SHARE: Final = 0.3
"""Fraction of plans that are tuned."""

SETTING_SHARE: Final = 0.3
"""Fraction of tuned plans that get each setting."""

SETTINGS: Final[Mapping[str, Sequence[bool | int | float | str]]] = {
    "min_session_timeout_ms": (1_000, 3_000),
    "slow_flush_ms": (0, 10),
    "disk_reserve_bytes": (0, 1 << 20),
    "purge_enabled": (False,),
    "history_hours": (1,),
    "history_bytes_max": (20_000,),
    "container_deletions_per_minute_max": (600,),
    "election_settle_ms": (20, 500),
    "election_resend_ms_min": (50, 500),
    "connect_timeout_ms": (1_000, 8_000),
    "learner_connect_tries": (2, 20),
    "learner_connect_retry_ms": (10, 500),
}

LIMITS: Final[Mapping[str, Sequence[int]]] = {
    "client_frame_bytes_max": (4 << 20,),
    "client_outbox_bytes_cut": (16 << 20,),
    "client_sessionless_ms": (5_000, 30_000),
    "client_stuck_ms": (2_000,),
    "connections_per_ip_max": (0, 30),
    "connections_max": (200,),
    "election_frame_bytes_max": (8 << 10,),
    "election_guests_max": (4,),
    "handshake_timeout_ms": (1_000, 10_000),
    "election_port_patience_s": (0,),
    "redial_ms_min": (10, 300),
    "redial_ms_max": (300, 2_000),
    "learner_queue_packets_max": (5, 50),
    "learner_queue_bytes_max": (2_000, 50_000),
    "client_bytes_inflight_max": (50_000,),
    "child_cache_bytes_max": (100, 5_000),
    "slice_read_nodes": (2, 8),
    "slice_write_nodes": (1, 3),
    "scrub_bytes_per_s": (0, 10_000),
    "memory_bytes_max": (64 << 20,),
    "multi_read_ops_max": (1_000,),
    "multi_read_data_bytes_max": (0, 64 << 20),
}

THROTTLES: Final[Mapping[str, Sequence[bool | int | float]]] = {
    "connect_fill_count": (3,),
    "connect_freeze_time_ms": (100,),
    "connect_drop_increase": (0.1,),
    "connect_drop_decrease": (0.05,),
    "connect_decrease_ratio": (0.5,),
    "connect_weights": (True,),
    "connect_weight_global": (2, 4),
    "connect_weight_renew": (1,),
    "connect_weight_local": (2,),
    "request_stall_time_ms": (10, 300),
    "request_drop_stale": (False,),
    "request_stale_connection_check": (False,),
}
"""Refinements of the throttles, for plans that enable one."""

PIPELINING_SHARE: Final = 0.3
"""Fraction of tuned plans with the pipelining workload. Each then has small slices, an audit log or a request throttle
with probability ``PIPELINING_OPTION_SHARE``."""
PIPELINING_OPTION_SHARE: Final = 0.7

LARGE_SHARE: Final = 0.15
"""Fraction of tuned plans with seven or nine voters."""

WEIGHTS_SHARE: Final = 0.2
"""Fraction of tuned plans whose voters have different weights."""

REGIONS_SHARE: Final = 0.25
"""Fraction of tuned plans whose peers are in two or three regions."""

REGION_DELAYS_S: Final = (0.04, 0.08, 0.15)
"""One-way latencies between regions: across a continent, an ocean and the globe."""

LOCAL_DELAY_S: Final = 0.0005
"""The one-way latency within a region."""

LOST_DISK_SHARE: Final = 0.7
"""Fraction of tuned plans with reconfigurations in which disks are also replaced."""
