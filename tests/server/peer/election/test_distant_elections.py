"""An election ends although the voters are so far apart that a round outlasts the first resend timeout."""

from itertools import combinations

import pytest
import trio

from trioquorum.config import Settings
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("peers", [2, 3])
@pytest.mark.parametrize("delay_s", [0.08, 0.2, 0.5])
@pytest.mark.parametrize("order", [(1, 2), (2, 1)], ids=str)
async def test_bare_quorum_elects_after_staggered_restarts(autojump_clock, peers, delay_s, order):
    network = MemoryNetwork()
    for a, b in combinations(range(1, peers + 1), 2):
        network.delay(f"peer{a}", f"peer{b}", delay_s)
    async with open_ensemble(network, peers=peers, settings=Settings()) as ensemble:
        await ensemble.wait_serving()
        if peers == 3:
            await ensemble.crash(3)
        for delays in (0, 1, 4, 6, 9, 12):
            for peer in order:
                await ensemble.crash(peer)
                await ensemble.start(peer)
                await trio.sleep(delays * delay_s)
            assert await ensemble.wait_serving(within_s=30) in order
