"""Restarts an embedded instance after an error, as a service manager restarts a server process.

The host process may run out of descriptors, threads or disk space for a while, and nothing outside it would notice a
stopped peer. Each attempt builds everything again from the data directory, because memory may be ahead of the disk.
"""

import errno
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import trio

from trioquorum.errors import ConfigError, DiskFull, first_cause, leaves, name_cause
from trioquorum.invariants import InvariantViolation

RESTART_DELAY_S_MIN: Final = 0.1
RESTART_DELAY_S_MAX: Final = 3.0
STABLE_S: Final = 30.0
"""An attempt that lasts this long resets the backoff."""


async def supervise(
    attempt: Callable[[Callable[[], None]], Awaitable[object]],
    on_failure: Callable[[BaseException], object],
    *,
    task_status: trio.TaskStatus[None],
) -> None:
    """Repeat ``attempt`` until cancelled. It receives a function with which it reports its start.

    Raises:
        ConfigError, InvariantViolation: at any time, because a restart would repeat or hide the error.
        Exception: any other error before the first start, except a full disk.
    """
    started, delay_s = False, RESTART_DELAY_S_MIN

    def report_started() -> None:
        nonlocal started
        if not started:
            started = True
            task_status.started()

    while True:
        began = trio.current_time()
        try:
            await attempt(report_started)
        except* Exception as errors:
            cause = first_cause(errors)
            fatal = [each for each in leaves(errors) if isinstance(each, ConfigError | InvariantViolation)]
            if fatal or not (started or _is_disk_full(cause)):
                raise
            on_failure(cause)
        report_started()
        delay_s = RESTART_DELAY_S_MIN if trio.current_time() > began + STABLE_S else delay_s
        await trio.sleep(delay_s)
        delay_s = min(2 * delay_s, RESTART_DELAY_S_MAX)


def explain_failure(error: BaseException, data_dir: Path) -> str:
    """Return the text for ``waiting_for`` after ``error``."""
    return f"the disk of {data_dir} is full" if _is_disk_full(error) else f"retrying after {name_cause(error)}"


def _is_disk_full(error: BaseException) -> bool:
    number = getattr(error.__cause__ or error, "errno", None)
    return isinstance(error, DiskFull) or number in (errno.ENOSPC, errno.EDQUOT)
