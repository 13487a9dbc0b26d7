"""A workload context for an in-memory ensemble."""

import random
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

import trio

from tests.kit.logs import read_logs
from trioquorum.client import Client
from trioquorum.simulator.checkers import check_history, trees
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.convergence import converged_tree
from trioquorum.simulator.history import ClientHistory
from trioquorum.simulator.workloads import Workload
from trioquorum.testing import MemoryEnsemble, open_ensemble
from trioquorum_transports.memory import MemoryNetwork

FLUSH_S = 0.02
Trouble = Callable[[MemoryEnsemble], Awaitable[None]]


class EnsembleScene:
    """A workload context in which each client connects from a network node with its own name."""

    quotas_enforced = True
    has_local_sessions = False
    has_java = False

    def __init__(self, ensemble: MemoryEnsemble, network: MemoryNetwork, seed: int, pause_s: float = 0.1) -> None:
        self.rng = random.Random(f"scene/{seed}")
        self.history = ClientHistory()
        self.pause_s = pause_s
        self.over = False
        self._ensemble = ensemble
        self._network = network

    def client(
        self, name: str, *, session_timeout_ms: int = 10_000, read_only: bool = False
    ) -> AbstractAsyncContextManager[Client]:
        peers = list(self._ensemble.peers)
        self.rng.shuffle(peers)
        return self._ensemble.client(
            *peers,
            node=name,
            session_timeout_ms=session_timeout_ms,
            observer=self.history.session(name),
            read_only=read_only,
        )

    def disconnect(self, name: str) -> None:
        self._network.node_down(name)

    def isolate(self, name: str) -> None:
        for peer in self._ensemble.peers.values():
            self._network.cut(name, peer.node)

    def rejoin(self, name: str) -> None:
        for peer in self._ensemble.peers.values():
            self._network.heal(name, peer.node)


async def converged_history(ensemble: MemoryEnsemble) -> CommittedHistory:
    """Return the committed history, read from the logs of all peers, with the tree that they now hold."""
    tree = await converged_tree(ensemble)
    disks = [ensemble.peers[peer].disk for peer in ensemble.running()]
    truth = CommittedHistory(await read_logs(*disks, committed=set(ensemble.safety.history)), tree)
    trees.check_matches_model(truth)
    return truth


async def perform(
    kind: type[Workload], seed: int, trouble: Trouble | None = None, *, seconds: float = 30.0
) -> tuple[ClientHistory, CommittedHistory]:
    """Run one workload for ``seconds`` with ``trouble`` in the middle, and run all checks."""
    network = MemoryNetwork()
    async with open_ensemble(network, seed=seed, flush_latency_s=FLUSH_S) as ensemble:
        await ensemble.wait_serving()
        scene = EnsembleScene(ensemble, network, seed)
        workload = kind(scene)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(workload.run)
            await trio.sleep(seconds / 3)
            if trouble is not None:
                await trouble(ensemble)
            await trio.sleep(seconds * 2 / 3)
            scene.over = True
        truth = await converged_history(ensemble)
    check_history(scene.history, truth)
    workload.check(truth)
    return scene.history, truth


async def leader_crash(ensemble: MemoryEnsemble) -> None:
    """Crash the leader and restart it."""
    leader = await ensemble.wait_serving()
    await ensemble.crash(leader)
    await trio.sleep(5)
    await ensemble.start(leader)
    await ensemble.wait_serving()
