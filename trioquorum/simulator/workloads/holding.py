"""The holding workload: idle clients hold locks for a long time, so that only heartbeats keep their leases."""

from typing import ClassVar, Final

import trio

from trioquorum.client import Client, recipes
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.workloads.base import Workload

BASE: Final = "/holding"
TIMEOUTS_MS: Final = (4_000, 10_000, 20_000)
"""Session timeouts. With a long one, a client stays connected to a paused leader until that is deposed."""

HOLD_S_MAX: Final = 20.0


class Holding(Workload):
    """Each client holds a lock of its own."""

    name = "holding"
    paths: ClassVar[tuple[str, ...]] = (BASE,)

    async def _client(self, name: str) -> None:
        async def hold(client: Client) -> None:
            with trio.move_on_after(self.rng.uniform(0.0, HOLD_S_MAX)):
                async with recipes.Lock(client, f"{BASE}/{name}").held():
                    while not self.over:
                        await self.pause()

        await self.work(name, hold, session_timeout_ms=self.rng.choice(TIMEOUTS_MS))

    def check(self, truth: CommittedHistory) -> None:
        """Do nothing: ``checkers.sessions.check_renewal`` checks each renewal during the run."""
