"""The oracle: a failure detector that decides which of two voters may lead alone (quorum-protocol §20.3)."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import trio

OracleQuery = Callable[[], Awaitable[bool]]
"""An oracle query, which returns whether this peer may lead alone now."""

ORACLE_TIMEOUT_S: Final = 1.0


class Oracle:
    """Queries the failure detector; no reply within ``ORACLE_TIMEOUT_S`` means no."""

    def __init__(self, ask: OracleQuery) -> None:
        self._ask = ask

    async def may_lead_alone(self) -> bool:
        """Return whether this peer may lead alone now."""
        with trio.move_on_after(ORACLE_TIMEOUT_S):
            return await self._ask()
        return False


def file_oracle(path: Path) -> OracleQuery:
    """Return a query that reads a failure detector's file: yes only if the file exists and starts with ``1``."""
    # A hung read leaks its thread, so later reads wait for it instead of leaking more.
    one_thread = trio.CapacityLimiter(1)

    def read() -> bool:
        with path.open("rb") as file:
            return file.read(1) == b"1"

    async def ask() -> bool:
        await trio.lowlevel.checkpoint()
        try:
            return await trio.to_thread.run_sync(read, abandon_on_cancel=True, limiter=one_thread)
        except OSError:
            return False

    return ask
