"""Client sockets of a peer in memory: ``server/sockets.py`` as in production, over links that pass for sockets.

A kernel takes some of what it is given, or nothing for a while, and hands over what came in pieces of any size. Here
a seed decides. Readiness is reported as epoll does: again and again while it lasts, and of room only when there is much
of it. So a socket may take bytes before it is reported as writable.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Callable, Iterator
from random import Random
from select import POLLHUP, POLLIN, POLLOUT
from typing import Final, cast

import trio

from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.pipeline.service import Service
from trioquorum.polling.dispatch import Ready
from trioquorum.server.admission import ClientSide
from trioquorum.server.listener import ServedSockets
from trioquorum.server.sockets import Sockets
from trioquorum.testing.network import CHUNK_BYTES_MAX, CLIENT_PORT
from trioquorum.transport import Address, Link, Listener, NowaitLink, Transport, Transports

SHORT_SHARE: Final = 0.1
"""How many calls get, or give, less than they could."""

FULL_S_MAX: Final = 0.02
"""A kernel that took only a part has room again after this time at most."""

EARLY_SHARE: Final = 0.5
"""How often it takes bytes before that time."""

UNREAD_S: Final = 0.1
"""A kernel whose client reads nothing is asked again after this time."""

_FIRST_FD: Final = 1 << 20


class SocketPort(ServedSockets):
    """All clients of one listener while one role lasts. It is what polls their sockets, too."""

    def __init__(self, listener: Listener, service: Service | None, shared: ClientSide, rng: Random) -> None:
        super().__init__(service, shared)
        self._listener = listener
        self._rng = rng
        self._polls: dict[int, tuple[int, Ready]] = {}
        self._sockets: dict[int, SimSocket] = {}
        self._woken = trio.Event()
        self._last_fd = _FIRST_FD
        self._over = False

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled: as every ``ServedSockets``, but no epoll waits for what the kernel does not have."""
        service, shared = self._service, self._shared
        self.sockets = sockets = Sockets(service, shared, self)
        shared.connections.append(sockets.by_fd)
        if service is not None:
            service.outputs.append(self.send)
        task_status.started()
        try:
            await self._serve()
        finally:
            if service is not None:
                service.outputs.remove(self.send)
            shared.connections.remove(sockets.by_fd)

    async def _end(self) -> None:
        """Close all connections with the end of the role."""
        try:
            await trio.sleep_forever()
        finally:
            self._over = True
            with trio.CancelScope(shield=True):
                await self._drop_all()

    async def _serve(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._end)
            nursery.start_soon(self._sweep)
            nursery.start_soon(self._poll)
            try:
                while True:
                    link = await self._listener.accept()
                    if not self._over and self._shared.admission.admit(link.remote, ""):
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
        """Be the kernel of one connection, until the server closes it: also behind the end of this role."""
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
                sock.came(await sock.link.receive())
                await sock.taken.wait()
        except (LinkClosed, PeerProtocolError):
            sock.ended()
            await trio.lowlevel.checkpoint()

    # What polls

    def add(self, fd: int, mask: int, ready: Ready, /) -> None:
        """``Polled``."""
        self._polls[fd] = mask, ready
        self._wake()

    def modify(self, fd: int, mask: int, /) -> None:
        """``Polled``."""
        self._polls[fd] = mask, self._polls[fd][1]
        self._wake()

    def remove(self, fd: int, /) -> None:
        """``Polled``."""
        del self._polls[fd]

    def _wake(self) -> None:
        self._woken.set()

    async def _poll(self) -> None:
        """Call back for every socket that is ready, round after round; each ends with one flush."""
        while True:
            room_at = self._room_at()
            if room_at == math.inf:
                await self._woken.wait()
            else:
                with trio.move_on_at(room_at):
                    await self._woken.wait()
            self._woken = trio.Event()
            ready = list(self._ready())
            for fd, mask, call in ready:
                if fd in self._polls:
                    call(mask)
            if ready:
                self._woken.set()  # It may still be.
                (self.send if self._service is None else self._service.flush)()
            await trio.lowlevel.checkpoint()

    def _ready(self) -> Iterator[tuple[int, int, Ready]]:
        now = trio.current_time()
        for fd, (interest, call) in self._polls.items():
            mask = self._sockets[fd].ready(interest, now)
            if mask:
                yield fd, mask, call

    def _room_at(self) -> float:
        """When a kernel has room again that somebody waits for."""
        waiting = [self._sockets[fd].full_until for fd, (interest, _) in self._polls.items() if interest & POLLOUT]
        return min(waiting, default=math.inf)


