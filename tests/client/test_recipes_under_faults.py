"""The recipes keep their guarantees under faults, and the fault scenarios detect planted bugs."""

from functools import partial
from itertools import product

import pytest
import trio

from tests.client.fault_scenarios import SCENES, play
from tests.kit.patches import check_patch
from tests.kit.samples import sample
from trioquorum.client import lease, recipes
from trioquorum.client.recipes import barriers, counters, locks, members, places, queues, retry, waiters
from trioquorum.errors import Code, leaves

# ----------------------------------------------------------------------------------------------------------------------
# Recipes keep their promises in trouble.

SEEDS = 4


@pytest.mark.slow
@pytest.mark.parametrize("name", sample(SCENES, quick=["lock"]))
def test_recipe_invariants_hold_under_faults(name):
    play(0, SCENES[name])


@pytest.mark.parametrize(("name", "seed"), sample(product(SCENES, range(1, SEEDS)), long=1))
def test_recipe_invariants_hold_across_seeds(name, seed):
    play(seed, SCENES[name])


# ----------------------------------------------------------------------------------------------------------------------
# The scenes of recipes in trouble find the bugs that are planted here.

PLANTED_SEEDS = 30
"""Cancellations are random; the first or second seed finds most bugs."""


async def nothing(*_):
    await trio.lowlevel.checkpoint()


def goes_on_without_a_session(patch):
    patch.setattr(lease, "LEASE_SHARE", 1000.0)
    patch.setattr("tests.client.fault_scenarios.LONG_TURN_RATE", 1.0)  # Only a long turn can outlast its session.


def forgets_a_node_whose_answer_was_lost(patch):
    async def find(*_):
        await trio.lowlevel.checkpoint()
        return []

    patch.setattr(retry, "_find", find)


def deletes_once_at_most(patch):
    async def remove(client, path):
        try:
            await client.delete(path)
        except Exception:  # noqa: BLE001 - as people write it
            await trio.lowlevel.checkpoint()

    for module in (places, waiters, locks, members, barriers):
        patch.setattr(module, "remove", remove)


def leaves_what_a_cancelled_call_made(patch):
    patch.setattr(retry, "remove_by_prefix", nothing)


def looks_at_nobody_after_the_first_wait(patch):
    real = retry.Change.wait

    async def wait(self, session, mine, patience):
        order = await self.in_order(session, await session.get_children(self.folder), mine)
        gone = retry.Change()
        if order[0] != mine and await session.exists(f"{self.folder}/{order[order.index(mine) - 1]}", gone.seen):
            await real(gone)

    patch.setattr(waiters.WaitQueue, "_wait", wait)


def writers_overlook_readers(patch):
    patch.setattr(recipes.ReadWriteLock, "writing", lambda self, *_, **__: self._readers.first("__lock__"))


def takes_what_another_one_claimed(patch):
    async def take(self, path):
        await retry.retry_call(partial(self.session.create, path, b"", ephemeral=True), Code.NODEEXISTS)
        return True

    real = places.place_at

    async def place_at(session, path):
        path = await session.create(f"{path}-", ephemeral=True, sequence=True)
        return await real(session, path)

    patch.setattr(queues._Claim, "acquire", take)
    patch.setattr(queues, "place_at", place_at)


def adds_again_after_a_lost_answer(patch):
    real = counters.Counter.add

    async def add(self, change, **options):
        return await retry.retry_call(partial(real, self, change, **options))

    patch.setattr(counters.Counter, "add", add)


def misses_what_happened_without_a_connection(patch):
    patch.setattr(recipes.TreeCache, "_on_state", lambda *_: None)


def leaves_before_the_others(patch):
    async def enter(self, patience, session):
        mine = f"{self._path}/{session.unique_name()}"
        await retry.ensure(session, self._path)
        await session.create(mine, ephemeral=True)
        return session, await places.place_at(session, mine), 0

    patch.setattr(barriers.DoubleBarrier, "_enter", enter)


def adds_leases_without_the_lock_or_a_recount(patch):
    """Either safeguard alone keeps the limit."""

    async def is_within_limit(*_):
        return True

    looks_at_nobody_after_the_first_wait(patch)
    patch.setattr(locks.Semaphore, "_is_within_limit", is_within_limit)


PLANTED = [
    ("lock", goes_on_without_a_session),
    ("lock", forgets_a_node_whose_answer_was_lost),
    ("lock", deletes_once_at_most),
    ("lock", leaves_what_a_cancelled_call_made),
    ("semaphore", adds_leases_without_the_lock_or_a_recount),
    ("members", deletes_once_at_most),
    ("lock", looks_at_nobody_after_the_first_wait),
    ("readers_and_writers", writers_overlook_readers),
    ("queue", takes_what_another_one_claimed),
    ("queue", goes_on_without_a_session),
    ("counter", adds_again_after_a_lost_answer),
    ("copies", misses_what_happened_without_a_connection),
    ("meetings", leaves_before_the_others),
]


@pytest.mark.parametrize("bug", dict.fromkeys(bug for _, bug in PLANTED))
def test_patch_still_applies(bug):
    check_patch(bug)


@pytest.mark.nightly
@pytest.mark.parametrize(("name", "bug"), PLANTED, ids=lambda it: getattr(it, "__name__", it))
def test_injected_bug_is_detected(name, bug, monkeypatch):
    bug(monkeypatch)
    found = []
    for seed in range(PLANTED_SEEDS):
        try:
            play(seed, SCENES[name])
        except (Exception, BaseExceptionGroup) as error:  # noqa: BLE001 - what it is, is looked at
            found = [type(each) for each in leaves(error)]
            break
    assert {AssertionError, trio.TooSlowError} & set(found), found or f"survives {PLANTED_SEEDS} seeds"
