"""Recipes leave neither watches nor znodes behind, wherever they are cancelled, and the leader's sweeps keep pace."""

from contextlib import asynccontextmanager, suppress
from itertools import product

import pytest
import trio

from tests.ageing.old_data import OLD_PATHS, SNAPSHOT_NAME, make_snapshot
from tests.ageing.workload import BATCH, USES, delete_user_data, make_path
from tests.kit.samples import sample
from trioquorum.client import NoAuthError, SessionExpiredError, TimedOut, blocking, recipes
from trioquorum.client.recipes.queue_index import sort_key
from trioquorum.config import Settings
from trioquorum.events import Committed, Proposed
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing import ZooKeeper, open_ensemble
from trioquorum.wire.records import Acl, Perm
from trioquorum_transports.memory import MemoryNetwork

ROUND_TRIP_S = 0.002
SWEEPS_S = 5
"""Time for the server to delete nested containers."""


@asynccontextmanager
async def open_server(disk=None, **settings):
    """Yield a standalone server and two clients."""
    network, settings = MemoryNetwork(), Settings(**{"container_check_interval_ms": 1000} | settings)
    network.delay("client", "peer1", ROUND_TRIP_S / 2)
    make_disk = disk and (lambda _: disk)
    async with (
        open_ensemble(network, peers=1, alone=True, settings=settings, disk=make_disk) as server,
        server.client() as first,
        server.client() as second,
    ):
        yield server, (first, second)


def list_paths(server, peer=1):
    tree = server.peers[peer].database.tree
    return sorted(path for path in tree.nodes if path != "/" and not path.startswith("/zookeeper"))


def count_watches(server):
    return server.peers[1].database.tree.watches.count


CASES = list(product(USES, ("", "/apps/shop")))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("name", "chroot"), sample(CASES, quick=[("Barrier", "/apps/shop"), ("Members", "")], long=[("DoubleBarrier", "")])
)
async def test_cancelled_use_leaves_nothing(name, chroot, autojump_clock):
    async with open_server() as (server, clients):
        clients = [client.below(chroot or "/") for client in clients]
        for path in ("/data", "/orders"):
            await clients[0].ensure(path)
        before = list_paths(server)
        for round_trips in (*range(80), 10_000):
            path = make_path(name, round_trips)
            with trio.move_on_after((round_trips + 0.25) * ROUND_TRIP_S) as scope:
                await USES[name](clients, path)
            await trio.sleep(20 * ROUND_TRIP_S)
            assert count_watches(server) == 0, f"cancelled after {round_trips} round trips"
            await delete_user_data(clients[0], name, path)
            if not scope.cancelled_caught:
                break
        assert not scope.cancelled_caught
        await trio.sleep(SWEEPS_S)
        assert list_paths(server) == before


@pytest.mark.parametrize("other_wait", ["barrier", "cache"])
async def test_ended_wait_keeps_the_watch_of_another_task(other_wait, autojump_clock):
    async with open_server() as (_, (client, operator)):
        barrier = recipes.Barrier(client, "/gate")
        await barrier.close()

        async def time_out_and_open():
            with trio.move_on_after(1):
                await barrier.wait()
            await trio.sleep(1)
            await operator.delete("/gate")

        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(time_out_and_open)
                if other_wait == "barrier":
                    await barrier.wait()
                else:
                    async with recipes.NodeCache(client, "/gate") as cache:
                        while cache.nodes:
                            await cache.changed()
        assert await client.exists("/gate") is None


@pytest.mark.slow
@pytest.mark.parametrize("chroot", ["", "/apps/shop"])
@pytest.mark.parametrize("existing", ["", "/a", "/a/b", "/a/b/c/lock"])
async def test_only_a_created_path_is_deleted_and_never_its_ancestors(existing, chroot, autojump_clock):
    async with open_server() as (server, clients):
        client, tokens = clients[0].below(chroot or "/"), []
        if existing:
            await client.ensure(existing)
        for _ in range(2):
            async with recipes.Lock(client, "/a/b/c/lock") as handle:
                tokens.append(handle.fencing_token)
            await trio.sleep(SWEEPS_S)
            assert list_paths(server)[-1] == chroot + max(existing, "/a/b/c")
        assert tokens[0] < tokens[1]


