"""Every pair of recipe kinds on one path. ``tests/compatibility/interop/test_curator.py`` adds Curator's holders."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import product

import pytest
import trio
from kazoo.client import KazooClient

from tests.client.ensembles import simulated
from tests.client.recipe_kinds import LIMITS, OURS, admitted_beside, block
from tests.kit.launcher import WITHIN_S, wait_until
from tests.kit.samples import sample
from trioquorum.client import TimedOut, blocking, recipes

realtime = pytest.mark.realtime


def may_overlap(first, second):
    """Return whether two holders, each given as kind and naming convention, both allow for the other."""
    return first[0] == second[0] == "reader" or (first[1] == second[1] and min(LIMITS[first[0]], LIMITS[second[0]]) > 1)


@pytest.fixture(scope="module")
def kazoo(server):
    theirs = KazooClient(server.hosts)
    theirs.start()
    yield theirs
    theirs.stop()
    theirs.close()


@realtime
@pytest.mark.parametrize("holder", OURS, ids="-".join)
@pytest.mark.slow
def test_our_recipes_respect_each_of_our_holders(holder, client, path):
    with block(blocking, client, path, *holder) as handle:
        assert admitted_beside(client, path) == [each for each in OURS if may_overlap(holder, each)]
        assert blocking.Members(client, path).present() == []
        with pytest.raises(TimedOut), blocking.DoubleBarrier(client, path, 2).together(timeout=0):
            pytest.fail("the holder was counted as a participant")
        assert client.get_ephemerals() == [handle.path]


@pytest.mark.sampled(5)
@realtime
@pytest.mark.parametrize("creator", ["kazoo", "ours"])
@pytest.mark.parametrize("kind", ["lock", "writer", "reader", "one lease", "two leases"])
@pytest.mark.slow
def test_our_recipes_respect_each_kazoo_holder(kind, creator, kazoo, client, path):
    if creator == "ours":
        with block(blocking, client, path, kind, "kazoo"):
            pass
    locks = {"lock": kazoo.Lock, "writer": kazoo.WriteLock, "reader": kazoo.ReadLock}
    expected = [each for each in OURS if may_overlap((kind, "kazoo"), each) and (creator == "ours" or each[0] == kind)]
    with locks[kind](path) if kind in locks else kazoo.Semaphore(path, max_leases=LIMITS[kind]):
        assert admitted_beside(client, path) == expected


@realtime
def test_kazoo_refuses_a_count_that_differs_from_ours(kazoo, client, path):
    with blocking.Semaphore(client, path, 1), pytest.raises(ValueError, match="Inconsistent max leases"):
        kazoo.Semaphore(path, max_leases=2).acquire(blocking=False)


@realtime
@pytest.mark.parametrize("names", ["kazoo", "curator"])
def test_the_lowest_count_applies_while_its_holder_remains(names, client, path, caplog):
    larger = blocking.Semaphore(client, path, 3, names=names, timeout=0)
    with ExitStack() as stack:
        with blocking.Semaphore(client, path, 2, names=names):
            stack.enter_context(larger.held())
            assert larger.acquire(blocking=False) is False
        with larger, larger:
            assert len(larger.holders()) == 3
    assert caplog.text.count("has a limit of 2; the lower number applies") == 1


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "names"), sample(OURS, quick=[("lock", "kazoo"), ("two leases", "curator")], long=0))
def test_racing_recipes_neither_overlap_nor_deadlock(kind, names):
    first = (kind, names)

    async def scene(ensemble, leader, follower, other):
        async def hold(client, path, recipe, delay_s):
            await trio.sleep(delay_s)
            with suppress(ValueError):
                async with block(recipes, client, path, *recipe, timeout=300):
                    assert all(may_overlap(recipe, each) for each in holders)
                    holders.append(recipe)
                    await trio.sleep(0.1)
                    holders.remove(recipe)

        holders = []
        async with ensemble.client(follower) as one, ensemble.client(other) as two:
            for number, (second, delay_s) in enumerate(product(OURS, (0, 0.05))):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(hold, one, f"/{number}", first, delay_s)
                    nursery.start_soon(hold, two, f"/{number}", second, 0)

    simulated(scene)


@realtime
@pytest.mark.parametrize("stale_ready", [False, True])
def test_a_double_barrier_is_reused_with_kazoo(stale_ready, kazoo, client, path):
    def participate():
        with blocking.DoubleBarrier(client, path, 2).together(timeout=WITHIN_S):
            entered.append(len(client.get_children(path)))

    entered = []
    with blocking.DoubleBarrier(client, path, 1).together():
        pass
    if stale_ready:
        client.ensure(f"{path}/ready")
    with ThreadPoolExecutor(1) as pool:
        ours, theirs = pool.submit(participate), kazoo.DoubleBarrier(path, 2)
        wait_until("ours has arrived", lambda: entered or client.get_ephemerals())
        theirs.enter()
        wait_until("ours has entered", lambda: entered)
        theirs.leave()
        ours.result(WITHIN_S)
    assert (entered, client.get_children(path)) == ([3], [])
