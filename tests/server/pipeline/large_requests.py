"""Requests that are large enough for the server to process them in slices."""

import trio

from trioquorum.client import Client
from trioquorum.limits import SLICE_WRITE_NODES
from trioquorum.tree.watches import WATCHES_PER_SLICE
from trioquorum.wire.records import Op, SetWatches2

MANY = 4 * SLICE_WRITE_NODES

MANY_WATCHES = 30 * WATCHES_PER_SLICE


def nothing(payload: bytes, at: int) -> tuple[None, int]:
    return None, len(payload)


async def set_watches(client: Client, answered: trio.Event) -> None:
    absent = [f"/absent/{number:06}" for number in range(MANY_WATCHES)]
    asked = SetWatches2(client.last_zxid, ["/changed"], absent, ["/"], [], ["/below"])
    await client.call(Op.SET_WATCHES2, asked.encode(), nothing)
    answered.set()
