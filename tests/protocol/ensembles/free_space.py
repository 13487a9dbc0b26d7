"""An in-memory ensemble whose disks a test can fill and free."""

import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from trioquorum.config import Settings
from trioquorum.limits import Limits
from trioquorum.server.storage.memory_disk import FREE_BYTES
from trioquorum.testing import MemoryEnsemble, open_ensemble
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum_transports.memory import MemoryNetwork

RESERVE = 50_000

SETTINGS = Settings(disk_reserve_bytes=RESERVE)


class Disks:
    """Controls the free space on the peers' disks."""

    def __init__(self, ensemble: MemoryEnsemble, faults: dict[int, DiskFaults], counts: Counter[str]) -> None:
        self.counts = counts
        self._ensemble = ensemble
        self._faults = faults

    def leave(self, peer: int, free_bytes: int) -> None:
        """Leave ``free_bytes`` free on the disk of ``peer``."""
        self._faults[peer].capacity_bytes = self._ensemble.peers[peer].disk.used_bytes() + free_bytes

    def clear(self, peer: int) -> None:
        """Give the disk of ``peer`` plenty of free space."""
        self._faults[peer].capacity_bytes = FREE_BYTES


@asynccontextmanager
async def ensemble_of_disks(
    peers: int = 3, observers: int = 0, limits: Limits | None = None, settings: Settings = SETTINGS
) -> AsyncIterator[tuple[MemoryEnsemble, Disks]]:
    faults = {peer: DiskFaults() for peer in range(1, peers + observers + 1)}
    counts: Counter[str] = Counter()
    async with open_ensemble(
        MemoryNetwork(),
        peers=peers,
        observers=observers,
        observer_masters=range(1, peers + 1) if observers else (),
        settings=settings,
        limits=limits,
        disk=lambda peer: SimDisk(random.Random(peer), faults[peer], counts),
    ) as ensemble:
        yield ensemble, Disks(ensemble, faults, counts)
