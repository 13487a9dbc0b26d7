"""Apache ZooKeeper peers: the handshake with them, and remembering their dialect."""

import random
import socket
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
import trio

from tests.kit.launcher import WITHIN_S, Zookeeper, free_ports, wait_until
from tests.protocol.reconfig.kit import SETTINGS, operator
from tests.server.peer.election.kit import note
from trioquorum.client import connect_tcp
from trioquorum.config.secret import Secret
from trioquorum.config.security import PeerSaslSettings
from trioquorum.events import Events, LearnerLeft, LinkDenied, LinkRefused
from trioquorum.limits import Limits
from trioquorum.server.peer.election.mesh import ElectionMesh
from trioquorum.server.peer.links.java import CLAIMED_IDS_MAX, PeerDialects
from trioquorum.server.peer.links.sasl import PeerAuthenticator
from trioquorum.simulator.java_peers import emulate_java
from trioquorum.testing import open_ensemble, server_line
from trioquorum.transport import Address, Transports
from trioquorum.wire.election import (
    Hello,
    Notification,
    decode_java_hello,
    decode_java_notification,
    decode_notification,
    encode_hello,
    encode_java_hello,
    encode_java_notification,
    encode_notification,
)
from trioquorum.wire.quorum import PacketType, QuorumPacket, encode_jute
from trioquorum_transports.memory import MemoryNetwork

# ----------------------------------------------------------------------------------------------------------------------
# Election links over TCP to peers of both kinds: who is greeted how, and what each end then says.

HOST = "127.0.0.1"

LIMITS = Limits(redial_ms_min=5000, redial_ms_max=5000)
"""A long redial interval, so that any earlier redial must be deliberate."""


class OnePeer:
    """Peer 2 with its election links; ``ports`` has the ports of all peers."""

    def __init__(self) -> None:
        self.ports = dict(zip((1, 2, 3), free_ports(3), strict=True))
        self.dialects = PeerDialects()
        self.mesh = self.mesh_of(2, self.dialects)
        self.sockets = AsyncExitStack()

    async def listen(self, sid: int) -> trio.SocketListener:
        """Listen on the port of peer ``sid``."""
        (listener,) = await trio.open_tcp_listeners(self.ports[sid], host=HOST)
        return await self.sockets.enter_async_context(listener)

    async def accept(self, listener: trio.SocketListener) -> trio.SocketStream:
        """Accept the next inbound connection."""
        return await self.sockets.enter_async_context(await listener.accept())

    async def dial(self) -> trio.SocketStream:
        return await self.sockets.enter_async_context(await trio.open_tcp_stream(HOST, self.ports[2]))

    def mesh_of(self, sid: int, dialects: PeerDialects) -> ElectionMesh:
        addresses = {other: Address("tcp", HOST, port) for other, port in self.ports.items()}
        rng = random.Random(sid)
        events = Events([].append)
        return ElectionMesh(sid, addresses, addresses[sid], Transports(), LIMITS, events, 5000, rng, dialects=dialects)


@asynccontextmanager
async def one_peer() -> AsyncIterator[OnePeer]:
    with trio.fail_after(WITHIN_S):
        async with trio.open_nursery() as nursery:
            peer = OnePeer()
            await nursery.start(peer.mesh.run)
            async with peer.sockets:
                yield peer
            nursery.cancel_scope.cancel()


async def read(stream: trio.SocketStream, count: int) -> bytes:
    data = b""
    while len(data) < count:
        more = await stream.receive_some(count - len(data))
        assert more, f"closed behind {data!r}"
        data += more
    return data


async def read_frame(stream: trio.SocketStream) -> bytes:
    return await read(stream, int.from_bytes(await read(stream, 4)))


