"""A cache shows all changes of a transaction or none, and still advances under a constant writer."""

import os
import signal
import threading
from bisect import bisect
from itertools import count, product
from random import Random

import pytest
import trio

from tests.client.traffic import open_clients
from tests.kit.samples import sample
from trioquorum.client import blocking
from trioquorum.client.recipes import TreeCache
from trioquorum.limits import Limits
from trioquorum.testing import ZooKeeper, open_ensemble
from trioquorum.testing.seeded import run
from trioquorum_transports.memory import MemoryNetwork

PATHS = ["/t/a", "/t/b", "/t/b/c", "/t/b/c/d", "/t/b/c/d/e", "/t/b/c/d/e/f"]


def write_all(client, paths, number):
    batch = client.transaction()
    for path in paths:
        (batch.set if number else batch.create)(path, b"%d" % number)
    return batch.commit()


def find_values(nodes):
    return {node.data for path, node in nodes.items() if path not in ("/t", "/t/busy")}


async def write_constantly(client, paths):
    for number in count(1):
        await client.set(paths[number % len(paths)], b"%d" % number)
        await trio.sleep(0.0002)


@pytest.mark.parametrize("situation", ["quiet", "disconnected", pytest.param("busy", marks=pytest.mark.slow)])
def test_callback_sees_whole_transactions(situation):
    async def main():
        seen = []
        async with open_clients() as (client, traffic, other), trio.open_nursery() as tasks:
            await write_all(other, ["/t", "/t/busy", *PATHS], 0)
            cache = TreeCache(client, "/t", on_change=lambda *_: seen.append(find_values(cache.nodes)))
            async with cache:
                if situation == "busy":
                    tasks.start_soon(write_constantly, other, ["/t/busy"])
                for number in range(1, 6):
                    if situation == "disconnected":
                        traffic.disconnect()
                    await write_all(other, PATHS, number)
                    while find_values(cache.nodes) != {b"%d" % number}:
                        await cache.changed()
            tasks.cancel_scope.cancel()
        assert {len(each) for each in seen} == {1}

    run(0, main)


async def write_busy_pair(client):
    for number in count(1):
        await write_all(client, ["/t/busy/1", "/t/busy/2"], number)
        await trio.sleep(0.0003)


async def write_each_in_turn(client):
    await write_constantly(client, [f"/t/busy/{number}" for number in range(1, 9)])


async def take_short_locks(client):
    while True:
        path = await client.create("/t/busy/lock-", sequence=True)
        await trio.sleep(0.0004)
        await client.delete(path)


async def write_one(client):
    await write_constantly(client, ["/t/busy/1"])


NOISES = [write_one, write_busy_pair, write_each_in_turn, take_short_locks]
SHARED = {
    "a quiet znode": lambda batch: batch,
    "a busy znode": lambda batch: batch.set("/t/busy/1", b"0").set("/t/busy/2", b"0"),
}


@pytest.mark.slow
def test_cache_advances_if_the_servers_refuse_its_multi_read():
    async def main():
        async with open_ensemble(network := MemoryNetwork(), peers=1, limits=Limits(multi_read_ops_max=1)) as ensemble:
            network.delay("observed", "peer1", 0.001)
            async with ensemble.client(node="observed") as client, ensemble.client() as other:
                await write_all(other, ["/t", *PATHS], 0)
                async with trio.open_nursery() as tasks:
                    tasks.start_soon(write_constantly, other, PATHS)
                    with trio.fail_after(0.5):
                        async with TreeCache(client, "/t") as cache:
                            while min(map(int, find_values(cache.nodes))) < 400:
                                await cache.changed()
                    tasks.cancel_scope.cancel()
                assert cache.nodes.keys() == {"/t", *PATHS}

    run(0, main)


