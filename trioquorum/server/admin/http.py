"""HTTP/1.1 connections of the admin port: h11 parses and frames messages, this module adds I/O, timeouts and limits."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final, Self
from urllib.parse import unquote, urlsplit
from wsgiref.handlers import format_date_time

import h11
import msgspec
import trio

from trioquorum.server.admin.settings import AdminLimits
from trioquorum.server.admin.signature import SASL_HEADER
from trioquorum.system.clocks import wall_clock_ms

RECEIVE_BYTES: Final = 16 << 10
UNIQUE_HEADERS: Final = frozenset(
    ("host", "origin", "authorization", "upgrade", "connection", "sec-websocket-protocol", SASL_HEADER)
)
"""Headers that access control depends on. A request that repeats one is rejected."""

SAFETY_HEADERS: Final = (
    ("X-Content-Type-Options", "nosniff"),
    ("X-Frame-Options", "DENY"),
    ("Referrer-Policy", "no-referrer"),
    ("Cross-Origin-Opener-Policy", "same-origin"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
)

JSON: Final = "application/json"
TEXT: Final = "text/plain; charset=utf-8"


class HttpConnection:
    """The server side of one HTTP connection. Requests are handled one at a time."""

    def __init__(self, stream: trio.abc.Stream, limits: AdminLimits) -> None:
        self.stream = stream
        self._limits = limits
        self._h11 = h11.Connection(h11.SERVER, max_incomplete_event_size=limits.head_bytes_max)
        self._method = b""

    async def receive_head(self) -> Head | None:
        """Read the next request up to its body. Return ``None`` if the client disconnects or times out.

        Raises:
            Refused: the request is malformed, or its headers are too large.
        """
        self._method = b""
        raw = self._h11.trailing_data[0]
        if not raw:
            with trio.move_on_after(self._limits.idle_s):
                raw = await self._receive()
            if not raw:
                return None
        with trio.move_on_after(self._limits.head_s):
            while not isinstance(request := self._next_event(), h11.Request):
                more = await self._receive()
                if not more:
                    return None
                raw += more
            self._method = request.method
            if len(raw) - len(self._h11.trailing_data[0]) > self._limits.head_bytes_max:
                raise Refused(431, "the request headers are too large", fatal=True)
            head = _parse(request, raw)
            if not head.has_body:
                self._next_event()  # EndOfMessage
            return head
        return None

    async def receive_body(self, head: Head, bytes_max: int) -> bytes:
        """Read the whole body of the current request.

        Raises:
            Refused: the body is longer than ``bytes_max``, malformed, or incomplete at the timeout.
        """
        too_large = Refused(413, f"at most {bytes_max} bytes are allowed", fatal=True)
        if int(head.headers.get("content-length", 0)) > bytes_max:
            raise too_large
        body = b""
        with trio.move_on_after(self._limits.head_s):
            while chunk := await self.receive_chunk():
                body += chunk
                if len(body) > bytes_max:
                    raise too_large
            return body
        raise Refused(400, "the body is incomplete", fatal=True)

    async def receive_chunk(self) -> bytes:
        """Read the next part of the request body; return empty bytes at its end.

        Raises:
            Refused: the body is malformed, or the client disconnected or timed out.
        """
        await trio.lowlevel.checkpoint()  # Many small chunks may be buffered, and then nothing below waits.
        with trio.move_on_after(self._limits.idle_s), suppress(trio.BrokenResourceError, trio.TooSlowError):
            if self._h11.they_are_waiting_for_100_continue:
                await self._send(h11.InformationalResponse(status_code=100, reason="Continue", headers=[]))
            while self._h11.their_state is h11.SEND_BODY:
                event = self._next_event()
                if isinstance(event, h11.Data):
                    return bytes(event.data)
                if event is h11.NEED_DATA and not await self._receive():
                    break
            else:
                return b""
        raise Refused(400, "the body is incomplete", fatal=True)

    async def respond(self, answer: Answer, *, close: bool = False) -> bool:
        """Send a response, and return whether the connection can be used for another request."""
        has_unread_input = self._h11.their_state in (h11.SEND_BODY, h11.ERROR)
        try:
            await self._send_response(answer, close=close or has_unread_input or answer.length < 0)
        except trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError:
            return False
        finally:
            answer.finish()
        if has_unread_input:
            await self._discard_input()
        if self._h11.states != {h11.CLIENT: h11.DONE, h11.SERVER: h11.DONE}:
            return False
        self._h11.start_next_cycle()
        return True

    async def _send_response(self, answer: Answer, *, close: bool) -> None:
        headers = [("Date", format_date_time(wall_clock_ms() // 1000)), *SAFETY_HEADERS, *answer.headers]
        if answer.status != HTTPStatus.NOT_MODIFIED:
            headers.append(("Content-Type", answer.type))
            if answer.length >= 0:
                headers.append(("Content-Length", str(len(answer.body) + answer.length)))
        if close:
            headers.append(("Connection", "close"))
        response = h11.Response(status_code=answer.status, reason=HTTPStatus(answer.status).phrase, headers=headers)
        if self._method == b"HEAD":
            await self._send(response, h11.EndOfMessage())
            return
        await self._send(response, *([h11.Data(data=answer.body)] if answer.body else []))
        if answer.chunks is not None:
            async for chunk in answer.chunks:
                await self._send(h11.Data(data=chunk))
        await self._send(h11.EndOfMessage())

    async def _discard_input(self) -> None:
        """Read until the client closes. Closing with unread input resets the connection, which loses the response."""
        with trio.move_on_after(self._limits.head_s), suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            if isinstance(self.stream, trio.abc.HalfCloseableStream):
                await self.stream.send_eof()
            while await self.stream.receive_some():
                pass

    def _next_event(self) -> object:
        try:
            return self._h11.next_event()
        except h11.RemoteProtocolError as error:
            # h11's message quotes the offending line, which may be a header with credentials.
            status = HTTPStatus(error.error_status_hint)
            raise Refused(status.value, f"malformed request: {status.phrase}", fatal=True) from None

    async def _receive(self) -> bytes:
        """Pass the next bytes from the stream to h11, and return them; empty if the client has disconnected."""
        try:
            data = bytes(await self.stream.receive_some(RECEIVE_BYTES))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            return b""
        self._h11.receive_data(data)
        return data

    async def _send(self, *events: h11.Event) -> None:
        if data := b"".join(self._h11.send(event) or b"" for event in events):
            with trio.fail_after(self._limits.send_s):
                await self.stream.send_all(data)


class Refused(Exception):
    """A rejected request, with the status and text of the response. ``fatal`` also closes the connection."""

    def __init__(
        self, status: int, reason: str, *, fatal: bool = False, headers: tuple[tuple[str, str], ...] = ()
    ) -> None:
        super().__init__(reason)
        self.status = status
        self.reason = reason
        self.fatal = fatal
        self.headers = headers


class Head(msgspec.Struct, frozen=True, kw_only=True):
    """An HTTP request. ``path`` is percent-decoded and excludes ``query``; header names are in lower case.

    ``raw`` holds the bytes received so far, to be replayed for a WebSocket handshake. ``ip`` is the client's address
    for access control, or empty if the client has the token or runs in this process. ``remote`` is its address in any
    case (see ``access.describe_client``), and ``subject`` is that of its verified certificate.
    """

    method: str
    path: str
    headers: dict[str, str]
    raw: bytes = b""
    query: str = ""
    ip: str = ""
    remote: str = ""
    subject: str = ""
    is_local: bool = False
    """Whether the client addressed this machine directly from this machine, so that nothing crossed a network."""
    is_exposed: bool = False
    """Whether the request has arrived from another machine without encryption."""
    hops: tuple[str, ...] = ()
    """The IP addresses from the client to the connection's source. All but the last are unverified claims."""
    body: bytes = b""

    @property
    def wants_websocket(self) -> bool:
        """Whether this is a WebSocket upgrade request."""
        upgrade = self.headers.get("upgrade", "").lower() == "websocket"
        tokens = {token.strip().lower() for token in self.headers.get("connection", "").split(",")}
        return upgrade and "upgrade" in tokens

    @property
    def has_body(self) -> bool:
        """Whether the headers announce a request body."""
        return "transfer-encoding" in self.headers or int(self.headers.get("content-length", 0)) > 0


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """An HTTP response."""

    status: int = 200
    body: bytes = b""
    type: str = TEXT
    headers: tuple[tuple[str, str], ...] = ()
    chunks: AsyncIterator[bytes] | None = None
    """A stream that follows ``body``: ``length`` bytes, or an unknown number if ``length`` is -1."""
    length: int = 0
    finish: Callable[[], object] = lambda: None
    """Called after the response has been sent, or sending has failed."""


