"""HTTP as far as the admin port needs it: requests read with bounds, and whole answers."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final, Self
from urllib.parse import unquote, urlsplit

import h11
import msgspec
import trio

from trioquorum.admin.settings import AdminLimits

END_OF_HEAD: Final = b"\r\n\r\n"
RECEIVE_BYTES: Final = 16 << 10
ONCE: Final = frozenset(("host", "origin", "authorization", "upgrade", "connection", "sec-websocket-protocol"))
"""Headers that mean something to us and so may not come twice."""

SAFETY_HEADERS: Final = (
    ("X-Content-Type-Options", "nosniff"),
    ("X-Frame-Options", "DENY"),
    ("Referrer-Policy", "no-referrer"),
    ("Cross-Origin-Opener-Policy", "same-origin"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
)

JSON: Final = "application/json"
TEXT: Final = "text/plain; charset=utf-8"


class Caller:
    """A connection: requests are taken off its stream one after the other."""

    def __init__(self, stream: trio.abc.Stream, limits: AdminLimits) -> None:
        self.stream = stream
        self._limits = limits
        self._buffer = b""

    async def next_head(self) -> Head | None:
        """The next request; ``None`` when the other end is silent too long or gone.

        Raises:
            Refused: it is no request that can be answered, or too large.
        """
        limits = self._limits
        await trio.lowlevel.checkpoint()
        if not self._buffer:
            with trio.move_on_after(limits.idle_s):
                self._buffer = await self._receive()
            if not self._buffer:
                return None
        whole = False
        with trio.move_on_after(limits.head_s):
            whole = await self._complete_head()
        if not whole:
            return None
        raw, self._buffer = self._buffer, b""
        head = _parse(raw, limits.head_bytes_max)
        if not head.wants_websocket:
            self._buffer = raw[raw.index(END_OF_HEAD) + len(END_OF_HEAD) :]
        return head

    async def body(self, head: Head, bytes_max: int) -> bytes:
        """What came with a request.

        Raises:
            Refused: it is longer than ``bytes_max``, or did not come in time.
        """
        await trio.lowlevel.checkpoint()
        if head.length > bytes_max:
            raise Refused(413, f"at most {bytes_max} bytes are accepted here", fatal=True)
        with trio.move_on_after(self._limits.head_s):
            await trio.lowlevel.checkpoint()
            while len(self._buffer) < head.length:
                more = await self._receive()
                if not more:
                    break
                self._buffer += more
        if len(self._buffer) < head.length:
            raise Refused(400, "the body is incomplete", fatal=True)
        body, self._buffer = self._buffer[: head.length], self._buffer[head.length :]
        return body

    async def piece(self, bytes_max: int) -> bytes:
        """What has come of a long body, or comes next.

        Raises:
            Refused: nothing comes any more.
        """
        await trio.lowlevel.checkpoint()
        if not self._buffer:
            with trio.move_on_after(self._limits.idle_s):
                self._buffer = await self._receive()
            if not self._buffer:
                raise Refused(400, "the body is incomplete", fatal=True)
        piece, self._buffer = self._buffer[:bytes_max], self._buffer[bytes_max:]
        return piece

    async def send_continue(self) -> None:
        """Send 100 Continue if the caller waits for it."""
        await self._send(b"HTTP/1.1 100 Continue\r\n\r\n")

    async def _send(self, data: bytes) -> None:
        with trio.fail_after(self._limits.send_s):
            await self.stream.send_all(data)

    async def _complete_head(self) -> bool:
        """Read until the buffer holds a whole head; false when the other end stops before."""
        await trio.lowlevel.checkpoint()
        while END_OF_HEAD not in self._buffer:
            if len(self._buffer) > self._limits.head_bytes_max:
                raise Refused(431, "the head of the request is too large", fatal=True)
            more = await self._receive()
            if not more:
                return False
            self._buffer += more
        return True

    async def _receive(self) -> bytes:
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            return bytes(await self.stream.receive_some(RECEIVE_BYTES))
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            await trio.lowlevel.cancel_shielded_checkpoint()
            return b""

    async def answer(self, head: Head | None, answer: Answer, *, close: bool = False) -> bool:
        """Send an answer; whether the connection is good for another request."""
        keep = head is not None and head.keep_alive and not close and answer.length >= 0
        lines = [f"HTTP/1.1 {answer.status} {HTTPStatus(answer.status).phrase}", f"Content-Type: {answer.type}"]
        lines += [f"{name}: {value}" for name, value in (*SAFETY_HEADERS, *answer.headers)]
        if answer.length >= 0:
            lines.append(f"Content-Length: {len(answer.body) + answer.length}")
        lines.append(f"Connection: {'keep-alive' if keep else 'close'}")
        data = "\r\n".join(lines).encode("latin-1") + END_OF_HEAD
        if head is None or head.method != "HEAD":
            data += answer.body
        try:
            await self._send(data)
            if answer.chunks is not None and head is not None and head.method != "HEAD":
                async for chunk in answer.chunks:
                    await self._send(chunk)
        except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError):
            keep = False
        finally:
            answer.finish()
        await trio.lowlevel.checkpoint()
        return keep


class Refused(Exception):
    """A request that is rejected: the answer's status, and what it says. ``fatal`` ones end the connection."""

    def __init__(self, status: int, reason: str, *, fatal: bool = False) -> None:
        super().__init__(reason)
        self.status = status
        self.reason = reason
        self.fatal = fatal


