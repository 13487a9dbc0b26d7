"""Helpers that make the leader of an in-memory ensemble hand over, or depose it."""

from collections.abc import Callable
from contextlib import asynccontextmanager

from msgspec.structs import replace

from trioquorum.config import Settings
from trioquorum.server.peer.environment import Surroundings
from trioquorum.server.peer.leadership import Leadership
from trioquorum.simulator.java_peers import emulate_java
from trioquorum.testing import MemoryEnsemble, open_ensemble
from trioquorum_transports.memory import MemoryNetwork


def leaderships(ensemble: MemoryEnsemble) -> dict[int, Leadership]:
    """Collect each peer's leadership handle, through which a handover is requested, from its next start on."""
    found = {}
    for peer in ensemble.peers.values():
        leadership = found[peer.id] = Leadership()
        peer.surroundings = with_leadership(peer.surroundings, leadership)  # type: ignore[method-assign]
    return found


def with_leadership(surroundings: Callable[..., Surroundings], leadership: Leadership) -> Callable[..., Surroundings]:
    def made(*life: object) -> Surroundings:
        env = surroundings(*life)
        env.leadership = leadership
        return env

    return made


@asynccontextmanager
async def deposable(voters, *, java=False):
    """Yield an ensemble, its leader's side of a partition by role, and a function that deposes the leader.

    That side has a long syncLimit, so it notices the partition long after the majority has elected another leader.
    """
    network, settings = MemoryNetwork(), Settings(sync_limit_ticks=20)
    async with open_ensemble(network, peers=voters, observers=1, settings=settings, start=False) as ensemble:
        majority = range(1, voters // 2 + 2)
        minority = {"leader": voters, "observer": voters + 1} | ({"follower": 4} if voters == 5 else {})
        for peer in majority:
            ensemble.peers[peer].config = replace(ensemble.peers[peer].config, sync_limit_ticks=2)
        if java:
            emulate_java(ensemble, range(1, voters), 0)
        await ensemble.start(*reversed(ensemble.peers))
        assert await ensemble.wait_serving() == voters

        async def depose():
            ensemble.partition(list(majority), list(minority.values()))
            terms = lambda: [ensemble.peers[peer].established for peer in majority]  # noqa: E731
            await ensemble.wait_until(lambda: all(term and term.leader != voters for term in terms()))
            assert all(ensemble.peers[peer].established for peer in minority.values())

        yield ensemble, minority, depose
