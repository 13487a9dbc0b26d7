"""Scripted peers for tests against real ones: they use the real election, and then send the test's packets."""

from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from typing import Final

import trio

from trioquorum.config import ServerConfig
from trioquorum.errors import LinkClosed
from trioquorum.events import Events
from trioquorum.server.peer.election.driver import ElectionDriver
from trioquorum.server.peer.election.mesh import ElectionMesh
from trioquorum.server.storage.snapshot_format import body_chunks
from trioquorum.testing import MemoryEnsemble
from trioquorum.transport import Link, Listener, Transports
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.election import PeerState
from trioquorum.wire.quorum import (
    LearnerInfo,
    PacketType,
    QuorumPacket,
    decode_packets,
    encode_ack_epoch,
    encode_leader_info,
    encode_packets,
)
from trioquorum.zab.election import Election
from trioquorum.zab.quorum import QuorumConfig

FRAME_BYTES_MAX: Final = 16 << 20
PATIENCE_S: Final = 30.0
"""The timeout for any expected packet or result, in virtual seconds."""
PROTOCOL: Final = 0x10000


class Raw:
    """One end of a quorum link, which sends each packet in its own frame."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._packets: deque[QuorumPacket] = deque()

    async def send(self, kind: PacketType, zxid: int = 0, data: bytes | None = None) -> None:
        await self.send_frame([QuorumPacket(kind, zxid, data)])

    async def send_frame(self, packets: list[QuorumPacket]) -> None:
        await self._link.send(encode_packets(packets))

    async def send_snapshot(self, zxid: int, tree: DataTree) -> None:
        """Send SNAP for ``zxid`` and a snapshot of ``tree``, which may contain later transactions."""
        await self.send(PacketType.SNAP, zxid)
        for chunk in body_chunks(tree, 1000):
            await self._link.send(chunk)
        await self._link.send(b"")

    async def receive(self) -> QuorumPacket:
        """Return the next packet.

        Raises:
            LinkClosed: the other end closed the link.
            trio.TooSlowError: no packet arrived in time.
        """
        with trio.fail_after(PATIENCE_S):
            while not self._packets:
                self._packets += decode_packets(await self._link.receive())
        return self._packets.popleft()

    async def take(self, kind: PacketType, zxid: int | None = None) -> QuorumPacket:
        """Return the next packet, skipping pings, and assert its type and zxid."""
        packet = await self.receive()
        while packet.type == PacketType.PING != kind:
            packet = await self.receive()
        assert PacketType(packet.type) is kind
        assert zxid is None or packet.zxid == zxid
        return packet

    async def until(self, kind: PacketType) -> QuorumPacket:
        """Skip packets until one of type ``kind`` arrives, and return it."""
        while (packet := await self.receive()).type != kind:
            pass
        return packet

    async def hung_up(self) -> None:
        """Read until the other end closes."""
        with trio.fail_after(PATIENCE_S):
            try:
                while True:
                    await self._link.receive()
            except LinkClosed:
                return

    async def aclose(self) -> None:
        await self._link.aclose()


class RawLeader:
    """A scripted leader that has been elected and listens for learners."""

    def __init__(self, ensemble: MemoryEnsemble, sid: int, listener: Listener, elections: ElectionDriver) -> None:
        self._ensemble = ensemble
        self._sid = sid
        self._listener = listener
        self._elections = elections

    async def elect(self, *, zxid: int, peer_epoch: int) -> None:
        """Run an election with this history, and assert that this peer wins."""
        with trio.fail_after(PATIENCE_S):
            state, _ = await self._elections.look_for_leader(zxid=zxid, peer_epoch=peer_epoch)
        assert state is PeerState.LEADING

    async def accept(self) -> Raw:
        with trio.fail_after(PATIENCE_S):
            return Raw(await self._listener.accept())

    async def begin(self, epoch: int, kind: PacketType = PacketType.FOLLOWERINFO) -> tuple[Raw, QuorumPacket]:
        """Take the next learner through discovery; return its link and its ACKEPOCH packet."""
        raw = await self.accept()
        await raw.take(kind)
        # Nobody else tells the checker who leads this epoch.
        self._ensemble.safety.leaders[epoch] = self._sid
        await raw.send(PacketType.LEADERINFO, epoch << 32, encode_leader_info(PROTOCOL))
        return raw, await raw.take(PacketType.ACKEPOCH)


@asynccontextmanager
async def raw_leader(
    ensemble: MemoryEnsemble, sid: int, *, zxid: int = 0, peer_epoch: int = 0, version: int = 0
) -> AsyncIterator[RawLeader]:
    """Yield a scripted leader ``sid``, elected by the running peers with this history and configuration ``version``."""
    config = ensemble.peers[sid].config
    async with _elections(ensemble, config, version) as elections:
        transports = _transports(ensemble, sid)
        assert config.me is not None
        listener = await transports["memory"].listen(config.me.quorum, frame_bytes_max=FRAME_BYTES_MAX)
        leader = RawLeader(ensemble, sid, listener, elections)
        await leader.elect(zxid=zxid, peer_epoch=peer_epoch)
        yield leader
        await listener.aclose()


@asynccontextmanager
async def raw_voter(ensemble: MemoryEnsemble, sid: int) -> AsyncIterator[int]:
    """Vote as peer ``sid`` with an empty history, and yield the elected leader's id."""
    async with _elections(ensemble, ensemble.peers[sid].config) as elections:
        _, vote = await elections.look_for_leader(zxid=0, peer_epoch=0)
        yield vote.leader


