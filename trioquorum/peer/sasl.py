"""SASL DIGEST-MD5 between peers, as ZooKeeper's ``quorum.auth.*`` configures it (quorum-protocol §23).

The exchange is the first bytes on a link, or on an election link the first ones after the introduction. The end that
dialled calls ``Proofs.prove``, the other one ``Proofs.check``; each proves that it knows the password. ``peer/java.py``
calls both, since it reads the first bytes of every link. ``wire/sasl.py`` has the packets.

Proving and requiring are separate settings, so that a running ensemble can turn SASL on one peer at a time. A peer that
does not require a proof therefore has to find out whether one comes: it peeks for the magic number, and on an election
link, where a caller may have nothing to say, for no longer than ``UNPROVEN_S``.
"""

from collections.abc import Callable
from typing import Final

import trio

from trioquorum.config.security import PeerSaslSettings
from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.transport import ByteLink
from trioquorum.wire.sasl import (
    HEAD_BYTES,
    MAGIC,
    PEER_PROTOCOL,
    PEER_SERVER_NAME,
    DigestClient,
    DigestServer,
    SaslFailed,
    Status,
    decode_head,
    encode_auth_packet,
)

ROUNDS_MAX: Final = 5

UNPROVEN_S: Final = 0.5
"""Where no peer has to prove anything, a caller that is silent for this long does not mean to."""


class Proofs:
    """What this peer proves, and wants proved; ``nonce`` gives what cannot be guessed.

    ``votes`` is false for an observer: up to 3.8.4 and 3.9.3 Java proves nothing to observers (ZOOKEEPER-4886), which
    learn no more than who leads; the leader has to prove itself to them when they dial it.
    """

    def __init__(self, settings: PeerSaslSettings | None, nonce: Callable[[], str], *, votes: bool) -> None:
        self._settings = settings
        self._nonce = nonce
        self._votes = votes

    @property
    def demands(self) -> bool:
        """Whether no peer votes here without a proof."""
        return self._settings is not None and self._settings.required and self._votes

    async def prove(self, link: ByteLink) -> None:
        """On a link that we dialled: show who we are, and have the other end show that it knows us.

        Raises:
            LinkClosed, PeerProtocolError: one end does not trust the other.
        """
        settings = self._settings
        await trio.lowlevel.checkpoint()
        if settings is None or not settings.proves:
            return
        client = DigestClient(
            settings.user, settings.password, self._nonce(), protocol=PEER_PROTOCOL, server_name=PEER_SERVER_NAME
        )
        await link.write(encode_auth_packet(Status.IN_PROGRESS, client.step(None)))
        for _ in range(ROUNDS_MAX):
            status, token = await _receive(link)
            if status == Status.ERROR:
                raise PeerProtocolError(f"{link.remote}: does not accept the password of {settings.user!r}")
            answer = client.step(token)
            if status == Status.SUCCESS and client.done:
                return
            await link.write(encode_auth_packet(Status.IN_PROGRESS, answer))
        raise PeerProtocolError(f"{link.remote}: too many rounds of SASL")

    async def check(self, link: ByteLink, *, election: bool = False) -> None:
        """On a link that was accepted: have the caller show who it is, if it wants to or must.

        At an ``election`` port it may have nothing to say; a learner speaks first in any case.

        Raises:
            LinkClosed, PeerProtocolError: it is not to be trusted.
        """
        settings = self._settings
        await trio.lowlevel.checkpoint()
        if settings is None:
            return
        required = self.demands if election else settings.required
        if not await self._begins(link, may_be_silent=election and not required):
            if required:
                raise PeerProtocolError("it does not prove who it is")
            return
        server = DigestServer(settings.users, self._nonce(), protocol=PEER_PROTOCOL, server_name=PEER_SERVER_NAME)
        for _ in range(ROUNDS_MAX):
            _, token = await _receive(link)
            refused: SaslFailed | None = None
            try:
                answer = server.step(token)
            except SaslFailed as error:
                refused = error
            if refused is not None:
                await link.write(encode_auth_packet(Status.ERROR))
                if required:
                    raise refused
                return
            await link.write(encode_auth_packet(Status.SUCCESS if server.user else Status.IN_PROGRESS, answer))
            if server.user:
                return
        raise PeerProtocolError("too many rounds of SASL")

    async def _begins(self, link: ByteLink, *, may_be_silent: bool) -> bool:
        if not may_be_silent:
            return await link.peek(len(MAGIC)) == MAGIC
        with trio.move_on_after(UNPROVEN_S):
            try:
                return await link.peek(len(MAGIC)) == MAGIC
            except LinkClosed:
                await trio.lowlevel.checkpoint()  # It only wanted to be called.
        return False


async def _receive(link: ByteLink) -> tuple[int, bytes]:
    status, size = decode_head(await read_exactly(link, HEAD_BYTES))
    return status, await read_exactly(link, size)


async def read_exactly(link: ByteLink, count: int) -> bytes:
    """The next ``count`` bytes.

    Raises:
        LinkClosed: the link is gone, or the other end closed it before.
    """
    parts = []
    await trio.lowlevel.checkpoint()
    while count:
        parts.append(await link.read(count))
        count -= len(parts[-1])
    return b"".join(parts)
