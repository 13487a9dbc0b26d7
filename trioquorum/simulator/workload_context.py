"""The interface through which workloads access a simulated run."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from types import MappingProxyType
from typing import Protocol

import trio

from trioquorum.client import Client
from trioquorum.simulator.history import ClientHistory
from trioquorum.simulator.nemesis import Nemesis
from trioquorum.simulator.plan import Plan
from trioquorum.simulator.workloads import reconfig
from trioquorum.testing.ensemble import MemoryEnsemble, server_line
from trioquorum.testing.network import SimulatedNetwork
from trioquorum.transport import Address


class SimulatedWorkloadContext:
    """Implements ``workloads.base.WorkloadContext``, and its extensions for single workloads, on a simulated run."""

    def __init__(self, name: str, run: RunState, ensemble: MemoryEnsemble) -> None:
        self.rng = random.Random(f"workload/{run.plan.seed}/{name}")
        self.history = run.history
        self.pause_s = run.plan.pause_s
        self.all_peers = tuple(ensemble.peers)
        self._run = run
        self._ensemble = ensemble

    @property
    def over(self) -> bool:
        """Whether the run is ending, so that no new calls may start."""
        return self._run.over

    @asynccontextmanager
    async def client(
        self, name: str, *, session_timeout_ms: int = 10_000, read_only: bool = False
    ) -> AsyncIterator[Client]:
        """Open a session for the client ``name``, on a network node of its own."""
        node = f"client-{name}"
        self._run.join(node)
        order = list(self._ensemble.peers)
        self.rng.shuffle(order)
        async with self._ensemble.client(
            *order,
            node=node,
            session_timeout_ms=session_timeout_ms,
            observer=self.history.session(name),
            read_only=read_only,
        ) as client:
            self._run.clients[client.session] = client
            yield client

    def disconnect(self, name: str) -> None:
        """Break every connection of this client."""
        self.history.record_disconnect(name)
        for peer in self._ensemble.peers.values():
            self._run.network.break_links(f"client-{name}", peer.node)

    def isolate(self, name: str) -> None:
        """Block all traffic of this client, until ``rejoin``."""
        for peer in self._ensemble.peers.values():
            self._run.network.cut(f"client-{name}", peer.node)
        self.history.part(name)

    def rejoin(self, name: str) -> None:
        """End the isolation of this client."""
        for peer in self._ensemble.peers.values():
            self._run.network.heal(f"client-{name}", peer.node)
        self.history.rejoin(name)

    @property
    def quotas_enforced(self) -> bool:
        """Whether servers refuse writes that exceed a hard quota."""
        return self._run.plan.settings.get("quotas_enforced") is not False

    @property
    def has_local_sessions(self) -> bool:
        """Whether sessions begin as local ones."""
        return self._run.plan.has_local_sessions

    @property
    def has_java(self) -> bool:
        """Whether some peers emulate ZooKeeper servers."""
        return bool(self._run.plan.java)

    # Membership

    @property
    def begun(self) -> tuple[int, ...]:
        """Every peer that was ever started."""
        return tuple(self._run.nemesis.begun())

    @property
    def calm(self) -> bool:
        """Whether all faults are over."""
        return self._run.calm

    def leader(self) -> int | None:
        """The leader of the newest epoch."""
        return self._ensemble.leader()

    def line(
        self, peer: int, role: reconfig.Role | None = None, ports: Mapping[str, int] = MappingProxyType({})
    ) -> str:
        """Return the server line of ``peer``.

        A member keeps its address unless it moves to ``ports`` or returns to its default after the faults. It only
        moves while all peers are up and agree on the membership: a peer that is down must later find the others at the
        addresses it knew.
        """
        me = self._ensemble.peers[peer].config.me
        assert me is not None
        newest = max((other.configs[0] for other in self._ensemble.peers.values()), key=lambda config: config.version)
        member = newest.members.get(peer)
        if member is not None and not (self._all_have_membership(newest.version) and (ports or self.calm)):
            addresses = {"quorum": member.quorum, "election": member.election}
            ports = {name: Address.parse(address).port for name, address in addresses.items()}
        return server_line(peer, role or me.role, ports)

    def _all_have_membership(self, version: int) -> bool:
        """Whether every peer that was ever started runs and knows the membership of this version."""
        peers = [self._ensemble.peers[peer] for peer in self.begun]
        frozen = self._run.nemesis.frozen
        return all(peer.running and peer.id not in frozen and peer.configs[0].version == version for peer in peers)

    async def start(self, peer: int) -> None:
        """Start a peer if it is stopped."""
        await self._run.nemesis.revive(peer, 0.0)

    async def stop(self, peer: int) -> None:
        """Stop a peer if it is running and not paused."""
        await trio.lowlevel.checkpoint()
        if self._ensemble.peers[peer].running and peer not in self._run.nemesis.frozen:
            await self._ensemble.stop(peer)


class RunState(Protocol):
    """The part of ``simulation.Run`` that workloads need. ``calm``: all faults are over; ``over``: the run is ending.

    ``clients`` holds the client of every session that was ever opened.
    """

    plan: Plan
    history: ClientHistory
    network: SimulatedNetwork
    nemesis: Nemesis
    clients: dict[int, Client]
    calm: bool
    over: bool

    def join(self, node: str) -> None:
        """Register a client's network node as a target for faults."""
