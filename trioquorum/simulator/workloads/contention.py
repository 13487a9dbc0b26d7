"""The contention workload: clients of different peers race for the same two znodes at the same instant.

Clients with random think times hardly ever have two requests for one znode in flight. Yet that is when a leader
validates against uncommitted changes, packets share a frame, and one transaction fires several watches of one
connection. So these clients wait for a common start signal. Some write, some close their session, and some are
witnesses: as soon as any write is answered they sync with their own peer, which must then show it.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import ClassVar, Final

import trio

from trioquorum.client import Client
from trioquorum.errors import RequestFailed
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.workloads.base import Workload, WorkloadContext

BASE: Final = "/rush"
NAMES: Final = (f"{BASE}/a", f"{BASE}/b")
CLIENTS: Final = 5

PAUSE_S_MAX: Final = 1.5
"""Maximum pause between two start signals, independent of the plan's think time."""

STEPS_S: Final = (0.0, 0.0005, 0.005, 0.02)
"""Clients start a few steps apart. A step is about the latency of a packet or a flush in some plans."""

WRITES: Final = (1, 2, 3)
"""Possible numbers of writes per client and start signal."""

WITNESS_S: Final = 0.5
"""How long a witness keeps syncing after other clients' replies."""


class Contention(Workload):
    """Races writes, session closes and watches; the general checkers predict each reply and event."""

    name = "rush"
    paths: ClassVar[tuple[str, ...]] = (BASE,)

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._start = self._next_start()
        self._owners: dict[str, int] = {}  # The session that last got each name.

    async def run(self) -> None:
        """Run the clients, and give the start signals."""
        async with trio.open_nursery() as nursery:
            for number in range(CLIENTS):
                nursery.start_soon(self.work, f"rush-{number}", self._step)
            while not self.over:
                await trio.sleep(self.rng.uniform(0.0, PAUSE_S_MAX))
                self._start.go.set()
                self._start = self._next_start()
            self._start.go.set()

    def _next_start(self) -> StartSignal:
        return StartSignal(self.rng.choice(NAMES), self.rng.choice(STEPS_S))

    async def pause(self, times: float = 1.0) -> None:
        """Sleep briefly. The wait for the start signal is the real pause; this only paces clients that fail early."""
        await trio.sleep(times * STEPS_S[-1])

    async def _step(self, client: Client) -> None:
        start = self._start
        await start.go.wait()
        if self.over:
            return
        if self._owners.get(start.name) == client.session and self.rng.randrange(2):
            await trio.sleep(start.step_s * self.rng.randrange(4))
            await client.close()
        elif self.rng.randrange(3):
            await _run_concurrently(*(self._write_soon(client, start) for _ in range(self.rng.choice(WRITES))))
        else:
            await self._watch_all(client)
            with trio.move_on_after(WITNESS_S):
                while True:
                    await start.answered.wait()
                    await client.sync(BASE)

    async def _write_soon(self, client: Client, start: StartSignal) -> None:
        await trio.sleep(start.step_s * self.rng.randrange(4))
        try:
            await self._write(client, start.name)
        finally:
            start.answered.set()
            start.answered = trio.Event()

    async def _write(self, client: Client, name: str) -> None:
        await trio.lowlevel.checkpoint()
        match self.rng.randrange(10):
            case 0 | 1:
                await client.create(name, ephemeral=True)
                self._owners[name] = client.session
            case 2 | 3:
                await client.transaction().delete(name).create(name, ephemeral=True).commit()
                self._owners[name] = client.session
            case 4:
                await _run_concurrently(client.delete(name), client.create(name, ephemeral=True))
            case 5:
                await client.delete(name, recursive=True)
            case 6:
                await client.ensure(f"{name}/below")
            case 7:
                await client.transaction().set(BASE, self.unique()).set(name, self.unique()).commit()
            case _:
                await client.set(BASE, self.unique())

    async def _watch_all(self, client: Client) -> None:
        """Watch all contended znodes; nearly every write fires two of these watches."""
        calls = (client.exists(name, watch=_ignore) for name in (BASE, *NAMES))
        await _run_concurrently(*calls, client.get_children2(BASE, watch=_ignore))

    def check(self, truth: CommittedHistory) -> None:
        """Do nothing: the general checkers cover this workload."""


class StartSignal:
    """One start signal: its writes all target ``name`` and are sent up to three times ``step_s`` after ``go``.

    ``answered`` is set, and replaced, whenever one of them ends.
    """

    def __init__(self, name: str, step_s: float) -> None:
        self.name = name
        self.step_s = step_s
        self.go = trio.Event()
        self.answered = trio.Event()


def _ignore(_: object) -> None:
    """Ignore a watch event, which the history has already recorded."""


async def _run_concurrently(*calls: Awaitable[object]) -> None:
    """Run the calls concurrently and ignore their failures, which the history records."""

    async def one(call: Awaitable[object]) -> None:
        try:
            await call
        except RequestFailed:
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(one, call)
