"""A partition's members keep their items where they can, also if their lists differ."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from random import Random

import anyio
import pytest
import trio

from tests.client.kit import BACKENDS
from tests.client.request_counts import SESSION_TIMEOUT_MS, play
from tests.kit.launcher import WITHIN_S
from trioquorum.client import SessionExpiredError, blocking, connect_tcp
from trioquorum.client.recipes import Partition
from trioquorum.errors import LocalProtocolError
from trioquorum.wire.records import Op

SETTLE_S = 2


def shards(count):
    return [f"shard-{number}" for number in range(count)]


class Group:
    """Members with a client each. ``started`` has every item whose work has started since the latest ``settle``."""

    def __init__(self, scene):
        self.owners, self.started = {}, []
        self._scene, self._partitions = scene, {}

    async def join(self, name, items):
        async def run(*, task_status):
            async with self._scene.client(name) as client:
                self._partitions[name] = Partition(client, "/shards", items, name=name)
                task_status.started()
                with suppress(SessionExpiredError):
                    await self._partitions[name].run(partial(self._work, name))

        await self._scene.tasks.start(run)

    def leave(self, name):
        self._partitions[name].stop()

    async def _work(self, name, item):
        assert item not in self.owners
        self.owners[item] = name
        self.started.append(item)
        try:
            await trio.sleep_forever()
        finally:
            del self.owners[item]

    async def settle(self, seconds=SETTLE_S):
        """Wait, and return the items that have started since the previous call."""
        await trio.sleep(seconds)
        started, self.started = self.started, []
        return sorted(started)

    def items_of(self, name):
        return sorted(item for item, owner in self.owners.items() if owner == name)


async def start_group(scene, names, items):
    group = Group(scene)
    for name in names:
        await group.join(name, items)
    await group.settle()
    return group


@pytest.mark.parametrize("leaving", "ad")
def test_departure_and_join_interrupt_only_the_items_that_move(leaving):
    async def scenario(scene):
        group = await start_group(scene, "abcd", shards(24))
        orphans = group.items_of(leaving)
        group.leave(leaving)
        assert await group.settle() == orphans
        assert sorted(len(group.items_of(name)) for name in "abcd") == [0, 8, 8, 8]
        await group.join("e", shards(24))
        assert await group.settle() == group.items_of("e")
        assert sorted(len(group.items_of(name)) for name in "abcde") == [0, 6, 6, 6, 6]

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), [(8, 12), (12, 8)])
def test_every_listed_item_has_an_owner_at_each_step_of_a_rolling_deploy(old, new):
    async def scenario(scene):
        group, lists = await start_group(scene, "abc", shards(old)), dict.fromkeys("abc", old)
        for name in "abc":
            group.leave(name)
            await group.join(name.upper(), shards(new))
            lists[name.upper()] = new
            del lists[name]
            await group.settle()
            assert group.owners.keys() == set(shards(max(lists.values())))
            assert all(item in shards(lists[owner]) for item, owner in group.owners.items())
        loads = [len(group.items_of(name)) for name in "ABC"]
        assert max(loads) - min(loads) <= 1

    play(scenario)


def test_items_move_while_the_first_member_is_dead_and_its_session_has_not_expired():
    async def scenario(scene):
        group = await start_group(scene, "abc", shards(6))
        orphans = group.items_of("c")
        scene.cut("a")
        group.leave("c")
        assert set(await group.settle(1)) < set(orphans)  # The others were assigned to the dead member.
        assert len(group.items_of("b")) == 3
        await group.settle(2 * SESSION_TIMEOUT_MS / 1000)
        assert group.items_of("b") == shards(6)

    play(scenario)


def test_members_follow_the_rule_of_kazoo_while_it_is_present_and_keep_their_items_when_it_leaves():
    async def scenario(scene):
        group = await start_group(scene, "ac", list("uvwxyz"))
        async with scene.client() as other:
            await other.create(f"/shards/party/{'0' * 32}-b", b"b", ephemeral=True)
            await group.settle()
            assert group.owners == {"u": "a", "x": "a", "w": "c", "z": "c"}
        assert await group.settle() == ["v", "y"]

    play(scenario)


@pytest.mark.parametrize("damage", ["deleted", "overwritten"])
def test_damaged_assignment_is_replaced(damage):
    async def scenario(scene):
        group = await start_group(scene, "ab", shards(4))
        async with scene.client() as other:
            path = "/shards/assignment"
            await (other.delete(path) if damage == "deleted" else other.set(path, b"{"))
        await group.settle()
        assert [len(group.items_of(name)) for name in "ab"] == [2, 2]

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("members", "items"), [(4, 8), (4, 96), (16, 32)])
def test_requests_of_a_rebalance_grow_with_the_members_and_the_moved_items(members, items):
    async def scenario(scene):
        group = await start_group(scene, [f"m{number}" for number in range(members)], shards(items))
        async with scene.counting() as requests:
            group.leave("m0")  # Its successor as the first member must read all lists.
        assert len(await group.settle()) == items // members
        assert len(requests) <= 8 * members + 8 * items // members
        assert sum(each.op == Op.SET_DATA for each in requests) == 1

    play(scenario)


def test_list_above_the_request_limit_is_refused():
    async def scenario(scene):
        async with scene.client() as client:
            with pytest.raises(LocalProtocolError, match="exceeds the server limit"):
                await Partition(client, "/shards", [Random(0).randbytes(2**20).hex()]).run(print)

    play(scenario)


@pytest.mark.realtime
@pytest.mark.parametrize("backend", BACKENDS)
def test_stop_cancels_the_work_and_waits_for_its_cleanup(backend, server, path):
    async def main():
        async def work(item):
            started.append(item)
            if len(started) == 2:
                partition.stop()
            try:
                await anyio.sleep_forever()
            finally:
                with anyio.CancelScope(shield=True):
                    await client.create(f"{path}/saved-{item}")

        async with connect_tcp(server.hosts) as client:
            partition, started = Partition(client, path, ["a", "b"]), []
            partition.stop()
            await partition.run(work)
            assert started == []
            await partition.run(work)
            assert await client.get_ephemerals() == []
            assert {"saved-a", "saved-b"} < set(await client.get_children(path))

    anyio.run(main, backend=backend)


@pytest.mark.realtime
def test_blocking_stop_marks_the_items_as_lost_and_waits_for_their_threads(client, path):
    partition, started = blocking.Partition(client, path, ["a", "b"]), threading.Barrier(3)

    def work(item):
        started.wait(WITHIN_S)
        try:
            item.sleep(WITHIN_S)
        finally:
            client.create(f"{path}/saved-{item}")

    partition.stop()
    partition.run(work)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(partition.run, work)
        started.wait(WITHIN_S)
        partition.stop()
        assert running.result(WITHIN_S) is None
    assert client.get_ephemerals() == []
    assert {"saved-a", "saved-b"} < set(client.get_children(path))
