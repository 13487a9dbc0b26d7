"""One use of each recipe by two clients, with contention and with a wait that times out.

A use deletes nothing but the znodes that its recipe's docstring leaves to the program; see ``delete_user_data``.
"""

import inspect
from contextlib import suppress

import trio

from trioquorum.client import Acl, Perm, TimedOut, recipes
from trioquorum.client.transaction import OPEN_ACL

HOLD_S = 0.01
BATCH = [b"%d" % number for number in range(12)]
"""More than ten entries, so that their order as text differs from their order as numbers."""


def find_recipe_names():
    """Return the names of the public classes that take a client as their first argument."""
    classes = {getattr(recipes, name) for name in recipes.__all__}
    constructors = {each.__name__: each.__init__ for each in classes if inspect.isclass(each)}
    return {name for name, init in constructors.items() if list(inspect.signature(init).parameters)[1:2] == ["client"]}


async def on_both(clients, work):
    async with trio.open_nursery() as nursery:
        for client in clients:
            nursery.start_soon(work, client)


def contending(enter):
    """Return the use of an exclusive recipe, whose block is ``enter(client, path, timeout)``."""

    async def use(clients, path):
        async def take_turn(client):
            async with enter(client, path, None):
                await trio.lowlevel.checkpoint()  # The release races with the other client's watch.

        await on_both(clients, take_turn)
        async with enter(clients[0], path, None):
            await trio.sleep(HOLD_S)
            await expect_timeout(enter(clients[1], path, HOLD_S))

    return use


async def expect_timeout(block):
    with suppress(TimedOut):
        async with block:
            pass


def enter_read_or_write_lock(client, path, timeout):
    lock = recipes.ReadWriteLock(client, path, timeout=timeout)
    return (lock.write_lock if timeout is None else lock.read_lock).held(timeout=timeout)


async def use_semaphore(clients, path):
    for names, own_path in (("kazoo", path), ("curator", f"{path}-curator")):

        def enter(client, path, timeout, names=names):
            return recipes.Semaphore(client, path, 1, names=names).held(timeout=timeout)

        await contending(enter)(clients, own_path)


async def use_barrier(clients, path):
    barrier, other = (recipes.Barrier(client, path) for client in clients)
    await other.wait()
    await barrier.close()
    with trio.move_on_after(HOLD_S):
        await other.wait()
    await barrier.open()
    await other.wait()


async def use_double_barrier(clients, path):
    async def finish(client):
        async with recipes.DoubleBarrier(client, path, 2).together():
            pass

    async def fail(client):
        with suppress(ZeroDivisionError):
            async with recipes.DoubleBarrier(client, path, 2).together():
                raise ZeroDivisionError

    await on_both(clients, finish)
    await expect_timeout(recipes.DoubleBarrier(clients[0], path, 2).together(timeout=HOLD_S))
    await on_both(clients, fail)


async def use_queue(clients, path):
    producer, consumer = (recipes.Queue(client, path) for client in clients)
    await producer.put_all(BATCH)
    taken = []
    while BATCH[-1] not in taken:
        async with consumer.taken() as entry:
            taken.append(entry)
    assert taken == BATCH
    await expect_timeout(consumer.taken(timeout=HOLD_S))


async def use_counter(clients, path):
    async with recipes.Counter(clients[0], path).cached():
        await on_both(clients, lambda client: recipes.Counter(client, path).add(1))


async def use_timed_lease(clients, path):
    await recipes.TimedLease(clients[0], path).take("holder", 0)
    await recipes.TimedLease(clients[1], path).holder()
    await trio.sleep(1)  # The end of the lease is rounded up to a second.


async def use_members(clients, path):
    async def join(client):
        async with recipes.Members(client, path).joined():
            await recipes.Members(client, path).present()

    await on_both(clients, join)


async def use_partition(clients, path):
    async def own_an_item(client):
        async def work(_item):
            scope.cancel()

        with trio.CancelScope() as scope:
            await recipes.Partition(client, path, ["a", "b"]).run(work)

    await on_both(clients, own_an_item)


async def use_schedule(clients, path):
    async def run_once(client):
        async def work(_run):
            schedule.stop()

        schedule = recipes.Schedule(client, path, 1)
        await schedule.run(work)

    await on_both(clients, run_once)


def caching(kind):
    """Return the use of a cache. It follows a znode with an ACL that no other znode has."""

    async def use(clients, path):
        async with kind(clients[0], path) as cache:
            await clients[1].create(path, acl=[*OPEN_ACL, Acl(Perm.READ, "digest", f"{path}:hash")])
            while path not in cache.nodes:
                await cache.changed()

    return use


USES = {
    "Lock": contending(lambda client, path, timeout: recipes.Lock(client, path).held(timeout=timeout)),
    "MultiLock": contending(
        lambda client, path, timeout: recipes.MultiLock(client, [f"{path}-a", f"{path}-b"]).held(timeout=timeout)
    ),
    "ReadWriteLock": contending(enter_read_or_write_lock),
    "Election": contending(lambda client, path, timeout: recipes.Election(client, path).leading(timeout=timeout)),
    "Semaphore": use_semaphore,
    "Barrier": use_barrier,
    "DoubleBarrier": use_double_barrier,
    "Queue": use_queue,
    "Counter": use_counter,
    "TimedLease": use_timed_lease,
    "Members": use_members,
    "Partition": use_partition,
    "Schedule": use_schedule,
    "TreeCache": caching(recipes.TreeCache),
    "ChildrenCache": caching(recipes.ChildrenCache),
    "NodeCache": caching(recipes.NodeCache),
}

USER_DATA = (
    *("Barrier", "DoubleBarrier", "Members", "Partition", "Queue", "Counter", "Schedule"),
    *("TreeCache", "ChildrenCache", "NodeCache"),
)
"""The recipes whose path is the program's to delete."""


def make_path(name, key):
    """Return a new path. The key comes last, as the documentation advises, because no recipe deletes ancestors."""
    return f"/data/{name}-{key}" if name in USER_DATA else f"/orders/{name}-{key}"


async def delete_user_data(client, name, path):
    """Delete the znodes that the documentation of the recipe ``name`` tells the program to delete."""
    if name == "TimedLease":
        await recipes.TimedLease(client, path).give_up("holder", timeout=600)
    elif name == "Semaphore":
        await client.retry(client.delete, f"{path}-curator", recursive=True)
    elif name in USER_DATA:
        await client.retry(client.delete, path, recursive=True)
