"""Probes that tell a session why it cannot use a server."""

import math
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

import anyio
from anyio.abc import ByteStream

from trioquorum.client.connecting.servers import Server
from trioquorum.client.four_letter import read_srvr
from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.wire.client import frame, session_password
from trioquorum.wire.records import ConnectRequest

Dial = Callable[[], Awaitable[ByteStream]]
"""Opens a connection to one server. Raises OSError or ``LinkClosed`` if the server is unreachable."""

CLOSE_STREAM_TIMEOUT_MS: Final = 200
PROBE_TIMEOUT_MS: Final = 1_000
PROBE_BYTES_MAX: Final = 4 << 10

RESET_AFTER_TIMEOUTS: Final = 1.5
"""Session timeouts after which a serving ensemble has certainly expired a session, including the rounding to ticks."""

LINK_ERRORS: Final = (
    OSError,
    LinkClosed,
    PeerProtocolError,
    anyio.BrokenResourceError,
    anyio.ClosedResourceError,
    anyio.EndOfStream,
)


class DataLossDetector:
    """Detects servers that have come back with older data or none.

    Such a server closes the connection of a client that has seen a newer zxid, without a reply, just as a server
    without a quorum does. ``srvr`` tells the two apart. A follower may lag briefly, so the client waits until its
    session must have expired in any case.
    """

    def __init__(self) -> None:
        self._behind_since: dict[int, float] = {}  # by index in the server list

    def clear(self) -> None:
        """Forget all observations, because a server has accepted the client."""
        self._behind_since.clear()

    async def probe(self, index: int, dial: Dial, last_zxid: int) -> int | None:
        """Return the server's zxid if it is serving but has not reached ``last_zxid``, and None otherwise."""
        zxid = await query_served_zxid(dial)
        if zxid is not None and zxid < last_zxid:
            self._behind_since.setdefault(index, anyio.current_time())
            return zxid
        self._behind_since.pop(index, None)
        return None

    def is_lost(self, index: int, timeout_s: float) -> bool:
        """Return whether the server has been behind for so long that the session cannot exist any more."""
        return anyio.current_time() - self._behind_since.get(index, math.inf) >= RESET_AFTER_TIMEOUTS * timeout_s


async def query_served_zxid(dial: Dial) -> int | None:
    """Return a server's zxid if its ``srvr`` response shows that it serves with a quorum, and None otherwise."""
    status = read_srvr((await _send_word(dial, b"srvr", b"\nNode count")).decode(errors="replace"))
    return status.zxid if status.role in ("standalone", "leader", "follower", "observer") and status.zxid >= 0 else None


async def is_writable(dial: Dial) -> bool:
    """Return whether a server answers ``isro`` with ``rw`` in time."""
    return await _send_word(dial, b"isro", b"rw") == b"rw"


async def reaches_leader(dial: Dial) -> bool:
    """Return whether a server answers a request to resume a made-up session, for which it must ask its leader.

    A server that is cut off still answers four-letter words, and a new session would cost two writes. A server that
    knows that it has no leader closes the connection. The caller sets the timeout.
    """
    session = 1 + secrets.randbits(31)  # Real ids have a timestamp in higher bits.
    request = frame(ConnectRequest(0, 0, 1, session, session_password(session)).encode() + b"\0")
    return (await _send_word(dial, request, b"\0", math.inf)).startswith(b"\0")  # the top byte of a frame's length


async def is_responsive(dial: Dial, timeout_s: float = PROBE_TIMEOUT_MS / 1000) -> bool:
    """Return whether a server answers ``isro`` in time, even if it has no leader or does not allow that word.

    A TLS port only has to close an empty connection, which a frozen process does not do. A handshake would add load to
    a link or a server that may be slow because it is overloaded.
    """
    if not isinstance(dial, Server) or dial.tls is None:
        return bool(await _send_word(dial, b"isro", b"rw", timeout_s))
    with anyio.move_on_after(timeout_s), suppress(*LINK_ERRORS):
        async with closing(await dial.connect_without_tls()) as stream:
            with suppress(*LINK_ERRORS):
                await stream.send_eof()
                await stream.receive()
            return True
    return False


async def _send_word(dial: Dial, word: bytes, until: bytes, timeout_s: float = PROBE_TIMEOUT_MS / 1000) -> bytes:
    """Send a four-letter word; return the response up to ``until``, the end of the stream or the timeout."""
    response = b""
    with anyio.move_on_after(timeout_s), suppress(*LINK_ERRORS):
        async with closing(await dial()) as stream:
            await stream.send(word)
            while until not in response and len(response) < PROBE_BYTES_MAX:
                response += await stream.receive(PROBE_BYTES_MAX)
    return response


@asynccontextmanager
async def closing(stream: ByteStream) -> AsyncIterator[ByteStream]:
    """Yield the stream, and always close it afterwards, within a timeout.

    A TLS shutdown fails after an alert or with replies in flight. That error is ignored, because it would replace the
    block's own exception: the cause of the disconnect, a cancellation or SystemExit.
    """
    try:
        yield stream
    finally:
        with anyio.move_on_after(CLOSE_STREAM_TIMEOUT_MS / 1000, shield=True), suppress(*LINK_ERRORS):
            await stream.aclose()