def check_transaction(nodes):
    """Check that the copy has all or nothing of each transaction of ``test_transactions_stay_whole_beside_writers``."""
    number = nodes["/t/counter"].stat.version
    assert [path for path in nodes if path.startswith("/t/only/")] == [f"/t/only/{number}"]
    assert nodes["/t/only"].stat.pzxid == nodes["/t/counter"].stat.mzxid >= nodes["/t/a"].stat.mzxid
    assert nodes["/t/a"].stat.version == number // 3
    return number


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize(("noise", "shared", "seed"), sample(list(product(NOISES, SHARED, range(5))), long=12))
def test_transactions_stay_whole_beside_writers(noise, shared, seed):
    async def main():
        copies, zxids, rng = [], [], Random(seed)
        async with open_clients() as (client, _, other), trio.open_nursery() as tasks:
            await write_all(other, ["/t", "/t/a", "/t/busy", *(f"/t/busy/{number}" for number in range(1, 9))], 0)
            await write_all(other, ["/t/counter", "/t/only", "/t/only/0"], 0)
            tasks.start_soon(noise, other)
            async with TreeCache(client, "/t", on_change=lambda *_: copies.append(dict(cache.nodes))) as cache:
                for number in range(1, 31):
                    batch = SHARED[shared](other.transaction()).set("/t/counter", b"")
                    batch.delete(f"/t/only/{number - 1}").create(f"/t/only/{number}")
                    results = await (batch if number % 3 else batch.set("/t/a", b"")).commit()
                    zxids.append(results[0].mzxid)
                    await trio.sleep(rng.uniform(0.008, 0.016))
                with trio.fail_after(0.2):
                    while cache.nodes["/t/counter"].stat.version < 30:
                        await cache.changed()
            tasks.cancel_scope.cancel()
        assert len({check_transaction(each) for each in copies}) >= 5
        for nodes in copies:
            first, second = nodes["/t/busy/1"].stat, nodes["/t/busy/2"].stat
            assert noise is not write_busy_pair or first.mzxid == second.mzxid
            if shared == "a busy znode":
                assert {bisect(zxids, it.mzxid) for it in (first, second)} == {nodes["/t/counter"].stat.version}

    run(seed, main)


@pytest.mark.slow
def test_cache_starts_and_advances_under_a_constant_writer():
    async def main():
        async with open_clients() as (client, _, other), trio.open_nursery() as tasks:
            await write_all(other, ["/t", *PATHS], 0)
            tasks.start_soon(write_constantly, other, PATHS)
            with trio.fail_after(0.2):
                async with TreeCache(client, "/t") as cache:
                    assert cache.nodes.keys() == {"/t", *PATHS}
                    while min(map(int, find_values(cache.nodes))) < 200:
                        await cache.changed()
                        numbers = sorted(map(int, find_values(cache.nodes)))
                        assert numbers[-1] - numbers[0] == len(PATHS) - 1  # The copy is one state of the tree.
            tasks.cancel_scope.cancel()

    run(0, main)


@pytest.mark.realtime
def test_signal_handler_that_interrupts_a_read_does_not_block_the_client(monkeypatch):
    def get_with_signal(*arguments, get=TreeCache.get):
        monkeypatch.undo()
        signal.raise_signal(signal.SIGUSR1)
        return get(*arguments)

    def on_signal(*_):
        client.create("/t")
        assert changed.wait(30), "the client's thread waits for the interrupted read"

    changed, previous = threading.Event(), signal.signal(signal.SIGUSR1, on_signal)
    try:
        with (
            ZooKeeper() as server,
            blocking.Client(server.hosts) as client,
            blocking.TreeCache(client, "/t", on_change=lambda *_: changed.set()) as cache,
        ):
            monkeypatch.setattr(TreeCache, "get", get_with_signal)
            assert cache.get("/t") is not None
    finally:
        signal.signal(signal.SIGUSR1, previous)


@pytest.mark.realtime
@pytest.mark.skipif(not hasattr(os, "fork"), reason="not applicable: Windows has no fork")
@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
def test_read_that_overlaps_the_restart_in_a_forked_child_does_not_block_later_reads(monkeypatch):
    changing, resume = threading.Event(), threading.Event()

    def paused_put(*arguments, put=TreeCache._put):
        changing.set()
        resume.wait(30)
        put(*arguments)

    def preempted_getpid():
        monkeypatch.undo()
        cache.get("/t")  # This stands for another thread's read, which restarts the cache.
        monkeypatch.setattr(TreeCache, "_put", paused_put)
        client.set("/t", b"changed")
        changing.wait(30)
        return os.getpid()

    with ZooKeeper() as server, blocking.Client(server.hosts) as client:
        client.create("/t")
        with blocking.TreeCache(client, "/t") as cache:
            if (child := os.fork()) == 0:
                try:
                    signal.signal(signal.SIGALRM, signal.SIG_DFL)
                    signal.alarm(10)
                    monkeypatch.setattr(os, "getpid", preempted_getpid)
                    _ = cache.fresh
                    resume.set()
                    client.sync("/t")
                    os._exit(0 if cache.get("/t").data == b"changed" else 1)
                finally:
                    os._exit(1)
            assert os.waitpid(child, 0)[1] == 0