def framed(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


async def java_hello(stream: trio.SocketStream) -> tuple[int, list[str]]:
    head = await read(stream, 20)
    sid, addresses, _ = decode_java_hello(head + await read(stream, int.from_bytes(head[16:])))
    return sid, addresses


@pytest.mark.realtime
async def test_java_peer_with_lower_id_is_dialled_with_java_hello() -> None:
    async with one_peer() as peer:
        listener = await peer.listen(1)
        peer.mesh.send(1, note(2))
        java = await peer.accept(listener)
        assert await java_hello(java) == (2, [f"{HOST}:{peer.ports[2]}"])
        assert decode_java_notification(await read_frame(java)) == note(2)
        await java.send_all(framed(encode_java_notification(note(1))))
        assert await peer.mesh.receive() == (1, note(1))
        assert peer.dialects.is_java(1)
        peer.mesh.send(1, note(2, 5))
        assert decode_java_notification(await read_frame(java)) == note(2, 5)


@pytest.mark.realtime
async def test_java_peer_with_higher_id_is_asked_to_call_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """Java dials only once the request's link is closed, so it must be closed before the wait for the call-back."""
    monkeypatch.setattr("trioquorum.server.peer.links.java.CALL_BACK_S", 3600)
    async with one_peer() as peer:
        peer.mesh._handshake_timeout_s = 3600
        listener = await peer.listen(3)
        peer.mesh.send(3, note(2))
        asked = await peer.accept(listener)
        assert (await java_hello(asked))[0] == 2
        assert await asked.receive_some(1) == b""
        java = await peer.dial()
        await java.send_all(encode_java_hello(3, [f"{HOST}:{peer.ports[3]}"]))
        assert decode_java_notification(await read_frame(java)) == note(2)


@pytest.mark.realtime
async def test_bare_server_id_is_accepted_as_hello() -> None:
    async with one_peer() as peer:
        java = await peer.dial()
        await java.send_all((3).to_bytes(8))
        await java.send_all(framed(encode_java_notification(note(3))[:40]))
        sid, heard = await peer.mesh.receive()
        assert (sid, heard.leader, heard.version) == (3, note(3).leader, 0)


@pytest.mark.realtime
async def test_fragmented_java_hello_is_reassembled() -> None:
    async with one_peer() as peer:
        java = await peer.dial()
        for byte in encode_java_hello(3, [f"{HOST}:{peer.ports[3]}"]):
            await java.send_all(bytes([byte]))
            await trio.sleep(0.001)
        await java.send_all(framed(encode_java_notification(note(3))))
        assert await peer.mesh.receive() == (3, note(3))


@pytest.mark.realtime
@pytest.mark.parametrize("moved", [1, 2])
@pytest.mark.parametrize("sasl", [None, "optional", "required"])
async def test_peer_at_a_new_address_is_not_refused(moved: int, sasl: str | None, monkeypatch) -> None:
    """The other peer resolves the moved one to its old address for a while, so a call-back goes nowhere."""
    monkeypatch.setattr("trioquorum.server.peer.election.mesh.ElectionMesh._advertised_address", lambda *_: None)
    monkeypatch.setattr("trioquorum.server.peer.links.java.CALL_BACK_S", 0.01)
    old, *current = (Address("tcp", HOST, port) for port in free_ports(3))
    addresses, other, seen = dict(enumerate(current, 1)), 3 - moved, []
    settings = PeerSaslSettings(users={"a": Secret("b")}, user="a", password=Secret("b"), required=sasl == "required")

    def build_mesh(sid: int, known: dict[int, Address]) -> ElectionMesh:
        dialects = PeerDialects(PeerAuthenticator(settings if sasl else None, lambda: "nonce", votes=True))
        limits, events = Limits(redial_ms_min=5, redial_ms_max=10), Events(seen.append)
        return ElectionMesh(
            sid, known, addresses[sid], Transports(), limits, events, 5000, random.Random(sid), dialects=dialects
        )

    returning, staying = build_mesh(moved, addresses), build_mesh(other, addresses | {moved: old})
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            for mesh in (returning, staying):
                await nursery.start(mesh.run)
            returning.send(other, note(moved))
            if moved < other:
                while not (denials := [each for each in seen if isinstance(each, LinkDenied)]):
                    await trio.sleep(0.01)
                assert "cannot connect back to this peer's address" in denials[0].reason
                staying.set_members(addresses)
            assert await staying.receive() == (moved, note(moved))
            assert [each.reason for each in seen if isinstance(each, LinkRefused)] == []
            nursery.cancel_scope.cancel()


@pytest.mark.realtime
async def test_native_hello_selects_native_protocol() -> None:
    async with one_peer() as peer:
        old = await peer.dial()
        await old.send_all(framed(encode_hello(Hello(3, f"tcp://{HOST}:{peer.ports[3]}"))))
        await old.send_all(framed(encode_notification(note(3))))
        assert await peer.mesh.receive() == (3, note(3))
        assert not peer.dialects.is_java(3)
        peer.mesh.send(3, note(2))
        assert decode_notification(await read_frame(old)) == note(2)


@pytest.mark.realtime
async def test_two_native_peers_negotiate_native_protocol() -> None:
    async with one_peer() as peer, trio.open_nursery() as nursery:
        dialects = PeerDialects()
        other = peer.mesh_of(3, dialects)
        await nursery.start(other.run)
        for round_ in range(1, 4):
            peer.mesh.send(3, note(2, round_))
            assert await other.receive() == (2, note(2, round_))
            other.send(2, note(3, round_))
            assert await peer.mesh.receive() == (3, note(3, round_))
        assert not peer.dialects.is_java(3)
        assert not dialects.is_java(2)
        nursery.cancel_scope.cancel()


@pytest.mark.realtime
async def test_malformed_java_vote_does_not_close_link() -> None:
    async with one_peer() as peer:
        java = await peer.dial()
        await java.send_all(encode_java_hello(3, [f"{HOST}:{peer.ports[3]}"]))
        wrong = encode_java_notification(note(3))
        await java.send_all(framed(wrong[:20]) + framed(b"\0\0\0\7" + wrong[4:]) + framed(wrong))
        assert await peer.mesh.receive() == (3, note(3))


def test_notification_formats_differ_in_first_byte() -> None:
    vote = Notification(state=0, leader=1, zxid=2, round=3, peer_epoch=4)
    assert encode_notification(vote)[0] >= 0x80
    assert encode_java_notification(vote)[0] == 0


# ----------------------------------------------------------------------------------------------------------------------
# What is remembered of peers that are both kinds of servers.


def test_dialect_table_is_bounded():
    dialects = PeerDialects()
    for sid in range(10 * CLAIMED_IDS_MAX):
        dialects.record(sid, java=sid % 2 == 0)
    known = [sid for sid in range(10 * CLAIMED_IDS_MAX) if dialects.speaks_java(sid)]
    assert len(known) <= CLAIMED_IDS_MAX
    assert len([sid for sid in range(10 * CLAIMED_IDS_MAX) if not dialects.is_java(sid)]) <= CLAIMED_IDS_MAX
    dialects.record(3, java=True)
    assert dialects.speaks_java(3)


# ----------------------------------------------------------------------------------------------------------------------
# ZooKeeper 3.4 ends for good on a log with a container, so it is told why it cannot join before it gets one.


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[tuple[Zookeeper, int]]:
    """Yield the leader of a one-server ensemble and its quorum port."""
    client, quorum, election = free_ports(3)
    lines = ["standaloneEnabled=false", "initLimit=10", "syncLimit=5", f"server.1={HOST}:{quorum}:{election};{client}"]
    server = Zookeeper("ours", tmp_path, client, lines, my_id=1)
    server.start()
    try:
        server.wait_serving()
        yield server, quorum
    finally:
        server.stop()


def answer(port: int) -> bytes:
    """Connect as a ZooKeeper 3.4 follower, and return the first bytes of the leader's reply."""
    info = struct.pack(">qi", 7, 0x10000)
    with socket.create_connection((HOST, port), WITHIN_S) as follower:
        follower.sendall(encode_jute(QuorumPacket(PacketType.FOLLOWERINFO, 0, info)))
        return follower.recv(4)


@pytest.mark.slow
@pytest.mark.realtime
async def test_zookeeper_3_4_learner_is_rejected_while_containers_exist(leader: tuple[Zookeeper, int]) -> None:
    server, port = leader
    assert answer(port) == PacketType.LEADERINFO.to_bytes(4)
    async with connect_tcp(f"{HOST}:{server.port}") as client:
        await client.create("/c", container=True)
    assert answer(port) == b""
    wait_until("it says why", lambda: "ZooKeeper 3.4, which does not start on containers" in server.log.read_text())


async def test_java_learner_is_not_synced_during_pending_reconfig(autojump_clock):
    """ZooKeeper would treat the reconfig as committed. Peer 3 poses as ZooKeeper and connects while slow disks delay
    it.
    """
    reasons = []
    async with open_ensemble(MemoryNetwork(), peers=3, joiners=1, settings=SETTINGS, start=False) as ensemble:
        emulate_java(ensemble, [3], seed=1)
        await ensemble.start(1, 2)
        leader = await ensemble.wait_serving()
        ensemble.subscribe(lambda _, event: isinstance(event, LearnerLeft) and reasons.append(event.reason))
        async with operator(ensemble, leader) as client, trio.open_nursery() as nursery:
            for peer in (1, 2):
                ensemble.peers[peer].disk.flush_latency_s = 1.0
            nursery.start_soon(client.reconfig, [server_line(4, "observer")])
            await trio.sleep(0.1)
            await ensemble.start(3)
        for peer in (1, 2):
            ensemble.peers[peer].disk.flush_latency_s = 0.0
        await ensemble.wait_serving()
        assert "a reconfiguration is in progress; the learner must reconnect" in reasons
