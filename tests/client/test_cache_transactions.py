"""A cache shows all changes of a transaction or none, and still advances under a constant writer."""

import os
import signal
import threading
from itertools import count

import pytest
import trio

from tests.client.traffic import open_clients
from trioquorum.client import blocking
from trioquorum.client.recipes import TreeCache
from trioquorum.testing import ZooKeeper
from trioquorum.testing.seeded import run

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
                    assert not cache.fresh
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
