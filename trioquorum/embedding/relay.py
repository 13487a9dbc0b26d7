"""Relays the byte stream of a client connection between two links, such as from the shared port to the local peer."""

from contextlib import suppress
from typing import Final

import trio

from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.transport import ByteLink, Link

CHUNK_BYTES_MAX: Final = 64 << 10


class ByteChannel:
    """The byte stream of a link. On a link that carries only frames, as in memory, their boundaries are ignored."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self._raw = link if isinstance(link, ByteLink) else None
        self._unread = b""

    async def read(self, bytes_max: int = CHUNK_BYTES_MAX) -> bytes:
        """Read between one and ``bytes_max`` bytes.

        Raises:
            LinkClosed: the link is closed.
        """
        if self._raw is not None and not self._unread:
            return await self._raw.read(bytes_max)
        await trio.lowlevel.checkpoint_if_cancelled()
        while not self._unread:
            self._unread = await self.link.receive()
        data, self._unread = self._unread[:bytes_max], self._unread[bytes_max:]
        return data

    async def read_exactly(self, count: int) -> bytes:
        """Read ``count`` bytes.

        Raises:
            LinkClosed: the link closed first.
        """
        data = b""
        while len(data) < count:
            data += await self.read(count - len(data))
        return data

    async def read_until(self, separator: bytes, bytes_max: int) -> bytes:
        """Return the bytes before the next ``separator``, or all that arrive until a close or about ``bytes_max``."""
        data = b""
        with suppress(LinkClosed):
            while separator not in data and len(data) < bytes_max:
                data += await self.read()
        data, _, rest = data.partition(separator)
        self._unread = rest + self._unread
        return data

    async def wait_closed(self) -> None:
        """Wait until the other side, which has nothing more to send, closes the link or sends data nevertheless."""
        with suppress(LinkClosed, PeerProtocolError):
            await self.read()

    async def write(self, data: bytes) -> None:
        """Write all of ``data``.

        Raises:
            LinkClosed: the link is closed.
        """
        await (self.link.send(data) if self._raw is None else self._raw.write(data))


async def relay(client: ByteChannel, server: ByteChannel, first: bytes, reply_timeout_s: float) -> None:
    """Send ``first`` to ``server``, then copy both ways until either side closes.

    A server that sends nothing within ``reply_timeout_s`` is dropped, so that the client can try another one.
    """

    async def copy(source: ByteChannel, target: ByteChannel, data: bytes) -> None:
        with suppress(LinkClosed, PeerProtocolError):
            if not data:
                data = await source.read()
                nursery.cancel_scope.deadline = float("inf")
            while True:
                await target.write(data)
                data = await source.read()
        nursery.cancel_scope.cancel(reason="one side has closed the connection")

    async with trio.open_nursery() as nursery:
        nursery.cancel_scope.relative_deadline = reply_timeout_s
        nursery.start_soon(copy, client, server, first, name="relay requests")
        nursery.start_soon(copy, server, client, b"", name="relay replies")
