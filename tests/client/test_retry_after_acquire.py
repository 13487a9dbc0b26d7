"""A ``retry`` that began after ``acquire`` is refused in any partition, unless its function gives up the lock."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import product

import pytest
import trio

from tests.kit.launcher import WITHIN_S, wait_until
from tests.kit.relays import SilenceableRelay
from tests.kit.samples import sample
from trioquorum.client import SessionExpiredError, blocking, recipes
from trioquorum.client.recipes.handles import get_hold
from trioquorum.testing import ZooKeeper, open_ensemble
from trioquorum_transports.memory import MemoryNetwork

LOCKS = {
    "lock": lambda api, client: api.Lock(client, "/lock"),
    "semaphore": lambda api, client: api.Semaphore(client, "/lock", 1),
}
ATTEMPTS = ("one request", "slow function")
"""The slow function begins under the lock, and makes its request only after the partition."""


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("partition_s", [15, 22, 29, 60])
@pytest.mark.parametrize("is_reported", [False, True])
@pytest.mark.parametrize("attempt", ATTEMPTS)
@pytest.mark.parametrize("kind", LOCKS)
async def test_async_retry(kind, attempt, is_reported, partition_s, autojump_clock):
    async def save():
        await trio.sleep(partition_s + 10 if attempt == "slow function" else 0)
        await holder.set("/", b"old")

    async def take_over():
        await LOCKS[kind](recipes, successor).acquire()
        await successor.set("/", b"new")
        assert not is_reported or handle.lost
        await trio.sleep_until(heals_at)
        network.heal_all()

    async with (
        open_ensemble(network := MemoryNetwork(), peers=1) as ensemble,
        ensemble.client(node="holder", renew=True) as holder,
        ensemble.client() as successor,
    ):
        async with trio.open_nursery() as nursery:
            handle = await LOCKS[kind](recipes, holder).acquire()
            network.cut("holder", "peer1")
            heals_at = trio.current_time() + partition_s
            nursery.start_soon(take_over)
            with pytest.raises(SessionExpiredError):
                await holder.retry(save)
        assert handle.lost
        await trio.sleep(20)
        assert (await holder.retry(holder.get, "/"))[0] == b"new", "a later retry is not refused"


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("partition_s", [18, 25, 60])
@pytest.mark.parametrize("releaser", ["another task", "its child", "the retried function"])
@pytest.mark.parametrize("kind", LOCKS)
async def test_release_by_another_task_still_refuses_a_retry(kind, releaser, partition_s, autojump_clock):
    async def release_lost_lock(after_s):
        await trio.sleep(after_s)
        with pytest.raises(SessionExpiredError):
            await lock.release()

    async def acquire_again_and_save():
        await release_lost_lock(partition_s + 10)
        await lock.acquire()
        await trio.sleep(30)
        await holder.set("/", b"again")

    async def fail_to_save():
        with pytest.raises(SessionExpiredError):
            await holder.retry(holder.set, "/", b"old")

    async def watch_and_save():
        nursery.start_soon(release_lost_lock, 10)
        await trio.sleep(partition_s + 10)
        await holder.set("/", b"old")

    async def heal():
        await trio.sleep(partition_s)
        network.heal_all()

    async with (
        open_ensemble(network := MemoryNetwork(), peers=1) as ensemble,
        ensemble.client(node="holder", renew=True) as holder,
        ensemble.client() as reader,
    ):
        await reader.set("/", b"new")
        async with trio.open_nursery() as nursery:
            await (lock := LOCKS[kind](recipes, holder)).acquire()
            network.cut("holder", "peer1")
            nursery.start_soon(heal)
            if releaser == "another task":
                nursery.start_soon(fail_to_save)
                await release_lost_lock(10)
            elif releaser == "its child":
                with pytest.raises(SessionExpiredError):
                    await holder.retry(watch_and_save)
            else:
                await holder.retry(acquire_again_and_save)
        assert (await reader.get("/"))[0] == (b"again" if releaser == "the retried function" else b"new")


async def test_retry_that_outlasts_an_orderly_release_continues(autojump_clock):
    async def release_and_save():
        assert recipes.current_lock() is handle
        await lock.release()
        await trio.sleep(60)
        return await client.create("/saved")

    async with open_ensemble(MemoryNetwork(), peers=1) as ensemble, ensemble.client() as client:
        handle = await (lock := recipes.Lock(client, "/lock")).acquire()
        assert await client.retry(release_and_save) == "/saved"


@pytest.mark.daily
@pytest.mark.realtime
@pytest.mark.parametrize(("kind", "attempt"), sample(product(LOCKS, ATTEMPTS), long=[("semaphore", "one request")]))
def test_blocking_retry(kind, attempt):
    def save():
        assert attempt == "one request" or has_new_session.wait(WITHIN_S)
        holder.set("/", b"old")

    def take_over():
        session = holder.session
        with LOCKS[kind](blocking, successor):
            successor.set("/", b"new")
        wait_until("the holder gives up its znode", lambda: handle.lost and get_hold(handle).gone)
        relay.heal()
        wait_until("the holder has a new session", lambda: holder.session not in (0, session))
        has_new_session.set()

    has_new_session = threading.Event()
    with (
        ZooKeeper(1, {"tick_time_ms": 500}) as server,
        SilenceableRelay(server.port) as relay,
        ThreadPoolExecutor(1) as pool,
        blocking.Client(relay.hosts, session_timeout_ms=2000) as holder,
        blocking.Client(server.hosts) as successor,
    ):
        handle = LOCKS[kind](blocking, holder).acquire()
        relay.silence()
        takeover = pool.submit(take_over)
        with suppress(SessionExpiredError):
            holder.retry(save)
        takeover.result()
        assert holder.retry(holder.get, "/")[0] == b"new"


@pytest.mark.sampled(2)
@pytest.mark.parametrize("releaser", ["nobody", "its child"])
@pytest.mark.parametrize("is_same_lock", [True, False])
@pytest.mark.parametrize("kind", LOCKS)
async def test_acquiring_the_lost_lock_ends_the_refusal_of_an_async_retry(kind, is_same_lock, releaser, autojump_clock):
    async def release():
        with pytest.raises(SessionExpiredError):
            await lock.release(handle)

    async def lose_acquire_and_save():
        await other.delete(handle.path)
        await trio.sleep(60)
        assert handle.lost
        if releaser == "its child":  # as with asyncio.shield
            async with trio.open_nursery() as nursery:
                nursery.start_soon(release)
        await (lock if is_same_lock else recipes.Lock(other, "/unrelated")).acquire()
        await holder.create("/saved")

    async with (
        open_ensemble(MemoryNetwork(), peers=1) as ensemble,
        ensemble.client() as holder,
        ensemble.client() as other,
    ):
        handle = await (lock := LOCKS[kind](recipes, holder)).acquire()
        with suppress(SessionExpiredError):
            await holder.retry(lose_acquire_and_save)
        assert bool(await other.exists("/saved")) == is_same_lock


@pytest.mark.realtime
@pytest.mark.parametrize("is_same_lock", [True, False])
@pytest.mark.parametrize("kind", LOCKS)
def test_acquiring_the_lost_lock_ends_the_refusal_of_a_blocking_retry(kind, is_same_lock):
    def lose_acquire_and_save():
        other.delete(handle.path)
        wait_until("the lock is lost", lambda: handle.lost)
        (lock if is_same_lock else blocking.Lock(other, "/unrelated")).acquire()
        holder.create("/saved")

    with ZooKeeper(1) as server, blocking.Client(server.hosts) as holder, blocking.Client(server.hosts) as other:
        handle = (lock := LOCKS[kind](blocking, holder)).acquire()
        with suppress(SessionExpiredError):
            holder.retry(lose_acquire_and_save)
        assert bool(other.exists("/saved")) == is_same_lock
