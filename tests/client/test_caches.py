"""Caches converge to the server's tree despite lost connections, leader changes and expired sessions."""

from functools import partial
from random import Random

import anyio
import pytest
import trio

from tests.client.ensembles import inject_faults, simulated_with_clients
from tests.client.servers import backend, place, use
from tests.client.traffic import Traffic
from trioquorum.client import Client
from trioquorum.client.recipes import ChildrenCache, TreeCache
from trioquorum.errors import Code, RequestFailed
from trioquorum.testing import open_ensemble
from trioquorum.testing.zookeeper import fetch_tree
from trioquorum.wire.records import Op
from trioquorum_transports.memory import MemoryNetwork

__all__ = ["backend", "place"]

PATHS = [f"/t{a}{b}" for a in ("", "/x", "/y", "/y/z") for b in ("/a", "/b", "/c")]


async def scribble(client, random, until_s):
    """Create, change and delete znodes at random, ignoring failures."""
    number = 0
    for path in ("/t", "/t/x", "/t/y", "/t/y/z"):
        await client.ensure(path)
    while trio.current_time() < until_s:
        path, number = random.choice(PATHS), number + 1
        data = b"%d" % number
        calls = [partial(client.create, path, data), partial(client.set, path, data), partial(client.delete, path)]
        try:
            await random.choice(calls)()
        except RequestFailed as error:
            if error.code is Code.SESSIONEXPIRED:
                return
        await trio.sleep(random.expovariate(20))


async def become_equal(client, tree, path="/t"):
    """Check that the cache matches the servers soon after the faults and writes have ended."""
    await client.sync(path)
    wanted = {path: (await client.get(path))[0], **await fetch_tree(client, path)}
    with trio.move_on_after(10):
        while {each: node.data for each, node in tree.nodes.items()} != wanted:
            await tree.changed()
    assert {each: node.data for each, node in tree.nodes.items()} == wanted


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_tree_cache_converges_across_leader_crashes(seed):
    async def scene(ensemble, clients):
        until_s = trio.current_time() + 15
        reported = {}
        await clients[0].ensure("/t")
        async with (
            TreeCache(clients[0], "/t", on_change=reported.__setitem__).kept() as tree,
            trio.open_nursery() as tasks,
        ):
            tasks.start_soon(scribble, clients[1], Random(seed), until_s)
            await inject_faults(ensemble, Random(seed), until_s)
            await trio.sleep(2)
            await become_equal(clients[2], tree)
            assert tree.fresh
            assert {path: node for path, node in reported.items() if node is not None} == tree.nodes
            for path, node in tree.nodes.items():
                assert (await clients[2].get(path))[1] == node.stat
                assert sorted(await clients[2].get_children(path)) == tree.children(path)

    simulated_with_clients(seed, scene)


@pytest.mark.sampled(3)
@pytest.mark.realtime
def test_cache_survives_session_expiry(backend, place):
    async def scene(client: Client) -> None:
        async with TreeCache(client, "/").kept() as tree:
            await anyio.to_thread.run_sync(place.expire, client)
            await client.retry(client.ensure, "/a")
            while "/a" not in tree.nodes or not tree.fresh:
                await tree.changed()
            await client.retry(client.ensure, "/b")
            while "/b" not in tree.nodes:
                await tree.changed()

    use(backend, place, scene)


@pytest.mark.parametrize("outage_s", [1, 30], ids=["reconnect", "expiry"])
async def test_cache_reads_its_tree_once_after_an_outage(outage_s, autojump_clock):
    async with open_ensemble(network := MemoryNetwork(), peers=1) as ensemble:
        traffic = Traffic(network, "peer1")
        async with ensemble.client(node="observed", observer=traffic, renew=True) as client:
            for path in PATHS:
                await client.create(path, parents=True)
            async with TreeCache(client, "/t") as tree:
                session = client.session
                network.cut("observed", "peer1")
                traffic.disconnect()
                await trio.sleep(outage_s)
                traffic.ops.clear()
                network.heal_all()
                await trio.sleep(30)
                assert (tree.fresh, client.session != session) == (True, outage_s == 30)
                assert traffic.ops.count(Op.GET_CHILDREN) == len(tree.nodes)
                assert traffic.ops.count(Op.GET_DATA) <= len(tree.nodes) + 1


@pytest.mark.sampled(3)
@pytest.mark.realtime
def test_session_bound_cache_fails_on_expiry(backend, place):
    async def scene(client: Client) -> None:
        async with TreeCache(client.this_session(), "/").kept() as tree:
            assert "/" in tree.nodes
            await anyio.to_thread.run_sync(place.expire, client)
            await anyio.sleep(20)

    with pytest.raises(RequestFailed) as failed:
        use(backend, place, scene)
    assert failed.value.code is Code.SESSIONEXPIRED


@pytest.mark.sampled(3)
@pytest.mark.realtime
def test_cache_of_missing_path_tracks_creation(backend, place):
    async def scene(client: Client) -> None:
        async with TreeCache(client, "/a").kept() as tree, ChildrenCache(client, "/").kept() as children:
            assert not tree.nodes
            await client.ensure("/a/b/c")
            await client.set("/a/b/c", b"1")
            while len(tree.nodes) < 3 or tree.nodes["/a/b/c"].data != b"1":
                await tree.changed()
            while "/a" not in children.nodes or not children.fresh:
                await children.changed()
            assert (sorted(children.nodes), children.children("/")) == (["/", "/a"], ["a"])
            _, stat = await client.get("/a")
            while children.nodes["/a"].stat != stat:  # It says how many children it has.
                await children.changed()
            await client.transaction().delete("/a/b/c").delete("/a/b").delete("/a").commit()
            while tree.nodes or len(children.nodes) > 1:
                await (tree if tree.nodes else children).changed()

    use(backend, place, scene)


@pytest.mark.realtime
def test_caches_of_same_path_are_independent(backend, place):
    async def scene(client: Client) -> None:
        async with TreeCache(client, "/").kept() as first:
            async with TreeCache(client, "/").kept():
                pass
            await client.create("/a")
            while "/a" not in first.nodes:
                await first.changed()

    use(backend, place, scene)
