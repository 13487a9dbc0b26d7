"""Misbehaving clients: one that sends nothing, and one that requests much and hardly reads."""

from collections.abc import Sequence
from typing import Final

import anyio
import trio

from trioquorum.errors import ConnectFailed, LinkClosed
from trioquorum.testing.network import LINK_FRAME_BYTES_MAX, LinkStream, Network
from trioquorum.transport import Address
from trioquorum.wire.client import frame
from trioquorum.wire.records import (
    ConnectRequest,
    Op,
    PathWatchRequest,
    RequestHeader,
)

STRANGER_NODE: Final = "stranger"
DURATION_S: Final = 60.0
SLOW_READER_REQUESTS: Final = 1000
"""Number of requests that the slow reader sends."""

SESSION_TIMEOUT_MS: Final = 10_000


async def stay_silent(
    network: Network, addresses: Sequence[Address], *, lasts_s: float = DURATION_S, node: str = STRANGER_NODE
) -> int:
    """Connect to these addresses and send nothing for ``lasts_s``; return how many connections the servers closed."""
    hung_up = 0

    async def call(address: Address) -> None:
        nonlocal hung_up
        try:
            link = await network.transport(node).connect(address, frame_bytes_max=LINK_FRAME_BYTES_MAX)
        except ConnectFailed:
            await trio.lowlevel.checkpoint()
            return
        try:
            while True:
                await link.receive()
        except LinkClosed:
            hung_up += 1
        finally:
            await link.aclose()

    with trio.move_on_after(lasts_s):
        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(call, address)
    return hung_up


async def read_slowly(
    network: Network,
    address: Address,
    *,
    path: str = "/",
    bytes_per_s: int = 10,
    lasts_s: float = DURATION_S,
    node: str = STRANGER_NODE,
) -> int:
    """Open a session, send many getData requests for ``path``, and read the replies at a few bytes per second.

    Stops after ``lasts_s`` or when the server closes the connection, and returns the number of bytes read.
    """
    read = 0
    with trio.move_on_after(lasts_s):
        try:
            link = await network.transport(node).connect(address, frame_bytes_max=LINK_FRAME_BYTES_MAX)
        except ConnectFailed:
            await trio.lowlevel.checkpoint()
            return read
        async with LinkStream(link) as stream, trio.open_nursery() as nursery:
            nursery.start_soon(_send_requests, stream, path)
            try:
                while True:
                    read += len(await stream.receive(bytes_per_s))
                    await trio.sleep(1.0)
            except anyio.EndOfStream:
                nursery.cancel_scope.cancel(reason="the server hung up")
    return read


async def _send_requests(stream: LinkStream, path: str) -> None:
    """Request a session and then the data of ``path`` repeatedly, for as long as the server accepts requests."""
    asked = PathWatchRequest(path, False).encode()
    try:
        await stream.send(frame(ConnectRequest(0, 0, SESSION_TIMEOUT_MS, 0, bytes(16)).encode() + b"\0"))
        for xid in range(1, SLOW_READER_REQUESTS + 1):
            await stream.send(frame(RequestHeader(xid, Op.GET_DATA).encode() + asked))
    except anyio.BrokenResourceError:
        await trio.lowlevel.checkpoint()
