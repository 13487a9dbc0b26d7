"""Freezes the leader of real servers, and reports what our client notices. A frozen process closes no connection."""

from contextlib import suppress
from itertools import pairwise, permutations, product

import trio

from trioquorum.client import connect
from trioquorum.client.connecting.servers import Server
from trioquorum.client.recipes import Lock
from trioquorum.errors import RequestFailed, TrioquorumError

HOLDERS = 12
RENEWAL_S = 2.5
"""The holders start over this time, so that their leases have all ages."""
FROZEN_S = 16.0
WRITE_INTERVAL_S = 0.02


async def freeze(servers, leader):
    """Stop the leader's process for ``FROZEN_S``, and return the times of the start and the end."""
    await trio.sleep(RENEWAL_S)
    began = trio.current_time()
    servers.pause(leader)
    try:
        await trio.sleep(FROZEN_S)
        return began, trio.current_time()
    finally:
        servers.resume(leader)


def longest_pause_s(replies, began, ended):
    """Return the longest time for which any writer had no reply; ``replies`` has a list of times for each."""
    series = ([began, *(at for at in times if began < at < ended), ended] for times in replies)
    return max(after - before for times in series for before, after in pairwise(times))


async def measure(servers, ports=None, tls=None):
    """Return the longest pause of the writers at the followers, and the number of ``HOLDERS`` that lost their lock.

    The clients have default timeouts, and between them try the three servers in every order.
    """
    leader, ended, handles, replies = servers.leader(), trio.Event(), [], []

    def open_client(order):
        return connect(*(Server("127.0.0.1", (ports or servers.ports)[i], tls) for i in order))

    async def write(order, task_status):
        replies.append(times := [])
        async with open_client(order) as client:
            task_status.started()
            while not ended.is_set():
                with suppress(RequestFailed):
                    await client.set("/", b"written")
                    times.append(trio.current_time())
                await trio.sleep(WRITE_INTERVAL_S)

    async def hold(order, task_status):
        async with open_client(order) as client:
            with suppress(TrioquorumError):
                async with Lock(client, f"/locks/{client.session}") as handle:
                    handles.append(handle)
                    task_status.started()
                    await ended.wait()

    orders = list(permutations(servers.ids))
    async with trio.open_nursery() as nursery:
        for order in orders:
            if order[0] != leader:
                await nursery.start(write, order)
        for _, order in product(range(HOLDERS // len(orders)), orders):
            await nursery.start(hold, order)
            await trio.sleep(RENEWAL_S / HOLDERS)
        frozen = await freeze(servers, leader)
        lost = sum(handle.lost for handle in handles)
        ended.set()
    return longest_pause_s(replies, *frozen), lost
