"""The base class of workloads: clients that reconnect forever, and the setup of their znodes."""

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
from trioquorum.simulator.history import ClientHistory

# A workload gets its clients, randomness and history from a context, independent of how the servers run.

SESSION_TIMEOUT_MS = 10_000


class Workload(ABC):
    """A group of clients. ``run`` returns soon after the run starts to end; ``check`` then verifies the outcome.

    ``check`` need not repeat the rules that hold for every history (``checkers.check_history``).
    """

    name: ClassVar[str]
    paths: ClassVar[tuple[str, ...]]
    """Znodes that must exist before the clients start, parents first."""

    def __init__(self, context: WorkloadContext) -> None:
        self.context = context
        self.rng = context.rng
        self._number = 0

    async def run(self) -> None:
        """Run the clients until the run ends, tolerating any server or link failure."""
        async with trio.open_nursery() as nursery:
            for number in range(CLIENTS):
                nursery.start_soon(self._client, f"{self.name}-{number}")

    async def _client(self, name: str) -> None:
        await self.work(name, self._step)

    async def _step(self, client: Client) -> None:
        """Perform one iteration of a client's loop."""
        await trio.lowlevel.checkpoint()

    @abstractmethod
    def check(self, truth: CommittedHistory) -> None:
        """Compare this workload's observations with the committed history.

        Raises:
            InvariantViolation: they contradict each other.
        """

    @property
    def over(self) -> bool:
        """Whether no new calls should be made."""
        return self.context.over or self.context.history.full

    def unique(self) -> bytes:
        """Return a value that was never written before."""
        self._number += 1
        return f"{self.name}-{self._number}".encode()

    async def pause(self, times: float = 1.0) -> None:
        """Sleep for a random think time: ``times`` the usual mean, at most ``PAUSE_S_MAX``."""
        await trio.sleep(min(self.rng.expovariate(1 / (self.context.pause_s * times)), PAUSE_S_MAX))

    async def prepare(self, client: Client) -> None:
        """Create ``paths`` unless they exist.

        Raises:
            RequestFailed: a create failed; the caller retries.
        """
        await trio.lowlevel.checkpoint()
        for path in self.paths:
            await unless(client.create(path), Code.NODEEXISTS)

    async def work(
        self, name: str, step: Work, *, session_timeout_ms: int = SESSION_TIMEOUT_MS, read_only: bool = False
    ) -> None:
        """Run one client: call ``step`` in a loop with pauses, and open a new session whenever the old one ends."""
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
                # The history has recorded the outcome.
                await trio.lowlevel.checkpoint()
            await self.pause()


class WorkloadContext(Protocol):
    """The interface of a run to one workload.

    ``rng`` is private to the workload, ``history`` is shared by all, and ``pause_s`` is the mean think time between
    calls. Once the run is ``over`` the workload makes no new calls; those in flight finish normally.
    """

    rng: random.Random
    history: ClientHistory
    pause_s: float

    @property
    def over(self) -> bool:
        """Whether the run is ending, so that no new calls may start."""

    def client(
        self, name: str, *, session_timeout_ms: int = SESSION_TIMEOUT_MS, read_only: bool = False
    ) -> AbstractAsyncContextManager[Client]:
        """Open a session, recorded in ``history`` under ``name``, that tries all peers in random order.

        With ``read_only``, a peer without a leader is acceptable.

        Raises:
            ConnectFailed: no peer serves within the client's connect timeout.
        """

    def disconnect(self, name: str) -> None:
        """Break every connection of this client now, so that it reconnects to another peer."""

    def isolate(self, name: str) -> None:
        """Block all traffic of this client, including existing connections, until ``rejoin``."""

    def rejoin(self, name: str) -> None:
        """End the isolation of this client."""


CLIENTS: Final = 3

Work = Callable[[Client], Awaitable[None]]

PAUSE_S_MAX: Final = 20.0
"""Maximum think time, so that a workload notices the end of the run."""

RETRY_S: Final = 0.5
"""Delay before a client that found no serving peer tries again."""


async def unless(call: Awaitable[object], *expected: Code) -> bool:
    """Await ``call``; return True on success, and False if it failed with one of the ``expected`` codes.

    Raises:
        RequestFailed: it failed with another code.
    """
    await trio.lowlevel.checkpoint()
    try:
        await call
    except RequestFailed as failure:
        if failure.code not in expected:
            raise
        return False
    return True