@pytest.mark.slow
async def test_lock_is_acquired_while_its_directory_is_swept(autojump_clock):
    async with open_server(container_check_interval_ms=3) as (server, clients):
        holders, tokens = [], []

        async def take_turns(client, pause_s):
            for _ in range(30):
                async with recipes.Lock(client, "/a/lock") as handle:
                    assert not holders
                    holders.append(client)
                    tokens.append(handle.fencing_token)
                    await trio.sleep(ROUND_TRIP_S)
                    holders.pop()
                await trio.sleep(pause_s)

        async with trio.open_nursery() as nursery:
            for client, pause_s in zip(clients, (0.017, 0.022), strict=True):
                nursery.start_soon(take_turns, client, pause_s)
        await trio.sleep(0.1)
        assert tokens == sorted(set(tokens))
        assert (list_paths(server), count_watches(server)) == (["/a"], 0)


BLOCKS = {
    "Lock": lambda client, path: recipes.Lock(client, f"{path}/lock").held(),
    "Semaphore": lambda client, path: recipes.Semaphore(client, path, 1, names="curator").held(),
    "Members": lambda client, path: recipes.Members(client, path).joined(),
    "DoubleBarrier": lambda client, path: recipes.DoubleBarrier(client, path, 1).together(),
}


@pytest.mark.parametrize("name", BLOCKS)
async def test_directory_that_another_client_has_ensured_is_kept(name, autojump_clock):
    """The creator of a directory cannot see that another client has ensured it, or watches it."""
    async with open_server() as (server, (other, _)):
        async with server.client() as own, BLOCKS[name](own, "/accounts/7"):
            await other.ensure("/accounts/7")
        await trio.sleep(SWEEPS_S)
        assert await other.create("/accounts/7/history") == "/accounts/7/history"


@pytest.mark.parametrize(("name", "suffix"), [("Members", ""), ("DoubleBarrier", ""), ("Partition", "/party")])
async def test_path_of_a_group_outlives_its_last_member(name, suffix, autojump_clock):
    """kazoo's ``ChildrenWatch`` ends for good if its path is deleted, and its ``DoubleBarrier`` no longer waits."""
    async with open_server() as (server, _):
        async with server.client() as client:
            await USES[name]((client, client), "/services/api")
            await trio.sleep(SWEEPS_S)
        assert f"/services/api{suffix}" in list_paths(server)


async def test_denied_ancestor_raises_the_specific_error(autojump_clock):
    async with open_server() as (_, (client, _)):
        await client.create("/denied", acl=[Acl(Perm.READ, "world", "anyone")])
        with pytest.raises(NoAuthError, match=r"NOAUTH: /denied/a$"):
            await recipes.Lock(client, "/denied/a/lock").acquire()


async def test_give_up_keeps_the_lease_of_another_holder(autojump_clock):
    async with open_server() as (server, (client, _)):
        lease = recipes.TimedLease(client, "/jobs/daily")
        assert await lease.take("a", 60)
        assert not await lease.give_up("b")
        await trio.sleep(SWEEPS_S)
        assert await lease.holder() == "a"
        await trio.sleep(60)
        assert not await lease.give_up("a")
        await trio.sleep(SWEEPS_S)
        assert list_paths(server) == ["/jobs"]


async def test_queue_order_across_the_last_sequence_number(autojump_clock):
    """kazoo sorts by name. Release 0.1.0 sorts by the sequence number, and then by name."""
    async with open_server(MemoryDisk({SNAPSHOT_NAME: make_snapshot()})) as (_, (client, _)):
        queue, entries = recipes.Queue(client, OLD_PATHS["Queue"]), f"{OLD_PATHS['Queue']}/entries"
        await queue.put_all(BATCH)
        await queue.put(b"single")
        await queue.put_all(BATCH)
        names = await client.get_children(entries)
        for key in (str, lambda name: (int(name[-10:]), name), sort_key):
            values = [(await client.get(f"{entries}/{name}"))[0] for name in sorted(names, key=key)]
            assert values == [*BATCH, b"single", *BATCH]


