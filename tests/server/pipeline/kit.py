"""Helpers of the pipeline tests: a disk whose flushes a test releases one by one, and access to a leader's service."""

from collections.abc import Callable

import msgspec
import trio

from trioquorum.server.peer.run import serve
from trioquorum.server.pipeline.leader import LeaderService
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing import MemoryEnsemble


class GatedDisk(MemoryDisk):
    """A disk that flushes immediately until ``close``; after that, each log flush waits for ``let_pass``."""

    def __init__(self) -> None:
        super().__init__()
        self._turns: trio.Semaphore | None = None

    def close(self) -> None:
        self._turns = trio.Semaphore(0)

    def open(self) -> None:
        """Let all flushes through again, including the waiting ones."""
        turns, self._turns = self._turns, None
        if turns is not None:
            turns.release()

    async def let_pass(self, flushes: int) -> None:
        """Release ``flushes`` flushes, and wait until the server is idle."""
        assert self._turns is not None
        for _ in range(flushes):
            self._turns.release()
        await trio.testing.wait_all_tasks_blocked(0.02)

    async def flush(self, name: str, size: int) -> None:
        await super().flush(name, size)
        if self._turns is not None and name.startswith("log."):
            await self._turns.acquire()


async def start_leader(ensemble: MemoryEnsemble, leads: Callable[[LeaderService], object]) -> None:
    """Start peer 1 as the leader, and append its service to ``leads``."""
    ensemble.peers[1].serve = lambda config, events, env: serve(
        config, events, msgspec.structs.replace(env, on_service=leads)
    )
    await ensemble.start(1)
    await ensemble.wait_serving()