def json_response(value: Any, status: int = 200, headers: tuple[tuple[str, str], ...] = ()) -> Answer:
    """Build a non-cacheable JSON response."""
    body = json.dumps(value, indent=2).encode() + b"\n"
    return Answer(status=status, body=body, type=JSON, headers=(*headers, ("Cache-Control", "no-store")))


class StreamedBody:
    """An async iterator over a request body of any length. ``size`` counts the bytes read so far."""

    def __init__(self, connection: HttpConnection) -> None:
        self.size = 0
        self._connection = connection

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        chunk = await self._connection.receive_chunk()
        if not chunk:
            raise StopAsyncIteration
        self.size += len(chunk)
        return chunk


def _parse(request: h11.Request, raw: bytes) -> Head:
    """Convert h11's request to a ``Head``.

    Raises:
        Refused: the target is malformed, the headers are ambiguous, or a method other than POST has a body.
    """
    try:
        parts = urlsplit(request.target.decode("ascii"))
        path = unquote(parts.path, errors="strict")
    except ValueError as error:
        raise Refused(400, f"malformed request: {error}", fatal=True) from None
    headers: dict[str, str] = {}
    for name, value in request.headers:
        key = name.decode("ascii")
        if key in UNIQUE_HEADERS and key in headers:
            raise Refused(400, f"duplicate header: {key}", fatal=True)
        headers[key] = value.decode("latin-1")
    if "transfer-encoding" in headers and "content-length" in headers:
        raise Refused(400, "both Transfer-Encoding and Content-Length are set", fatal=True)
    head = Head(method=request.method.decode("ascii"), path=path, headers=headers, raw=raw, query=parts.query)
    if head.has_body and head.method != "POST":
        raise Refused(413, "only POST requests may have a body", fatal=True)
    return head
