"""The client of the stress. It never retries or pings, so the stress decides which transactions an epoch has."""

import struct
from contextlib import suppress

import trio

from tests.kit.raw_clients import connect_frame, create, request, text
from trioquorum.errors import LinkClosed
from trioquorum.wire.records import ConnectResponse, Op

SESSION_TIMEOUT_MS = 40_000
TIMEOUT_S = 1


class Writer:
    """Creates and deletes znodes in one session. A connection is None if the peer has not accepted it."""

    def __init__(self, ensemble, rng):
        self.session = 0
        self._password = bytes(16)
        self._ensemble = ensemble
        self._rng = rng
        self._links = []
        self._paths = []
        self._xid = 0

    async def connect(self, peer):
        """Return a connection to ``peer``. It resumes the session if possible, because that is not a transaction."""
        with suppress(LinkClosed), trio.move_on_after(TIMEOUT_S):
            link = await self._dial(peer, connect_frame(SESSION_TIMEOUT_MS, self.session, self._password))
            response, _ = ConnectResponse.decode_from(await link.receive(), 4)
            if response.timeout_ms:
                self.session, self._password = response.session, response.password
                return link
            self.session, self._password = 0, bytes(16)
            return await self.connect(peer)
        return None

    async def request_session(self, peer):
        """Make the ensemble propose a new session, without waiting for the response."""
        with suppress(LinkClosed), trio.move_on_after(TIMEOUT_S):
            await self._dial(peer, connect_frame(SESSION_TIMEOUT_MS))

    async def _dial(self, peer, frame):
        transport = self._ensemble.network.transport("client")
        link = await transport.connect(self._ensemble.addresses(peer)[2], frame_bytes_max=1 << 20)
        self._links.append(link)
        await link.send(frame)
        return link

    async def write(self, link, count, *, waits=True, delete_rate=0.2):
        """Send ``count`` writes on ``link``. With ``waits``, each one waits for its response."""
        with suppress(LinkClosed), trio.move_on_after(TIMEOUT_S):
            for _ in range(0 if link is None else count):
                link.send_nowait(self._next_request(delete_rate))
                if waits:
                    await link.receive()
                else:
                    await trio.sleep(0.003)

    def _next_request(self, delete_rate):
        self._xid += 1
        if self._paths and self._rng.random() < delete_rate:
            return request(self._xid, Op.DELETE, text(self._paths.pop()) + struct.pack(">i", -1))
        self._paths.append(f"/n{self._xid}")
        return create(self._xid, self._paths[-1])

    async def disconnect(self):
        """Close all connections, and keep the session."""
        while self._links:
            await self._links.pop().aclose()
