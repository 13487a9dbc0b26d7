"""The work of queues, caches and locks at two sizes, counted in requests and calls."""

import cProfile
import tracemalloc

import pytest
import trio

from tests.client.traffic import JOBS, open_clients
from trioquorum.client import Acl, ConnectionLoss, Perm, TimedOut, core
from trioquorum.client.recipes import Counter, Lock, NodeCache, Queue, TreeCache, caches, queue_index, retry, waiters
from trioquorum.testing.seeded import run
from trioquorum.wire.records import Op

PRIVATE = [Acl(Perm.ALL, "digest", f"tenant:{'A' * 27}=")]


async def fill(client):
    await Queue(client, "/q").put_all([b"%d" % number for number in range(JOBS)])


async def take_together(client, workers, timeout=None):
    """Let each worker take one job, and return the jobs' numbers in ascending order."""
    jobs = []

    async def take():
        async with Queue(client, "/q").taken(timeout=timeout) as job:
            jobs.append(int(job))

    async with trio.open_nursery() as nursery:
        for _ in range(workers):
            nursery.start_soon(take)
    return sorted(jobs)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("workers", [2, pytest.param(20, marks=pytest.mark.slow)])
@pytest.mark.parametrize("timeout", [None, 0, 0.005])
def test_workers_list_a_backlog_once_per_connection(workers, timeout):
    async def main():
        async with open_clients() as (client, traffic, other):
            await fill(other)
            if timeout:  # It covers only two round trips, so it expires while the backlog is listed.
                await other.ensure("/q/taken")
            assert await take_together(client, workers, timeout) == list(range(workers))
            assert traffic.count_backlog_lists() == 1
            traffic.disconnect()
            await trio.sleep(2)
            assert await take_together(client, workers, timeout) == list(range(workers, 2 * workers))
            assert traffic.count_backlog_lists() == 2

    run(0, main)


@pytest.mark.slow
@pytest.mark.parametrize("outcome", ["slow", "failing"])
def test_long_jobs_and_pauses_list_the_backlog_once(outcome):
    async def main():
        async def work(_):
            if next(remaining) == 1:
                queue.stop()
            if outcome == "failing":
                raise ValueError
            await trio.sleep(3 * queue_index.IDLE_S)

        async with open_clients() as (client, traffic, other):
            await fill(other)
            queue, remaining = Queue(client, "/q", max_deliveries=2), iter(range(10, 0, -1))
            await queue.run(work)
            assert traffic.count_backlog_lists() == 1
            await trio.sleep(2 * queue_index.IDLE_S)
            assert "/q" not in client.shared_session.recipe_state

    run(0, main)


def test_index_does_not_grow_while_other_workers_pass_a_long_job():
    async def main():
        async with open_clients() as (client, _, other):
            await fill(other)
            async with Queue(client, "/q").taken():
                for _ in range(5):
                    batch = other.transaction()
                    for number in range(JOBS):
                        batch.create(f"/q/entries/brief-{number}").delete(f"/q/entries/brief-{number}")
                    await batch.commit()
                await client.sync()
                assert len(client.shared_session.recipe_state["/q"]._heap) < 3 * JOBS
            assert await take_together(client, 3) == [1, 2, 3]

    run(0, main)


@pytest.mark.parametrize("is_connected", [True, False])
def test_idle_workers_list_a_new_backlog_once(is_connected):
    async def main():
        async with open_clients() as (client, traffic, other), trio.open_nursery() as nursery:

            async def produce():
                await trio.sleep(1)
                if not is_connected:
                    traffic.disconnect()
                await fill(other)

            nursery.start_soon(produce)
            assert await take_together(client, 5) == list(range(5))
            assert traffic.count_backlog_lists() == 1

    run(0, main)


@pytest.mark.slow
@pytest.mark.parametrize("requests", range(1, 26, 2))
def test_disconnection_at_any_request_loses_no_job_and_causes_one_more_list(requests):
    async def main():
        async with open_clients() as (client, traffic, other):
            await fill(other)
            countdown = iter(range(requests, -10_000, -1))
            traffic.on_sent = lambda _: next(countdown) == 1 and traffic.disconnect()
            assert await take_together(client, 4) == list(range(4))
            assert traffic.count_backlog_lists() <= 2

    run(0, main)


