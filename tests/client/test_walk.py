"""Subtree operations: which znodes are kept and which are deleted."""

import pytest
import trio

from tests.kit.launcher import WITHIN_S
from trioquorum.client import connect_tcp
from trioquorum.client.walk import remove_tree, walk
from trioquorum.testing import ZooKeeper

pytestmark = pytest.mark.realtime


def test_remove_tree_keeps_excluded_nodes_and_ancestors(zookeeper):
    async def main() -> None:
        with trio.fail_after(WITHIN_S):
            async with connect_tcp(zookeeper.hosts) as client:
                for path in ("/top/kept/mine/deep", "/top/kept/other", "/top/gone/other"):
                    await client.ensure(path)
                await remove_tree(client, "/top", without=lambda path: path.endswith("/mine"))
                assert await walk(client, "/top") == ["/top", "/top/kept", "/top/kept/mine", "/top/kept/mine/deep"]
                await remove_tree(client, "/top")
                assert await walk(client, "/top") == []

    trio.run(main)


def test_oversized_batch_is_halved_without_being_sent_again(caplog):
    async def main() -> None:
        async with connect_tcp(server.hosts, on_state=states.append) as client:
            await client.create("/top")
            await client.map(client.create, [f"/top/{number:0100}" for number in range(120)])
            await client.delete("/top", recursive=True)
            assert await client.get_children("/") == ["zookeeper"]

    states = []
    with ZooKeeper(settings={"limits": {"client_frame_bytes_max": 10_000}}) as server:
        trio.run(main)
    assert sum(state.connected for state in states) == 2
    assert "interrupted write" not in caplog.text