async def dial(ensemble: MemoryEnsemble, sid: int, leader: int, *, as_observer: bool = False) -> Raw:
    """Connect from the node of ``sid`` to the quorum port of ``leader``, retrying until the port is open.

    With ``as_observer``, connect to its observer master port instead.
    """
    spec = ensemble.peers[leader].config.me
    assert spec is not None
    address = spec.observer_master if as_observer else spec.quorum
    assert address is not None
    ensemble.safety.by_hand(sid)
    transport = _transports(ensemble, sid)["memory"]
    with trio.fail_after(PATIENCE_S):
        while True:
            try:
                return Raw(await transport.connect(address, frame_bytes_max=FRAME_BYTES_MAX))
            except LinkClosed:
                await trio.sleep(0.01)


async def introduce(
    raw: Raw, sid: int, accepted_epoch: int = 0, kind: PacketType = PacketType.FOLLOWERINFO
) -> QuorumPacket:
    """Send the learner's introduction, and return the leader's LEADERINFO."""
    await raw.send(kind, accepted_epoch << 32, LearnerInfo(sid, PROTOCOL, 0).encode())
    return await raw.take(PacketType.LEADERINFO)


async def ack_epoch(raw: Raw, last_zxid: int, current_epoch: int) -> None:
    await raw.send(PacketType.ACKEPOCH, last_zxid, encode_ack_epoch(current_epoch))


@asynccontextmanager
async def _elections(ensemble: MemoryEnsemble, config: ServerConfig, version: int = 0) -> AsyncIterator[ElectionDriver]:
    me = config.me
    assert me is not None
    ensemble.safety.by_hand(me.id)
    others = {spec.id: spec.election for spec in config.peers if spec.id != me.id}
    transports = _transports(ensemble, me.id)
    mesh = partial(ElectionMesh, me.id, others, me.election, transports, config.limits, Events(), 5000, Random(me.id))
    election = Election(me.id, QuorumConfig(config.quorum_config().members.values(), version))
    elections = ElectionDriver(election, mesh, Events())
    async with trio.open_nursery() as nursery:
        await nursery.start(elections.mesh.run)
        await nursery.start(elections.run)
        yield elections
        nursery.cancel_scope.cancel()


def _transports(ensemble: MemoryEnsemble, sid: int) -> Transports:
    return Transports(memory=ensemble.network.transport(ensemble.peers[sid].node))