class Head(msgspec.Struct, frozen=True, kw_only=True):
    """A request: ``path`` is decoded and without ``query``, ``headers`` have names in lower case.

    ``raw`` are its bytes, and what has arrived after them. ``ip`` is where it comes from, empty where that decides
    nothing. ``length`` is that of its body, which ``Caller.body`` reads.
    """

    method: str
    path: str
    headers: dict[str, str]
    keep_alive: bool
    raw: bytes
    query: str = ""
    ip: str = ""
    length: int = 0
    body: bytes = b""

    @property
    def wants_websocket(self) -> bool:
        """Whether it asks for a WebSocket."""
        upgrade = self.headers.get("upgrade", "").lower() == "websocket"
        tokens = {token.strip().lower() for token in self.headers.get("connection", "").split(",")}
        return upgrade and "upgrade" in tokens

    @property
    def waits_to_send(self) -> bool:
        """Whether the body comes only when it is asked for, or after a while."""
        return self.headers.get("expect", "").lower() == "100-continue"


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """What is sent back."""

    status: int = 200
    body: bytes = b""
    type: str = TEXT
    headers: tuple[tuple[str, str], ...] = ()
    chunks: AsyncIterator[bytes] | None = None
    """What comes after ``body``: ``length`` bytes, or with -1 as many as come until the connection is closed."""
    length: int = 0
    finish: Callable[[], object] = lambda: None
    """Called when the answer was sent, or cannot be."""


def json_answer(value: Any, status: int = 200, headers: tuple[tuple[str, str], ...] = ()) -> Answer:
    """``value`` as JSON that no cache keeps."""
    body = json.dumps(value, indent=2).encode() + b"\n"
    return Answer(status=status, body=body, type=JSON, headers=(*headers, ("Cache-Control", "no-store")))


class Pieces:
    """What comes with a request, however long it is, in the pieces in which it comes."""

    def __init__(self, caller: Caller, head: Head) -> None:
        self._caller = caller
        self._left = head.length
        self._waits = head.waits_to_send

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        await trio.lowlevel.checkpoint()
        if not self._left:
            raise StopAsyncIteration
        if self._waits:
            self._waits = False
            await self._caller.send_continue()
        piece = await self._caller.piece(self._left)
        self._left -= len(piece)
        return piece

    async def drain(self) -> None:
        """Read the rest, if it comes, for nothing."""
        self._waits = False
        await trio.lowlevel.checkpoint()
        with suppress(Refused):
            async for _ in self:
                pass


def _parse(raw: bytes, head_bytes_max: int) -> Head:
    """Read a head that is there as a whole.

    Raises:
        Refused: it makes no sense, or has a body.
    """
    at = raw.index(END_OF_HEAD) + len(END_OF_HEAD)
    if at > head_bytes_max:
        raise Refused(431, "the head of the request is too large", fatal=True)
    connection = h11.Connection(h11.SERVER, max_incomplete_event_size=head_bytes_max)
    try:
        connection.receive_data(raw[:at])
        request = connection.next_event()
        if not isinstance(request, h11.Request):
            raise Refused(400, "this is not an HTTP request", fatal=True)
        target = request.target.decode("ascii")
        parts = urlsplit(target)
        path = unquote(parts.path, errors="strict")
    except (h11.RemoteProtocolError, UnicodeDecodeError, ValueError) as error:
        raise Refused(400, f"malformed request: {error}", fatal=True) from None
    headers: dict[str, str] = {}
    for name, value in request.headers:
        key = name.decode("ascii")
        if key in ONCE and key in headers:
            raise Refused(400, f"{key} comes twice", fatal=True)
        headers[key] = value.decode("latin-1")
    length = headers.get("content-length", "0")
    method = request.method.decode("ascii")
    if "transfer-encoding" in headers or (length != "0" and method != "POST") or not length.isdecimal():
        raise Refused(413, "such requests have no body here", fatal=True)
    keep = request.http_version == b"1.1" and "close" not in headers.get("connection", "").lower()
    return Head(
        method=method, path=path, headers=headers, keep_alive=keep, raw=raw, query=parts.query, length=int(length)
    )