def test_index_that_was_disconnected_while_it_sorted_is_not_used(monkeypatch):
    async def main():
        async with open_clients() as (client, traffic, other):

            async def miss_an_urgent_job():
                monkeypatch.undo()
                traffic.disconnect()
                await Queue(other, "/q").put(b"-1", priority=0)
                await trio.sleep(2)

            await fill(other)
            monkeypatch.setattr(queue_index, "SORT_SLICE", JOBS)
            monkeypatch.setattr(queue_index, "checkpoint", miss_an_urgent_job)
            assert await take_together(client, 1) == [-1]

    run(0, main)


def test_timeout_of_zero_expires_if_a_long_backlog_is_claimed():
    async def main():
        async with open_clients() as (client, _, other):
            await fill(other)
            claims = other.transaction().create("/q/taken")
            for name in await other.get_children("/q/entries"):
                claims.create(f"/q/taken/{name}")
            await claims.commit()
            with trio.fail_after(1), pytest.raises(TimedOut, match="no unclaimed entry"):
                async with Queue(client, "/q").taken(timeout=0):
                    pytest.fail("every entry is claimed")

    run(0, main)


def test_timeout_expires_if_every_list_of_the_backlog_loses_the_connection():
    async def main():
        async with open_clients() as (client, traffic, other):
            await fill(other)
            traffic.on_sent = lambda it: it.op == Op.GET_CHILDREN and b"entries" in it.body and traffic.disconnect()
            with trio.fail_after(1), pytest.raises(TimedOut):
                async with Queue(client, "/q").taken(timeout=0.1):
                    pytest.fail("the backlog cannot be listed")

    run(0, main)


def test_workers_list_a_backlog_themselves_if_they_may_not_watch_the_queue():
    async def main():
        async with open_clients() as (client, _, other):
            await fill(other)
            await other.ensure("/q/taken")
            await other.set_acl("/q", PRIVATE)
            assert await take_together(client, 3) == [0, 1, 2]

    run(0, main)


def test_backlog_above_the_reply_limit_fails_every_worker_and_names_the_setting(monkeypatch):
    async def take(client):
        with pytest.raises(ConnectionLoss, match=r"/q/entries.*limit is \d+.*request_bytes_max"):
            async with Queue(client, "/q").taken():
                pytest.fail("the backlog cannot be listed")

    async def main():
        async with open_clients() as (client, traffic, other):
            await Queue(other, "/q").put(b"first")
            for number in range(120):  # These names exceed the smallest limit, which is a little above 1 MiB.
                await other.create(f"/q/entries/{number:010000}")
            lists = []
            traffic.on_sent = lambda request: lists.append(request.op == Op.GET_CHILDREN and b"entries" in request.body)
            async with trio.open_nursery() as nursery:
                for _ in range(5):
                    nursery.start_soon(take, client)
            assert sum(lists) == 1

    monkeypatch.setattr(core, "REPLY_BYTES_MAX", 1000)
    run(0, main)


async def reload(traffic, *recipes):
    traffic.disconnect()
    await trio.sleep(5)
    assert all(each.fresh for each in recipes)


@pytest.mark.slow
def test_reload_of_a_cache_is_linear_in_its_unreadable_znodes():
    calls = {}

    async def main(tenants):
        async with open_clients() as (client, traffic, other):
            batch = other.transaction().create("/t")
            for number in range(tenants):
                batch.create(f"/t/{number}").create(f"/t/{number}/secret", acl=PRIVATE)
            await batch.commit()
            async with TreeCache(client, "/t") as cache:
                with cProfile.Profile() as profile:
                    await reload(traffic, cache)
                stats = [
                    each for each in profile.getstats() if getattr(each.code, "co_filename", "") == caches.__file__
                ]
                calls[tenants] = sum(each.callcount for each in stats)

    for tenants in (20, 200):
        run(0, lambda tenants=tenants: main(tenants))
    assert 0 < calls[200] <= 11 * calls[20]


def test_put_without_a_timeout_does_not_pay_for_one():
    calls = {}

    async def main():
        async with open_clients() as (client, _, _):
            queue = Queue(client, "/q")
            await queue.put(b"")
            for timeout in (None, 60):
                with cProfile.Profile() as profile:
                    await queue.put(b"", timeout=timeout)
                stats = [each for each in profile.getstats() if getattr(each.code, "co_filename", "") == retry.__file__]
                calls[timeout] = sum(each.callcount for each in stats)

    run(0, main)
    assert 0 < calls[None] < calls[60]


