"""The requests of puts, and of takes from a short queue."""

from collections import Counter

import pytest
import trio

from tests.client.request_counts import play
from trioquorum.client.recipes import Queue
from trioquorum.client.recipes.queue_puts import PUTS_BEFORE_REUSE
from trioquorum.wire.records import Op

JOBS = 10


async def list_receipts(client):
    return [name for name in await client.get_children("/q") if name.endswith("-put")]


async def put_series(queue):
    """Put entries until the client keeps a receipt, and return their number."""
    for _ in range(PUTS_BEFORE_REUSE + 1):
        await queue.put(b"job")
    return PUTS_BEFORE_REUSE + 1


@pytest.mark.parametrize("puts", [1, 5])
def test_worker_that_dies_soon_after_a_few_puts_leaves_no_receipt(puts):
    async def scenario(scene):
        async with scene.client("worker") as worker, scene.client() as client:
            for _ in range(puts):
                await Queue(worker, "/q").put(b"job")
            await trio.sleep(0.005)
            scene.cut("worker")
            await trio.sleep(1)
            assert await list_receipts(client) == []

    play(scenario)


def test_put_that_reuses_a_receipt_and_loses_its_reply_adds_one_entry():
    async def scenario(scene):
        async with scene.client() as client:
            size = await put_series(queue := Queue(client, "/q"))
            scene.lose_reply("client", 1)
            await queue.put(b"job")
            await trio.sleep(1)
            assert (await queue.size(), await list_receipts(client)) == (size + 1, [])

    play(scenario)


@pytest.mark.parametrize("producers", [1, 3])
def test_put_in_a_series_is_one_request_as_with_kazoo(producers):
    async def scenario(scene):
        async def produce():
            for _ in range(2 * JOBS):
                await Queue(client, "/q").put(b"job")

        async with scene.client() as client:
            await client.ensure("/q/entries")
            async with scene.counting() as requests, trio.open_nursery() as tasks:
                for _ in range(producers):
                    tasks.start_soon(produce)
            ops = Counter(each.op for each in requests)
            assert ops == {Op.MULTI: 2 * JOBS * producers, Op.DELETE: PUTS_BEFORE_REUSE + producers}
            assert await list_receipts(client) == []
            assert await Queue(client, "/q").size() == 2 * JOBS * producers

    play(scenario)


def test_close_deletes_the_receipt_without_waiting_for_another_put():
    async def scenario(scene):
        async with scene.client() as client:
            await put_series(Queue(client, "/q"))
            began = trio.current_time()
        assert trio.current_time() - began < 0.1  # virtual time
        async with scene.client() as client:
            assert await list_receipts(client) == []

    play(scenario)


@pytest.mark.parametrize("damage", ["deleted", "changed"])
def test_put_adds_its_entry_although_the_spare_receipt_was_damaged(damage):
    async def scenario(scene):
        async with scene.client() as client:
            size = await put_series(queue := Queue(client, "/q"))
            (name,) = await list_receipts(client)
            await (client.delete(f"/q/{name}") if damage == "deleted" else client.set(f"/q/{name}", b""))
            await queue.put(b"second")
            await trio.sleep(1)
            assert (await queue.size(), await list_receipts(client)) == (size + 1, [])

    play(scenario)


@pytest.mark.parametrize(("is_reused", "requests_max"), [(False, 8), (True, 7)])
def test_take_from_a_short_queue(is_reused, requests_max):
    """Release 0.9.0, which counted no deliveries, needed eight requests."""

    async def scenario(scene):
        async with scene.client() as client:
            await (queue := Queue(client, "/q", max_deliveries=3)).put_all([b"job"] * (JOBS + 1))
            async with queue.taken():
                pass
            async with scene.counting() as requests:
                for _ in range(JOBS):
                    async with (queue if is_reused else Queue(client, "/q")).taken():
                        await trio.sleep(0.1)
            assert len(requests) <= requests_max * JOBS

    play(scenario)


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize(("workers", "job_s", "requests_max"), [(1, 0, 120), (5, 0.1, 600), (5, 1.2, 492)])
def test_job_beside_idle_workers(workers, job_s, requests_max):
    """The bounds are the requests that release 0.9.0 needed for all jobs and their puts."""

    async def scenario(scene):
        async def work(_):
            await trio.sleep(job_s)

        async def consume(node):
            async with scene.client(node) as client:
                await Queue(client, "/q").run(work)

        for number in range(workers):
            scene.tasks.start_soon(consume, f"worker-{number}")
        async with scene.client() as client:
            async with scene.counting() as requests:
                for _ in range(JOBS):
                    await Queue(client, "/q").put(b"job")
                    await trio.sleep(0.7)
            assert await Queue(client, "/q").size() == 0
            assert len(requests) <= requests_max

    play(scenario)
