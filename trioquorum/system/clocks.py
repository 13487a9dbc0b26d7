"""The only sources of wall-clock time and randomness; other modules have them injected."""

import random
import secrets
import time
from datetime import UTC, datetime
from functools import partial
from typing import Final

# A ``partial`` is out of the reach of freezegun, which replaces ``time.monotonic`` in every module.
_MONOTONIC: Final = (
    partial(time.clock_gettime, time.CLOCK_MONOTONIC) if hasattr(time, "CLOCK_BOOTTIME") else partial(time.perf_counter)
)


def wall_clock_ms() -> int:
    """Return milliseconds since the Unix epoch; used only for znode timestamps and session ids."""
    return time.time_ns() // 1_000_000


def utc_timestamp() -> str:
    """Return the current time in ISO 8601, for log lines."""
    return datetime.now(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


def monotonic_s() -> float:
    """Return real monotonic seconds, for implementing a Trio clock; other code calls ``trio.current_time``."""
    return _MONOTONIC()


def thread_cpu_s() -> float:
    """Seconds of CPU time that the calling thread has used."""
    return time.thread_time()


def fresh_random() -> random.Random:
    """A generator seeded by the operating system, for production peers."""
    return random.Random()  # noqa: S311  (jitter, not secrets)


def fresh_nonce() -> str:
    """Return an unpredictable, unique nonce."""
    return secrets.token_hex(16)