def test_queue_order_with_the_negative_numbers_of_zookeeper():
    numbers = (2**31 - 2, 2**31 - 1, -(2**31), 1 - 2**31, 2 - 2**31, 2**31 - 1)
    names = [f"entry-100-unique-{index}-{number:010d}" for index, number in enumerate(numbers)]
    assert sorted(names, key=sort_key) == names


async def create_emptied_containers(client, number):
    for first in range(0, number, 100):
        async with client.transaction() as batch:
            for key in range(first, min(first + 100, number)):
                batch.create(f"/{key}", container=True).create(f"/{key}/child").delete(f"/{key}/child")


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(("per_minute", "deleted"), [(None, 1200), (10_000, 170), (60, 1)])
async def test_deletions_in_one_second(per_minute, deleted, autojump_clock):
    """10,000 is the default of ZooKeeper and of release 0.1.0, and applies like any other explicit value."""
    settings = {"container_check_interval_ms": 10_000}
    if per_minute is not None:
        settings["container_deletions_per_minute_max"] = per_minute
    async with open_server(MemoryDisk(flush_latency_s=0.05), **settings) as (server, (client, _)):
        await create_emptied_containers(client, 1200)
        zxids, in_flight = {"proposed": client.last_zxid, "committed": client.last_zxid}, []

        def count_in_flight(_, event):
            if isinstance(event, Proposed):
                zxids["proposed"] = event.last_zxid
            elif isinstance(event, Committed):
                zxids["committed"] = event.zxid
            in_flight.append(zxids["proposed"] - zxids["committed"])

        server.subscribe(count_in_flight)
        await server.wait_until(lambda: any(in_flight))
        await trio.sleep(0.99)
        assert 1200 - len(list_paths(server)) == deleted
        assert max(in_flight) <= 500


@pytest.mark.parametrize("peers", [1, 3])
async def test_terms_shorter_than_the_interval_sweep(peers, autojump_clock):
    async with open_ensemble(MemoryNetwork(), peers=peers, alone=peers == 1) as ensemble:
        async with ensemble.client() as client:
            await create_emptied_containers(client, 3)
        await ensemble.stop()
        await ensemble.start()
        await trio.sleep(10)
        assert list_paths(ensemble) == []


async def test_timed_out_lock_waits_leave_no_watch_while_the_holder_stays(autojump_clock):
    async with open_server() as (server, (holder, waiter)), recipes.Lock(holder, "/lock"):
        before = count_watches(server)
        with pytest.raises(TimedOut):
            await recipes.Lock(waiter, "/lock").held(timeout=1).__aenter__()
        await trio.sleep(1)
        assert count_watches(server) == before


@pytest.mark.realtime
def test_test_server_deletes_ttl_znodes_promptly():
    with ZooKeeper(settings={"extended_types_enabled": True}) as zookeeper, blocking.Client(zookeeper.hosts) as client:
        client.create("/short-lived", ttl_ms=200)
        assert blocking.Barrier(client, "/short-lived").wait(timeout=20), "too slow"


@pytest.mark.sampled(8)
@pytest.mark.parametrize("is_changed_first", [False, True])
@pytest.mark.parametrize("half_trips", range(8))
async def test_lock_whose_znode_is_deleted_leaves_no_watch(half_trips, is_changed_first, autojump_clock):
    """The operator deletes the znode before it is first watched, or before it is watched again after a change."""
    async with open_server() as (server, (client, _)), server.client(node="operator") as operator:
        await client.ensure("/lock")

        async def delete_first_znode():
            while not (names := await operator.get_children("/lock")):  # noqa: ASYNC110 - a watch would be counted
                await trio.sleep(ROUND_TRIP_S / 4)
            await trio.sleep(half_trips * ROUND_TRIP_S / 2)
            if is_changed_first:
                await operator.set(f"/lock/{names[0]}", b"changed")
            await operator.delete(f"/lock/{names[0]}")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(delete_first_znode)
            with suppress(SessionExpiredError):
                async with recipes.Lock(client, "/lock"):
                    await trio.sleep(1)
        await trio.sleep(1)
        assert count_watches(server) == 0
