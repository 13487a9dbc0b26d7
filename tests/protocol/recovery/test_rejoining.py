"""A learner never refuses the leader that it has served under, however soon its role ended."""

import pytest
import trio

from trioquorum.server.peer.membership.members import Members
from trioquorum.testing import open_ensemble
from trioquorum.testing.network import node_name as node
from trioquorum_transports.memory import MemoryNetwork


@pytest.mark.parametrize("victim", [1, 4], ids=["follower", "observer"])
async def test_role_ends_before_its_term_is_recorded(autojump_clock, monkeypatch, victim):
    network = MemoryNetwork()
    async with open_ensemble(network, observers=1) as ensemble:
        await ensemble.wait_serving()
        await ensemble.crash()
        await ensemble.start(*{1, 2, 3, 4} - {victim})
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as client:
            await client.create("/in-the-new-epoch")
        await trio.sleep(5)

        async def interrupted(*_):
            monkeypatch.undo()
            network.break_links(node(victim), node(leader))
            await trio.sleep_forever()

        monkeypatch.setattr(Members, "record_established", interrupted)
        await ensemble.start(victim)
        await trio.sleep(5)
        assert Members.record_established is not interrupted
        assert await ensemble.wait_serving(within_s=5) == leader
