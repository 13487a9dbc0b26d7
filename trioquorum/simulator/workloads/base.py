"""What all workloads share: clients that never give up, and setting the stage."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import ClassVar, Final, Protocol

import trio

from trioquorum.client import Client
from trioquorum.errors import Code, ConnectFailed, RequestFailed
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.history import History

# What a workload is given: clients, chance and a history, whatever the servers run on.

SESSION_TIMEOUT_MS = 10_000


class Workload(ABC):
    """Some clients at work. ``run`` ends soon after the scene is over; ``check`` then knows what must hold.

    What holds for every history (``checkers.check_history``) need not be checked again.
    """

    name: ClassVar[str]
    paths: ClassVar[tuple[str, ...]]
    """Nodes that must be there before work begins, parents first."""

    def __init__(self, context: WorkloadContext) -> None:
        self.context = context
        self.rng = context.rng
        self._number = 0

    async def run(self) -> None:
        """Let the clients work; survives whatever servers and links do."""
        async with trio.open_nursery() as nursery:
            for number in range(CLIENTS):
                nursery.start_soon(self._client, f"{self.name}-{number}")

    async def _client(self, name: str) -> None:
        await self.work(name, self._step)

    async def _step(self, client: Client) -> None:
        """What each client does again and again."""
        await trio.lowlevel.checkpoint()

    @abstractmethod
    def check(self, truth: CommittedHistory) -> None:
        """Hold what this workload knows against what was committed.

        Raises:
            InvariantViolation: they contradict each other.
        """

    @property
    def over(self) -> bool:
        """Whether no new calls should be made."""
        return self.context.over or self.context.history.full

    def unique(self) -> bytes:
        """A value that was never written before."""
        self._number += 1
        return f"{self.name}-{self._number}".encode()

    async def pause(self, times: float = 1.0) -> None:
        """Wait as clients do between calls; ``times`` as long in the mean, ``PAUSE_S_MAX`` at most."""
        await trio.sleep(min(self.rng.expovariate(1 / (self.context.pause_s * times)), PAUSE_S_MAX))

    async def prepare(self, client: Client) -> None:
        """Make ``paths``; what is there already stays.

        Raises:
            RequestFailed: it could not be done now.
        """
        await trio.lowlevel.checkpoint()
        for path in self.paths:
            await unless(client.create(path), Code.NODEEXISTS)

    async def work(
        self, name: str, step: Work, *, session_timeout_ms: int = SESSION_TIMEOUT_MS, read_only: bool = False
    ) -> None:
        """Be one client: ``step`` after step with pauses between them, in a new session whenever one is over."""
        await trio.lowlevel.checkpoint()
        while not self.over:
            try:
                context = self.context
                async with context.client(name, session_timeout_ms=session_timeout_ms, read_only=read_only) as client:
                    await self._steps(client, step)
            except ConnectFailed:
                await trio.sleep(RETRY_S)

    async def _steps(self, client: Client, step: Work) -> None:
        await trio.lowlevel.checkpoint()
        prepared = False
        while not self.over and not client.state.ended:
            try:
                if prepared:
                    await step(client)
                else:
                    await self.prepare(client)
                    prepared = True
            except RequestFailed:
                # What became of it, the history knows.
                await trio.lowlevel.checkpoint()
            await self.pause()


class WorkloadContext(Protocol):
    """One workload's place in a run.

    ``rng`` is its own, ``history`` that of all workloads, ``pause_s`` the mean time its clients wait between calls.
    Once the run is ``over`` it makes no new calls; those under way end by themselves.
    """

    rng: random.Random
    history: History
    pause_s: float

    @property
    def over(self) -> bool:
        """Whether the run winds down."""

    def client(
        self, name: str, *, session_timeout_ms: int = SESSION_TIMEOUT_MS, read_only: bool = False
    ) -> AbstractAsyncContextManager[Client]:
        """A new session, recorded in ``history`` under this name, of a client that knows all peers in random order.

        With ``read_only`` a peer without a leader will do.

        Raises:
            ConnectFailed: no peer serves within the client's connect timeout.
        """

    def disconnect(self, name: str) -> None:
        """Break every connection of this client now; it looks for another peer."""

    def isolate(self, name: str) -> None:
        """Let nothing of this client through any more, its connections included; until ``rejoin``."""

    def rejoin(self, name: str) -> None:
        """End ``isolate``."""


CLIENTS: Final = 3

Work = Callable[[Client], Awaitable[None]]

PAUSE_S_MAX: Final = 20.0
"""A workload looks at least this often whether the scene is over."""

RETRY_S: Final = 0.5
"""Pause of a client that found no peer that serves."""


async def unless(call: Awaitable[object], *expected: Code) -> bool:
    """Await ``call``; false if it failed with one of these codes.

    Raises:
        RequestFailed: it failed with another one.
    """
    await trio.lowlevel.checkpoint()
    try:
        await call
    except RequestFailed as failure:
        if failure.code not in expected:
            raise
        return False
    return True
