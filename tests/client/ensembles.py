"""Runs client scenarios against in-memory ensembles in virtual time, and injects faults into them."""

from contextlib import AsyncExitStack

import trio

from trioquorum.config import Settings
from trioquorum.simulator.java_peers import emulate_java
from trioquorum.testing import open_ensemble
from trioquorum.testing.seeded import run
from trioquorum_transports.memory import MemoryNetwork

FAST = Settings(tick_time_ms=200)


def simulated(scene, java=(), **settings):
    """Run ``scene(ensemble, leader, *followers)``. The peers in ``java`` imitate ZooKeeper servers."""

    async def main():
        async with open_ensemble(MemoryNetwork(), settings=Settings(**settings), start=False) as ensemble:
            if java:
                emulate_java(ensemble, java, 0)
            await ensemble.start()
            leader = await ensemble.wait_serving()
            with trio.fail_after(600):
                await scene(ensemble, leader, *(peer for peer in ensemble.peers if peer != leader))

    run(0, main)


def simulated_with_clients(seed, scene, clients=3):
    """Run ``scene`` with a simulated ensemble of three and ``clients`` clients."""

    async def main():
        async with open_ensemble(MemoryNetwork(), peers=3, settings=FAST) as ensemble:
            await ensemble.wait_serving()
            async with AsyncExitStack() as stack:
                opened = [await stack.enter_async_context(ensemble.client()) for _ in range(clients)]
                await scene(ensemble, opened)

    run(seed, main)


async def inject_faults(ensemble, random, until_s):
    """Repeatedly crash or partition a random peer and restore it, until ``until_s``."""
    while trio.current_time() < until_s:
        await trio.sleep(random.uniform(0.5, 2))
        victim = random.choice([1, 2, 3])
        if random.random() < 0.5:
            await ensemble.crash(victim)
            await trio.sleep(random.uniform(0, 2))
            await ensemble.start(victim)
        else:
            ensemble.partition([victim], [peer for peer in (1, 2, 3) if peer != victim])
            await trio.sleep(random.uniform(0, 3))
            ensemble.heal()
    await ensemble.wait_serving()
