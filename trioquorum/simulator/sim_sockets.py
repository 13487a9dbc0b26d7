"""Simulated client sockets for an in-memory peer: the real ``client_port/sockets.py`` runs over fake sockets.

A kernel does short writes, blocks for a while, and does short reads; here a seed decides when. Readiness is
level-triggered as in epoll, and writability is reported only when much of the buffer is free. So a socket may accept
bytes before it is reported as writable.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Final, cast

import trio

from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.server.client_port.admission import ClientSide
from trioquorum.server.client_port.listener import ServedSockets
from trioquorum.server.client_port.stream_clients import PausableListener
from trioquorum.system.platforms.sockets import POLLHUP, POLLIN, POLLOUT
from trioquorum.system.polling.dispatch import Ready
from trioquorum.testing.network import CHUNK_BYTES_MAX, CLIENT_PORT
from trioquorum.transport import Address, Link, Listener, NowaitLink, Transport, Transports

SHORT_IO_SHARE: Final = 0.1
"""Probability of a short read or write."""

FULL_S_MAX: Final = 0.02
"""Maximum time for which the send buffer stays full after a short write."""

EARLY_SEND_SHARE: Final = 0.5
"""Probability that a send succeeds before the socket is reported as writable."""

UNREAD_S: Final = 0.1
"""Retry interval for sending to a client that is not reading."""

_FIRST_FD: Final = 1 << 20


class SocketPort(ServedSockets):
    """Serves the clients of one listener, and acts as the poller of their sockets."""

    def __init__(self, listener: Listener, shared: ClientSide, rng: Random) -> None:
        super().__init__(shared)
        self._listener = PausableListener(listener)
        self._flush: Callable[[], None] = self.send
        self._rng = rng
        self._polls: dict[int, tuple[int, Ready]] = {}
        self._sockets: dict[int, SimSocket] = {}
        self._woken = trio.Event()
        self._last_fd = _FIRST_FD
        self._stopped = False

    @contextmanager
    def _polling(self) -> Iterator[SocketPort]:
        yield self

    def _set_flush(self, flush: Callable[[], None]) -> None:
        self._flush = flush

    def set_paused(self, paused: bool) -> None:
        """Stop or resume accepting connections."""
        self._listener.set_paused(paused)

    async def _end(self) -> None:
        """Close all connections when the port is cancelled."""
        try:
            await trio.sleep_forever()
        finally:
            self._stopped = True
            with trio.CancelScope(shield=True):
                await self._drop_all()

    async def run(self) -> None:
        """Serve until cancelled, like any ``ServedSockets``, but without epoll, since the sockets are simulated."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._end)
            nursery.start_soon(self._sweep)
            nursery.start_soon(self._poll)
            try:
                while True:
                    link = await self._listener.accept()
                    if not self._stopped and self._shared.admission.admit(link.remote, ""):
                        self._last_fd += 1
                        sock = SimSocket(self._last_fd, cast("NowaitLink", link), self._rng, self._wake)
                        self._sockets[self._last_fd] = sock
                        self.sockets.add(sock, link.remote, "", trio.current_time())
                        nursery.start_soon(self._read, sock)
                    else:
                        await link.aclose()
            except LinkClosed:
                await trio.lowlevel.checkpoint()

    async def _read(self, sock: SimSocket) -> None:
        """Simulate the kernel side of one connection until the server closes it, even after the port has ended."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._receive, sock)
            with trio.CancelScope(shield=True):
                await sock.closed.wait()
                await sock.link.aclose()
            del self._sockets[sock.fileno()]
            nursery.cancel_scope.cancel(reason="the server closed the connection")

    async def _receive(self, sock: SimSocket) -> None:
        try:
            while True:
                sock.feed(await sock.link.receive())
                await sock.taken.wait()
        except LinkClosed, PeerProtocolError:
            sock.ended()
            await trio.lowlevel.checkpoint()

    # The poller

    def add(self, fd: int, mask: int, ready: Ready, /) -> None:
        """Register ``fd``, as in ``Polled``."""
        self._polls[fd] = mask, ready
        self._wake()

    def modify(self, fd: int, mask: int, /) -> None:
        """Change the event mask of ``fd``, as in ``Polled``."""
        self._polls[fd] = mask, self._polls[fd][1]
        self._wake()

    def remove(self, fd: int, /) -> None:
        """Unregister ``fd``, as in ``Polled``."""
        del self._polls[fd]

    def _wake(self) -> None:
        self._woken.set()

    async def _poll(self) -> None:
        """Dispatch the callbacks of ready sockets in rounds; each round ends with one flush."""
        while True:
            writable_at = self._next_writable_at()
            if writable_at == math.inf:
                await self._woken.wait()
            else:
                with trio.move_on_at(writable_at):
                    await self._woken.wait()
            self._woken = trio.Event()
            ready = list(self._ready())
            for fd, mask, call in ready:
                if fd in self._polls:
                    call(mask)
            if ready:
                self._woken.set()  # Level-triggered: they may still be ready.
                self._flush()
            await trio.lowlevel.checkpoint()

    def _ready(self) -> Iterator[tuple[int, int, Ready]]:
        now = trio.current_time()
        for fd, (interest, call) in self._polls.items():
            mask = self._sockets[fd].ready(interest, now)
            if mask:
                yield fd, mask, call

    def _next_writable_at(self) -> float:
        """Return the earliest time at which a socket with write interest becomes writable."""
        waiting = [self._sockets[fd].full_until for fd, (interest, _) in self._polls.items() if interest & POLLOUT]
        return min(waiting, default=math.inf)


class SimSocket:
    """A ``ByteSocket`` over ``link``; ``wake`` is called when its readiness may have changed."""

    def __init__(self, fd: int, link: NowaitLink, rng: Random, wake: Callable[[], None]) -> None:
        self.link = link
        self.closed = trio.Event()
        self.gone = False
        self.full_until = 0.0
        self.taken = trio.Event()
        self._fd = fd
        self._rng = rng
        self._wake = wake
        self._inbox = b""
        self._is_four_letter_word: bool | None = None

    def fileno(self) -> int:
        """Return the fake file descriptor."""
        return self._fd

    def feed(self, data: bytes) -> None:
        """Buffer received bytes; reading from the link resumes once ``taken`` is set."""
        self._inbox = data
        if self._is_four_letter_word is None:
            self._is_four_letter_word = data[:4].isalpha()
        self.taken = trio.Event()
        self._wake()

    def ended(self) -> None:
        """Mark the connection as closed in both directions."""
        self.gone = True
        self._wake()

    def ready(self, interest: int, now: float) -> int:
        """Return the event mask that epoll would report for ``interest``."""
        if self.gone:
            return POLLHUP | POLLIN
        mask = POLLIN if self._inbox else 0
        return interest & (mask | (POLLOUT if now >= self.full_until else 0))

    def recv(self, size: int, /) -> bytes:
        """Return buffered bytes, possibly as a short read.

        Raises:
            BlockingIOError: no data is available.
        """
        if not (self._inbox or self.gone):
            raise BlockingIOError(errno.EAGAIN, "no data available")
        size = self._maybe_shorten(min(size, len(self._inbox)))
        data, self._inbox = self._inbox[:size], self._inbox[size:]
        if not self._inbox:
            self.taken.set()
        return data

    def send(self, data: bytes | memoryview, /) -> int:
        """Send ``data``, possibly as a short write.

        Raises:
            BlockingIOError: the send buffer is full.
            OSError: the client has disconnected.
        """
        if self.gone:
            raise BrokenPipeError(errno.EPIPE, "the client has disconnected")
        now = trio.current_time()
        size = self._maybe_shorten(min(len(data), CHUNK_BYTES_MAX))
        full = now < self.full_until and self._rng.random() >= EARLY_SEND_SHARE
        if full or self.link.send_nowait(bytes(data[:size])) is None:
            self.full_until = max(self.full_until, now + UNREAD_S)
            raise BlockingIOError(errno.EAGAIN, "the send buffer is full")
        if size < len(data):
            self.full_until = now + self._rng.uniform(0.0, FULL_S_MAX)
        return size

    def _maybe_shorten(self, size: int) -> int:
        if self._is_four_letter_word:
            return size  # A four-letter response has data of the real process: no random draw may depend on its length.
        return self._rng.randint(1, size) if size > 1 and self._rng.random() < SHORT_IO_SHARE else size

    def shutdown(self, how: int, /) -> None:
        """Do nothing; ``close`` ends the connection."""

    def close(self) -> None:
        """Close the socket; data that was already sent is still delivered."""
        self.closed.set()


class _SocketListener:
    """Wraps ``listener`` so that ``SocketPort`` serves its clients."""

    def __init__(self, listener: Listener, rng: Random) -> None:
        self._listener = listener
        self._rng = rng

    @property
    def address(self) -> Address:
        return self._listener.address

    async def accept(self) -> Link:
        return await self._listener.accept()

    async def aclose(self) -> None:
        """Stop accepting."""
        await self._listener.aclose()

    def port(self, shared: ClientSide) -> SocketPort:
        """``PortListener.port``."""
        return SocketPort(self._listener, shared, self._rng)


class _Sockets:
    """Wraps a transport so that its client port uses simulated sockets."""

    def __init__(self, transport: Transport, rng: Random) -> None:
        self._transport = transport
        self._rng = rng

    async def listen(self, address: Address, *, frame_bytes_max: int) -> Listener:
        """``Transport.listen``."""
        listener = await self._transport.listen(address, frame_bytes_max=frame_bytes_max)
        return _SocketListener(listener, self._rng) if address.port == CLIENT_PORT else listener

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        """``Transport.connect``."""
        return await self._transport.connect(address, frame_bytes_max=frame_bytes_max)


def with_sockets(reaches: Callable[[Transport], Transports], rng: Random) -> Callable[[Transport], Transports]:
    """Wrap the ``reaches`` function of a ``MemoryPeer`` so that its clients connect over simulated sockets."""

    def reaches_with_sockets(network: Transport) -> Transports:
        inner = reaches(network)
        return inner.extended(memory=_Sockets(inner["memory"], rng))

    return reaches_with_sockets