def test_cache_forgets_an_unreadable_znode_that_is_deleted_during_a_disconnection():
    async def main():
        async with open_clients() as (client, traffic, other):
            await other.transaction().create("/t").create("/t/a", acl=PRIVATE).create("/t/b", acl=PRIVATE).commit()
            async with TreeCache(client, "/t") as cache:
                await other.delete("/t/a")
                await reload(traffic, cache)
                assert (cache._unreadable, cache._unreadable_by_parent) == ({"/t/b"}, {"/t": {"/t/b"}})

    run(0, main)


@pytest.mark.parametrize("count", [10, 100])
def test_caches_of_one_client_reload_in_bounded_groups(count, monkeypatch):
    async def main():
        async with open_clients() as (client, traffic, _):
            recipes = [await NodeCache(client, f"/{number}").start() for number in range(count)]
            await reload(traffic, *recipes)
            assert traffic.peaks[Op.GET_DATA] == 5

    monkeypatch.setattr(caches, "CONCURRENT_RELOADS_MAX", 5)
    run(0, main)


@pytest.mark.daily
def test_waiters_of_one_lock_have_few_lists_in_flight_and_keep_none():
    memory = {}

    async def main(count):
        tokens = []

        async def acquire(client):
            async with Lock(client, "/lock") as handle:
                tokens.append(handle.fencing_token)

        async with open_clients() as (client, traffic, other):
            async with trio.open_nursery() as nursery, Lock(other, "/lock"):
                tracemalloc.start()
                try:
                    for _ in range(count):
                        nursery.start_soon(acquire, client)
                    await trio.sleep(1)
                    memory[count] = tracemalloc.get_traced_memory()[0]
                finally:
                    tracemalloc.stop()
            assert traffic.peaks[Op.GET_CHILDREN] <= waiters.CONCURRENT_LISTS_MAX
            assert (len(tokens), tokens) == (count, sorted(tokens))

    for count in (20, 200):
        run(0, lambda count=count: main(count))
    assert memory[200] <= 12 * memory[20]


@pytest.mark.parametrize("tasks", [3, 30])
def test_tasks_of_one_client_write_a_counter_once_each(tasks):
    async def main():
        async with open_clients() as (client, traffic, _):
            with trio.move_on_after(0.0005):  # A cancelled update must not keep its turn.
                await Counter(client, "/count").add(100)
            async with trio.open_nursery() as nursery:
                for _ in range(tasks):
                    nursery.start_soon(Counter(client, "/count").add, 1)
            assert await Counter(client, "/count").value() == tasks
            assert traffic.ops.count(Op.SET_DATA) == tasks

    run(0, main)


def test_cache_sorts_children_only_after_they_change():
    async def main():
        listed = []
        async with open_clients() as (client, _, other):
            await other.create("/a/y", parents=True)
            cache = TreeCache(client, "/a", on_change=lambda path, _: listed.append((path, cache.children("/a"))))
            async with cache:
                cache.children("/a").clear()
                with cProfile.Profile() as profile:
                    assert cache.children("/a") == ["y"]
                assert not any("sorted" in str(entry.code) for entry in profile.getstats())
                for change, path in [(other.create, "/a/x"), (other.delete, "/a/y")]:
                    await change(path)
                    await trio.sleep(1)
        assert [each for each in listed if each[0] != "/a"] == [("/a/y", ["y"]), ("/a/x", ["x", "y"]), ("/a/y", ["x"])]

    run(0, main)


@pytest.mark.parametrize("count", [20, 60])
def test_waiters_that_arrive_together_share_a_listing_and_each_lists_before_it_acquires(count):
    async def main():
        lists_before = []

        async def acquire():
            async with Lock(client, "/lock"):
                lists_before.append(len(traffic.list_lengths))

        async with open_clients() as (client, traffic, other), trio.open_nursery() as nursery, Lock(other, "/lock"):
            for _ in range(count):
                nursery.start_soon(acquire)
            await trio.sleep(1)
            shared = len(traffic.list_lengths)
        assert shared <= 2 * waiters.CONCURRENT_LISTS_MAX
        assert lists_before == list(range(shared + 1, shared + count + 1))

    run(0, main)


@pytest.mark.parametrize("update", [lambda it: it.replace(1, 2), lambda it: it.set(0), lambda it: it.add(0)])
def test_updates_that_leave_a_counter_unchanged_run_concurrently(update):
    async def main():
        async with open_clients() as (client, traffic, other):
            await other.create("/count", b"0")
            async with trio.open_nursery() as nursery:
                for _ in range(30):
                    nursery.start_soon(update, Counter(client, "/count"))
            assert traffic.peaks[Op.GET_DATA] == traffic.peaks[Op.MULTI] == 30

    run(0, main)
