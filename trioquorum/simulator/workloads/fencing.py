"""The fencing workload: holders write with plain calls, and keep writing after they have lost their lock.

A holder loses its lock because it is cut off until its lease lapses, or because another client deletes its znode. None
of its writes may be applied once another session is first in the lock's queue.
"""

from contextlib import suppress
from functools import partial
from typing import ClassVar, Final

import trio

from trioquorum.client import Client, recipes
from trioquorum.errors import RequestFailed, TimedOut
from trioquorum.simulator.checkers import order
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.workloads.base import Workload

LOCK: Final = "/fencing-lock"
DATA: Final = "/fencing-data"
TIMEOUT_MS: Final = 4_000
ACQUIRE_TIMEOUT_S: Final = 2.0

AFTER_LOSS_S: Final = 1.5 * TIMEOUT_MS / 1000
"""How long a former holder keeps writing. That outlasts the session timeout for which the client refuses its calls."""

CUT_OFF_SHARE: Final = 0.1
EVICTION_SHARE: Final = 0.2
WRITES_MAX: Final = 10


class Fencing(Workload):
    """Clients write to one znode under a lock, in a block or after ``acquire``, and ignore the lock's loss."""

    name = "fencing"
    paths: ClassVar[tuple[str, ...]] = (LOCK, DATA)

    async def _client(self, name: str) -> None:
        await self.work(name, partial(self._take_turn, name), session_timeout_ms=TIMEOUT_MS)

    async def _take_turn(self, name: str, client: Client) -> None:
        self.context.history.latest(name).forgets = True  # A waiter's watch ends with or without a connection.
        lock = recipes.Lock(client, LOCK, timeout=ACQUIRE_TIMEOUT_S)
        if self.rng.random() < EVICTION_SHARE:
            await _evict_holder(client)
        with suppress(TimedOut):
            if self.rng.random() < 0.5:
                async with lock as handle:
                    await self._write(name, client, handle)
            else:
                handle = await lock.acquire()
                try:
                    await self._write(name, client, handle)
                finally:
                    await lock.release()  # noqa: ASYNC102 - the client completes a release in the background

    async def _write(self, name: str, client: Client, handle: recipes.LockHandle) -> None:
        """Write a few times, or for ``AFTER_LOSS_S`` if the lock is lost by then."""
        for _ in range(self.rng.randint(1, WRITES_MAX)):
            await self._write_once(client)
        if self.rng.random() < CUT_OFF_SHARE:
            self.context.isolate(name)
            try:
                while not (handle.lost or self.over):
                    await self.pause()
            finally:
                self.context.rejoin(name)
        until = trio.current_time() + AFTER_LOSS_S
        while handle.lost and not self.over and trio.current_time() < until:
            await self._write_once(client)

    async def _write_once(self, client: Client) -> None:
        with suppress(RequestFailed):
            await client.set(DATA, self.unique())
        await self.pause()

    def check(self, truth: CommittedHistory) -> None:
        """Check that every write was made by the lock's holder at that zxid."""
        order.check_locks(truth, LOCK, DATA)


async def _evict_holder(client: Client) -> None:
    if names := await client.get_children(LOCK):
        await client.delete(f"{LOCK}/{min(names, key=lambda name: name[-order.SEQUENCE_DIGITS :])}")