class SimSocket:
    """A ``ByteSocket`` over ``link``; ``wake`` is called when it may be ready for something else."""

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
        self._word: bool | None = None

    def fileno(self) -> int:
        """The number by which it is polled."""
        return self._fd

    def came(self, data: bytes) -> None:
        """These bytes arrived; the link is read on when they were ``taken``."""
        self._inbox = data
        if self._word is None:
            self._word = data[:4].isalpha()
        self.taken = trio.Event()
        self._wake()

    def ended(self) -> None:
        """Nothing will arrive any more, nor leave."""
        self.gone = True
        self._wake()

    def ready(self, interest: int, now: float) -> int:
        """What epoll would tell who waits for ``interest``."""
        if self.gone:
            return POLLHUP | POLLIN
        mask = POLLIN if self._inbox else 0
        return interest & (mask | (POLLOUT if now >= self.full_until else 0))

    def recv(self, size: int, /) -> bytes:
        """What has arrived, or less.

        Raises:
            BlockingIOError: nothing has.
        """
        if not (self._inbox or self.gone):
            raise BlockingIOError(errno.EAGAIN, "nothing has arrived")
        size = self._some(min(size, len(self._inbox)))
        data, self._inbox = self._inbox[:size], self._inbox[size:]
        if not self._inbox:
            self.taken.set()
        return data

    def send(self, data: bytes | memoryview, /) -> int:
        """Take all of it, or some.

        Raises:
            BlockingIOError: there is no room.
            OSError: the client has gone.
        """
        if self.gone:
            raise BrokenPipeError(errno.EPIPE, "the client has gone")
        now = trio.current_time()
        size = self._some(min(len(data), CHUNK_BYTES_MAX))
        full = now < self.full_until and self._rng.random() >= EARLY_SHARE
        if full or self.link.send_nowait(bytes(data[:size])) is None:
            self.full_until = max(self.full_until, now + UNREAD_S)
            raise BlockingIOError(errno.EAGAIN, "no room")
        if size < len(data):
            self.full_until = now + self._rng.uniform(0.0, FULL_S_MAX)
        return size

    def _some(self, size: int) -> int:
        if self._word:
            return size  # The answer tells of the real process, too: no draw may depend on its length.
        return self._rng.randint(1, size) if size > 1 and self._rng.random() < SHORT_SHARE else size

    def shutdown(self, how: int, /) -> None:
        """``close`` does it all."""

    def close(self) -> None:
        """What was sent still leaves."""
        self.closed.set()


class _SocketListener:
    """``listener``, whose clients are served by ``SocketPort``."""

    def __init__(self, listener: Listener, rng: Random) -> None:
        self._listener = listener
        self._rng = rng

    @property
    def address(self) -> Address:
        """As ``Listener``, like all of these."""
        return self._listener.address

    async def accept(self) -> Link:
        """The next link."""
        return await self._listener.accept()

    async def aclose(self) -> None:
        """Stop accepting."""
        await self._listener.aclose()

    def port(self, service: Service | None, shared: ClientSide) -> SocketPort:
        """``PortListener.port``."""
        return SocketPort(self._listener, service, shared, self._rng)


class _Sockets:
    """A transport whose client port has sockets."""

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
    """``reaches`` of a ``MemoryPeer`` whose clients come over sockets."""

    def reaches_with_sockets(network: Transport) -> Transports:
        inner = reaches(network)
        return inner.extended(memory=_Sockets(inner["memory"], rng))

    return reaches_with_sockets
