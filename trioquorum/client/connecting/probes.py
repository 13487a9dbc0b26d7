"""Probes that tell a session why it cannot use a server."""

import math
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

import anyio
from anyio.abc import ByteStream

from trioquorum.client.connecting.attempts import PROBE_TIMEOUT_S, Probe, ProbeResult, Question
from trioquorum.client.connecting.servers import Server
from trioquorum.client.four_letter import read_leader_refusal, read_srvr
from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.wire.client import frame, session_password
from trioquorum.wire.records import ConnectRequest

Dial = Callable[[], Awaitable[ByteStream]]
"""Opens a connection to one server. Raises OSError or ``LinkClosed`` if the server is unreachable."""

CLOSE_STREAM_TIMEOUT_MS: Final = 200
PROBE_BYTES_MAX: Final = 4 << 10
EXPLANATION_TIMEOUT_S: Final = 0.5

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


async def query_served_zxid(dial: Dial, timeout_s: float = PROBE_TIMEOUT_S) -> int | None:
    """Return a server's zxid if its ``srvr`` response shows that it serves with a quorum, and None otherwise."""
    response, _ = await _send_word(dial, b"srvr", b"\nNode count", timeout_s)
    status = read_srvr(response.decode(errors="replace"))
    return status.zxid if status.role in ("standalone", "leader", "follower", "observer") and status.zxid >= 0 else None


async def query_leader_refusal(dial: Dial) -> str:
    """Return a server's explanation of why no leader is established, or an empty string if it gives none in time."""
    response, _ = await _send_word(dial, b"srvr", b"\nNode count", EXPLANATION_TIMEOUT_S)
    return read_leader_refusal(response.decode(errors="replace"))


async def is_writable(dial: Dial) -> bool:
    """Return whether a server answers ``isro`` with ``rw`` in time."""
    response, _ = await _send_word(dial, b"isro", b"rw", PROBE_TIMEOUT_S)
    return response == b"rw"


async def run_probe(probe: Probe) -> ProbeResult:
    """Send a probe for an ``AttemptPolicy``, and return its result."""
    dial, timeout_s = probe.server, probe.timeout_s
    if probe.pin and isinstance(dial, Server):
        dial = await dial.pin_last_addresses()
    if probe.question is Question.HAS_LEADER:
        return ProbeResult(dial, await query_served_zxid(dial, timeout_s) is not None)
    if probe.question is Question.REACHES_LEADER:
        # Resume a made-up session. A server that knows that it has no leader closes the connection.
        session = 1 + secrets.randbits(31)  # Real ids have a timestamp in higher bits.
        request = frame(ConnectRequest(0, 0, 1, session, session_password(session)).encode() + b"\0")
        response, has_timed_out = await _send_word(dial, request, b"\0", timeout_s)
        return ProbeResult(dial, response.startswith(b"\0"), has_timed_out)  # the top byte of a frame's length
    if not isinstance(dial, Server) or dial.tls is None:
        response, has_timed_out = await _send_word(dial, b"isro", b"rw", timeout_s)
        return ProbeResult(dial, bool(response), has_timed_out)  # A server that forbids the word answers too.
    # A TLS port only has to close an empty connection. A handshake would add load to a server that may be overloaded.
    with anyio.move_on_after(timeout_s) as scope, suppress(*LINK_ERRORS):
        async with closing(await dial.connect_without_tls()) as stream:
            with suppress(*LINK_ERRORS):
                await stream.send_eof()
                await stream.receive()
            return ProbeResult(dial, is_positive=True)
    return ProbeResult(dial, is_positive=False, has_timed_out=scope.cancelled_caught)


async def _send_word(dial: Dial, word: bytes, until: bytes, timeout_s: float) -> tuple[bytes, bool]:
    """Send a word; return the response up to ``until`` or the end of the stream, and whether it has timed out."""
    response = b""
    with anyio.move_on_after(timeout_s) as scope, suppress(*LINK_ERRORS):
        async with closing(await dial()) as stream:
            await stream.send(word)
            while until not in response and len(response) < PROBE_BYTES_MAX:
                response += await stream.receive(PROBE_BYTES_MAX)
    return response, scope.cancelled_caught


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
