"""Changing the secret of ``trioquorum.cluster`` in three deployments, in virtual time."""

from itertools import product

import pytest
import trio

from tests.embedding.deployment import deploy
from tests.kit.samples import sample
from trioquorum.embedding.shared_port import WATCH_TIMEOUT_S
from trioquorum.events import SecondPasswordUsed

STEPS = [
    {"secret": "old"},
    {"secret": "old", "second_secret": "new"},
    {"secret": "new", "second_secret": "old"},
    {"secret": "new"},
]
CRASHES = list(product((1, 2, 3), ("a", "ab"), ("a", "b", "c", "abc"), ("abc", "a")))


async def redeploy(service, hosts, step):
    for host in hosts:
        await service.stop(host)
        await service.start(host, "abc", **STEPS[step])
        await service.assert_converges("abc")


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("step", "updated", "crashed", "founders"),
    sample(CRASHES, long=[(1, "a", "c", "abc"), (2, "a", "abc", "a"), (3, "ab", "b", "abc")]),
)
async def test_crash_in_the_middle_of_a_step(step, updated, crashed, founders, autojump_clock):
    """A cluster with one founder has been resized, so its members also sign their requests for links."""
    async with deploy(founders, secret=STEPS[step - 1]["secret"]) as service:
        await service.stop(founders)
        await service.start("abc", "abc", **STEPS[step - 1])
        await service.assert_converges("abc")
        await redeploy(service, updated, step)
        for host in crashed:
            await service.crash(host)
        if service.running:
            await trio.sleep(3)
            await service.assert_converges("abc")
        for host in crashed:
            await service.start(host, "abc", **STEPS[step if host in updated else step - 1])
        await service.assert_converges("abc")
        await redeploy(service, "abc".removeprefix(updated), step)
        await service.assert_no_write_lost()


@pytest.mark.daily
async def test_only_the_forgotten_replica_is_logged_and_then_refused(autojump_clock):
    async with deploy("abc", secret="old") as service:
        await redeploy(service, "abc", 1)
        await service.start("d", "abc", secret="old")
        await service.start("e", "abc", secret="new")
        await redeploy(service, "abc", 2)
        for host in "abc":
            service.running[host].events.clear()
        await trio.sleep(WATCH_TIMEOUT_S + 5)
        events = [each for host in "abc" for each in service.running[host].events]
        assert {(it.user, it.address) for it in events if isinstance(it, SecondPasswordUsed)} == {
            ("cluster", "memory://d")
        }
        await service.stop("d")
        await redeploy(service, "abc", 3)
        await service.start("d", "abc", secret="old")
        await service.start("f", "abc", secret=None)
        await trio.sleep(8)
        assert all("different secret" in service.status(host).waiting_for for host in "df")
