"""A client of a ``MemoryEnsemble`` does not renew its session by default, so its errors must name the remedy."""

import pytest
import trio

from trioquorum.client import SessionExpiredError
from trioquorum.client.recipes import Election, Lock, Queue, TreeCache
from trioquorum.testing import open_ensemble
from trioquorum.testing.seeded import run
from trioquorum_transports.memory import MemoryNetwork


async def wait_forever(_):
    await trio.sleep_forever()


async def poll(client):
    while True:
        await client.retry(client.exists, "/")
        await trio.sleep(1)


async def follow_cache(client):
    async with TreeCache(client, "/settings"):
        await trio.sleep(120)


async def lock_later(client):
    await trio.sleep(120)
    await Lock(client, "/lock").acquire()


APPLICATIONS = {
    "call": poll,
    "cache": follow_cache,
    "lock": lock_later,
    "election": lambda client: Election(client, "/leader").run(wait_forever),
    "queue": lambda client: Queue(client, "/jobs").run(wait_forever),
}


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("application", APPLICATIONS)
def test_error_and_log_name_the_remedy(application, caplog):
    async def isolate(ensemble):
        await trio.sleep(5)
        ensemble.partition([1])
        await trio.sleep(60)
        ensemble.heal()

    async def scenario():
        async with open_ensemble(MemoryNetwork(), peers=3) as ensemble:
            await ensemble.wait_serving()
            async with ensemble.client(1) as client, trio.open_nursery() as nursery:
                nursery.start_soon(isolate, ensemble)
                with trio.fail_after(180), pytest.raises(SessionExpiredError, match="pass renew=None"):
                    await APPLICATIONS[application](client)

    run(1, scenario)
    assert any("all calls fail" in message and "pass renew=None" in message for message in caplog.messages)
