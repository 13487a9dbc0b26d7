"""Consumers of a queue whose ACLs or quota do not let them record a delivery."""

from contextlib import suppress

import anyio
import pytest
import trio

from tests.client.request_counts import play
from tests.client.servers import place as place, use
from trioquorum.client import Acl, NoAuthError, Perm, RequestFailed
from trioquorum.client.lifecycle import CLOSE_TIMEOUT_MS
from trioquorum.client.recipes import Queue, delivery_count
from trioquorum.errors import Code
from trioquorum.wire.records import Op


async def put_restricted(client, data, perms):
    await client.ensure("/q/entries")
    return await client.create("/q/entries/entry-100-", data, acl=[Acl(perms, "world", "anyone")], sequence=True)


async def take_and_cancel(queue):
    with anyio.CancelScope() as scope:
        async with queue.taken(timeout=0):
            scope.cancel()
            await anyio.sleep_forever()


@pytest.mark.sampled(5)
@pytest.mark.realtime
@pytest.mark.parametrize("extra", [0, Perm.WRITE, Perm.CREATE, Perm.DELETE, Perm.CREATE | Perm.WRITE])
def test_consumer_without_a_limit_only_needs_to_read_the_entry(extra, place):
    async def scene(client):
        path, queue = await put_restricted(client, b"job", Perm.READ | extra), Queue(client, "/q")
        await take_and_cancel(queue)
        assert (await client.exists(path)).version == 0, "it has cancelled a delivery that it had not counted"
        async with queue.taken(timeout=5) as data:
            assert (data, delivery_count()) == (b"job", 1)
        assert await queue.size() == 0

    use("trio", place, scene)


def test_consumer_with_a_limit_refuses_an_entry_that_it_cannot_count():
    async def scenario(scene):
        async with scene.client() as client:
            await put_restricted(client, b"job", Perm.READ)
            with pytest.raises(NoAuthError):
                await take_and_cancel(Queue(client, "/q", max_deliveries=3))
            assert await client.get_children("/q/taken") == []

    play(scenario)


def test_unrecorded_delivery_follows_the_recorded_ones():
    async def scenario(scene):
        async with scene.client() as client:
            path, queue, counts = await put_restricted(client, b"job", Perm.ALL), Queue(client, "/q"), []
            for perms in (Perm.ALL, Perm.READ | Perm.ADMIN, Perm.READ | Perm.ADMIN, Perm.ALL, Perm.ALL):
                await client.set_acl(path, [Acl(perms, "world", "anyone")])
                with suppress(ValueError):
                    async with queue.taken():
                        counts.append(delivery_count())
                        raise ValueError
            assert counts == [1, 2, 2, 2, 3]

    play(scenario)


@pytest.mark.slow
def test_competing_consumers_take_each_read_only_entry_once():
    async def scenario(scene):
        async def work(data):
            done.append(int(data))

        async def consume(node):
            async with scene.client(node) as client:
                await Queue(client, "/q").run(work)

        async with scene.client() as client:
            done = []
            for number in range(30):
                await put_restricted(client, b"%d" % number, Perm.READ)
            for number in range(6):
                scene.tasks.start_soon(consume, f"worker-{number}")
            await trio.sleep(2)
            assert sorted(done) == list(range(30))

    play(scenario)


@pytest.mark.parametrize("limit", [None, 3])
def test_queue_at_the_hard_quota_of_its_entries_drains_without_a_limit(limit):
    async def scenario(scene):
        async with scene.client() as client:
            await (queue := Queue(client, "/q", max_deliveries=limit)).put_all([b"a", b"b"])
            await client.ensure(quota := "/zookeeper/quota/q/entries")
            await client.create(f"{quota}/zookeeper_limits", b"count=-1,bytes=-1=;countHardLimit=3")
            await client.create(f"{quota}/zookeeper_stats", b"count=0,bytes=0")
            with pytest.raises(RequestFailed, check=lambda error: error.code is Code.QUOTAEXCEEDED):
                await (queue.put(b"c") if limit is None else take_and_cancel(queue))
            for expected in (b"a", b"b"):
                async with Queue(client, "/q").taken(timeout=0) as data:
                    assert data == expected

    play(scenario)


@pytest.mark.parametrize("limit", [None, 3])
def test_queue_that_producers_have_filled_to_its_hard_quota_drains(limit):
    async def scenario(scene):
        async with scene.client() as client:
            with pytest.raises(TimeoutError):  # An idle consumer creates the znodes that it needs later.
                await take_and_cancel(Queue(client, "/q"))
            await client.ensure(quota := "/zookeeper/quota/q")
            await client.create(f"{quota}/zookeeper_limits", b"count=-1,bytes=-1=;countHardLimit=6")
            await client.create(f"{quota}/zookeeper_stats", b"count=0,bytes=0")
            await (queue := Queue(client, "/q", max_deliveries=limit)).put_all([b"a", b"b"])
            await trio.sleep(1)
            with pytest.raises(RequestFailed, check=lambda error: error.code is Code.QUOTAEXCEEDED):
                await queue.put(b"c")
            for expected in (b"a", b"b"):
                async with queue.taken(timeout=0) as data:
                    assert data == expected

    play(scenario)


def test_close_does_not_wait_for_a_claim_that_the_server_never_answers():
    async def scenario(scene):
        async def consume():
            with suppress(RequestFailed):
                await queue.run(pytest.fail)

        async with scene.client() as client:
            await (queue := Queue(client, "/q")).put(b"job")
            await trio.sleep(1)
            scene.on_sent = lambda request: request.op == Op.MULTI and scene.cut("client")
            scene.tasks.start_soon(consume)
            await trio.sleep(0.1)
            assert scene.requests[-1].op == Op.MULTI
            with trio.fail_after(CLOSE_TIMEOUT_MS / 1000):
                await client.close()

    play(scenario)
