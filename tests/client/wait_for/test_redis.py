"""Workers that use redis-py and a real Redis stop writing when a partition costs them their lock."""

import asyncio
import shutil
from collections import Counter
from functools import partial

import pytest

from tests.kit.launcher import HOST, Server, free_ports, wait_until
from tests.kit.relays import SilenceableRelay
from trioquorum.client import SessionExpiredError, connect_tcp
from trioquorum.client.recipes import Lock

pytestmark = [pytest.mark.long, pytest.mark.realtime, pytest.mark.timeout(180)]

HOLDERS = 8
"""The holders of each kind. Whether ``wait_for`` drops a cancellation depends on the turn of the loop."""
CHILDREN = 4


@pytest.fixture
def connect_redis(tmp_path):
    """Start a Redis server, and return a function that creates a client with the default settings."""
    library = pytest.importorskip("redis.asyncio")
    if shutil.which("redis-server") is None:
        pytest.skip("no redis-server (Debian: apt-get install redis-server)")
    redis = Server(tmp_path / "redis.log", *free_ports(1))
    redis.launch(["redis-server", "--bind", HOST, "--port", str(redis.port), "--save", ""], cwd=tmp_path)
    try:
        wait_until(f"Redis serves, see {redis.log}", lambda: "Ready to accept connections" in redis.output())
        yield partial(library.Redis, host=HOST, port=redis.port)
    finally:
        redis.kill()


async def directly(work):
    await work()


async def in_a_group(work):
    async with asyncio.TaskGroup() as tasks:
        for _ in range(CHILDREN):
            tasks.create_task(work())


async def with_a_timeout(work):
    async with asyncio.timeout(1000):
        await work()


WORKERS = {directly: 1, in_a_group: CHILDREN, with_a_timeout: 1}


def test_workers_stop_and_clean_up_after_a_partition(server, path, connect_redis, failed_probes):
    late_writes = Counter()
    total = HOLDERS * sum(WORKERS.values())
    all_working = asyncio.Barrier(total + 1)

    async def work(handle, kind):
        async with connect_redis() as redis:
            try:
                await redis.incr("writes")
                pause_turns = await all_working.wait() % 5  # The workers must not run in lockstep.
                writes_since_loss = 0
                while True:
                    await redis.incr("writes")
                    writes_since_loss += bool(handle._hold.reason)  # ``handle.lost`` would count as seeing the loss.
                    if writes_since_loss > 1:  # One write may have been in flight.
                        late_writes[kind.__name__] += 1
                    for _ in range(pause_turns):
                        await asyncio.sleep(0)
            finally:
                await redis.incr("cleanups")  # noqa: ASYNC102

    async def hold(client, number, kind):
        with pytest.raises(SessionExpiredError):
            async with Lock(client, f"{path}/{number}") as handle:
                await kind(partial(work, handle, kind))

    async def main(relay):
        async with connect_tcp(relay.hosts) as client, asyncio.TaskGroup() as holders:
            for number, kind in enumerate(list(WORKERS) * HOLDERS):
                holders.create_task(hold(client, number, kind))
            await all_working.wait()
            relay.silence()
        async with connect_redis() as redis:
            return int(await redis.get("cleanups"))

    with SilenceableRelay(server.port) as relay:
        cleanups = asyncio.run(main(relay))
    assert (late_writes, cleanups, failed_probes()) == ({}, total, [])
