"""Unknown and broken peers on the election and quorum ports: the ensemble keeps serving, and no peer loses its role."""

import math
import random
import struct
from itertools import product

import pytest
import trio
import trio.testing

from tests.kit.launcher import WITHIN_S
from tests.kit.raw_clients import Quorum, create, exists, quorum, set_data
from trioquorum.errors import LinkClosed
from trioquorum.events import (
    Elected,
    Established,
    Event,
    FrameDropped,
    LearnerLeft,
    LinkRefused,
    SessionExpired,
    StateChanged,
)
from trioquorum.server.peer.learner_master.handler import LearnerPort
from trioquorum.transport import Link
from trioquorum.wire.election import Hello, Notification, PeerState, encode_hello, encode_notification
from trioquorum.wire.quorum import (
    LearnerInfo,
    PacketType,
    QuorumPacket,
    decode_packets,
    encode_ack_epoch,
    encode_packets,
    encode_request,
    encode_revalidate,
    encode_touched,
)
from trioquorum.wire.records import Op

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# Strangers and broken learners at the leader's quorum port: the ensemble goes on, and nobody loses a role.

STRANGER = 77


def one(kind: int, zxid: int = 0, data: bytes | None = None) -> bytes:
    return encode_packets([QuorumPacket(kind, zxid, data)])


def introduction(sid: int = STRANGER, *, kind: int = PacketType.FOLLOWERINFO, epoch: int = 0) -> bytes:
    return one(kind, epoch << 32, LearnerInfo(sid, 0x10000, 0).encode())


async def join(ensemble: Quorum, sid: int = STRANGER, *, kind: int = PacketType.FOLLOWERINFO, zxid: int = 0) -> Link:
    """Connect as a learner, synchronize and acknowledge NEWLEADER; return the link."""
    link = await ensemble.dial("quorum", ensemble.leader)
    await link.send(introduction(sid, kind=kind))
    [info] = decode_packets(await link.receive())
    await link.send(one(PacketType.ACKEPOCH, zxid, encode_ack_epoch(0)))
    while True:
        packets = decode_packets(await link.receive())
        if packets[-1].type == PacketType.SNAP:
            while await link.receive():
                pass
        elif packets[-1].type == PacketType.NEWLEADER:
            break
    await link.send(one(PacketType.ACK, info.zxid))
    while True:
        kinds = {packet.type for packet in decode_packets(await link.receive())}
        if PacketType.UPTODATE in kinds:
            return link
        # The leader broadcasts to a learner from NEWLEADER on, and earlier writes may still be in flight.
        assert kinds <= {PacketType.PING, PacketType.PROPOSAL, PacketType.COMMIT, PacketType.INFORM}


async def until_closed(link: Link) -> None:
    with trio.fail_after(10):
        while True:
            try:
                await link.receive()
            except LinkClosed:
                return


async def write(ensemble: Quorum, path: str = "/written") -> None:
    """Check that a write through a follower is committed and visible on the leader."""
    client = await ensemble.peers[ensemble.followers[0]].client()
    await client.send(create(1, path))
    assert await client.reply() == (1, 0)
    reader = await ensemble.peers[ensemble.leader].client()
    await reader.send(exists(1, path))
    assert await reader.reply() == (1, 0)


def changes(ensemble: Quorum) -> dict[int, int]:
    return {sid: ensemble.times(sid, StateChanged) for sid in ensemble.peers}


def lost(ensemble: Quorum, sids: tuple[int, ...] = (1, 2, 3)) -> list[Event]:
    return [event for event in ensemble.events(ensemble.leader, LearnerLeft) if event.learner in sids]


FIRST_FRAMES = {
    "nothing": b"",
    "no msgpack": b"\xc1",
    "HTTP": b"GET / HTTP/1.1\r\n\r\n",
    "no packets": encode_packets([]),
    "a map": b"\x81\xa1a\x01",
    "deep": b"\x91" * 100_000,
    "a request": one(PacketType.REQUEST, 0, bytes(20)),
    "an unknown type": one(99),
    "no learner info": one(PacketType.FOLLOWERINFO),
    "short learner info": one(PacketType.FOLLOWERINFO, 0, bytes(7)),
    "a newer configuration": one(PacketType.FOLLOWERINFO, 0, LearnerInfo(STRANGER, 0x10000, 2**62 + 1).encode()),
    "random": random.Random(3).randbytes(5000),
}


@pytest.mark.parametrize("name", FIRST_FRAMES)
@pytest.mark.slow
async def test_invalid_first_frame_closes_link(name: str) -> None:
    async with quorum() as ensemble:
        before = changes(ensemble)
        link = await ensemble.dial("quorum", ensemble.leader)
        await link.send(FIRST_FRAMES[name])
        await until_closed(link)
        assert [event.kind for event in ensemble.events(ensemble.leader, LinkRefused)] == ["quorum"]
        await write(ensemble)
        assert changes(ensemble) == before


async def test_oversized_frame_closes_link() -> None:
    async with quorum(peer_frame_bytes_max=1 << 20) as ensemble:
        link = await ensemble.dial("quorum", ensemble.leader)
        await link.send(bytes((1 << 20) + 1))
        await until_closed(link)
        await write(ensemble)


async def test_learner_with_leader_id_is_rejected() -> None:
    async with quorum() as ensemble:
        link = await ensemble.dial("quorum", ensemble.leader)
        await link.send(introduction(ensemble.leader))
        await until_closed(link)
        await write(ensemble)


@pytest.mark.parametrize("sid", [STRANGER, -1, 2**63 - 1, -(2**63)])
@pytest.mark.parametrize("kind", [PacketType.FOLLOWERINFO, PacketType.OBSERVERINFO])
@pytest.mark.slow
async def test_unlisted_learner_is_synced_without_affecting_quorum(sid: int, kind: int) -> None:
    """ZooKeeper accepts peers that are to be added to the configuration later."""
    async with quorum() as ensemble:
        before = changes(ensemble)
        link = await join(ensemble, sid, kind=kind)
        await write(ensemble)
        await link.aclose()
        await write(ensemble, "/more")
        assert changes(ensemble) == before


@pytest.mark.slow
@pytest.mark.parametrize("epoch", [0, 1, 2**31 - 2, 2**31 - 1, -1, -(2**31)])
async def test_learner_with_higher_epoch_does_not_unseat_leader(epoch: int) -> None:
    """Once the epoch is established, claiming a higher one does not make the leader step down."""
    async with quorum() as ensemble:
        before = changes(ensemble)
        link = await ensemble.dial("quorum", ensemble.leader)
        await link.send(introduction(epoch=epoch))
        await link.send(one(PacketType.ACKEPOCH, 2**62, struct.pack(">i", 2**31 - 1)))
        await trio.testing.wait_all_tasks_blocked(0.02)
        await write(ensemble)
        assert changes(ensemble) == before


@pytest.mark.sampled(3)
@pytest.mark.parametrize("zxid", [0, 1, -1, 2**32, 2**62, 2**63 - 1, -(2**63)])
async def test_learner_with_arbitrary_zxid_does_not_disrupt_ensemble(zxid: int) -> None:
    async with quorum() as ensemble:
        before = changes(ensemble)
        await write(ensemble)
        link = await join(ensemble, zxid=zxid)
        await write(ensemble, "/more")
        await link.aclose()
        assert changes(ensemble) == before


LEADERS = (2, 4, 8, 9, 10, 12, 13, 14, 15)
LATER_FRAMES = {
    "no msgpack": b"\xc1\xff",
    "an acknowledgement of the future": one(PacketType.ACK, 2**62),
    "an acknowledgement of a negative zxid": one(PacketType.ACK, -5),
    "a short request": one(PacketType.REQUEST, -1, bytes(3)),
    "a request without body": one(PacketType.REQUEST, -1),
    "touches cut short": one(PacketType.PING, 0, bytes(5)),
    "a short revalidation": one(PacketType.REVALIDATE, 0, bytes(5)),
    "packets only a leader sends": encode_packets([QuorumPacket(kind, 7, b"x") for kind in LEADERS]),
    "unknown packets": encode_packets([QuorumPacket(kind, 7, b"x") for kind in (-1, 0, 99, 2**31 - 1)]),
    "handshakes again": introduction(),
    "strange identities": encode_packets(
        [QuorumPacket(PacketType.REQUEST, -1, encode_request(5, 1, 1, b"\0"), [("", ""), ("digest", "x" * 10_000)])]
    ),
    "negative timeouts": encode_packets(
        [
            QuorumPacket(PacketType.PING, 0, encode_touched([(1, -1), (2, -(2**31)), (3, 2**31 - 1)])),
            QuorumPacket(PacketType.REVALIDATE, 0, encode_revalidate(9, -(2**31))),
            QuorumPacket(PacketType.REQUEST, -1, encode_request(-4, 0, Op.CREATE_SESSION, struct.pack(">i", -1))),
            QuorumPacket(PacketType.REQUEST, -1, encode_request(-5, 0, Op.CREATE_SESSION, b"\x7f\xff\xff\xff")),
            QuorumPacket(PacketType.REQUEST, -1, encode_request(-6, 0, Op.CREATE_SESSION, b"")),
        ]
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", LATER_FRAMES)
@pytest.mark.slow
async def test_learner_protocol_violation_does_not_disrupt_ensemble(name: str) -> None:
    async with quorum() as ensemble:
        before = changes(ensemble)
        link = await join(ensemble)
        await link.send(LATER_FRAMES[name])
        await trio.testing.wait_all_tasks_blocked(0.01)
        await write(ensemble)
        if name == "negative timeouts":
            with trio.fail_after(10):
                while -4 not in [event.session for event in ensemble.events(ensemble.leader, SessionExpired)]:
                    await trio.sleep(0.01)
            await write(ensemble, "/more")
        assert changes(ensemble) == before
        assert lost(ensemble) == []
        await link.aclose()


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(3))
async def test_random_learner_packets_do_not_disrupt_ensemble(seed: int) -> None:
    """Packets have known types and arbitrary bodies; requests use every opcode, also for other clients' sessions."""
    rng = random.Random(seed)
    async with quorum() as ensemble:
        before = changes(ensemble)
        client = await ensemble.peers[ensemble.leader].client()
        for _ in range(10):
            link = await join(ensemble)
            for _ in range(20):
                session = rng.choice((0, 1, -1, client.session, rng.getrandbits(62)))
                op = rng.choice((*range(-12, 24), 100, 101))
                body = rng.randbytes(rng.choice((0, 4, 20, 60)))
                packets = [
                    QuorumPacket(PacketType.REQUEST, -1, encode_request(session, rng.randrange(5), op, body)),
                    QuorumPacket(rng.randrange(-1, 21), rng.getrandbits(63), body),
                    QuorumPacket(PacketType.PING, 0, encode_touched([(session, rng.getrandbits(31))])),
                    QuorumPacket(PacketType.REVALIDATE, 0, encode_revalidate(session, rng.getrandbits(31))),
                ]
                try:
                    await link.send(encode_packets([rng.choice(packets)]))
                except LinkClosed:
                    break
            await trio.testing.wait_all_tasks_blocked()
            await link.aclose()
        await write(ensemble)
        assert changes(ensemble) == before
        assert lost(ensemble) == []


async def test_impersonated_follower_reconnects() -> None:
    """Links are not authenticated: the newest link replaces the follower's, and the real follower reconnects."""
    async with quorum() as ensemble:
        victim = ensemble.followers[0]
        link = await join(ensemble, victim)
        await until_closed(link)
        with trio.fail_after(WITHIN_S):
            while ensemble.times(victim, Established) < 2 or not ensemble.all_serve():
                await trio.sleep(0.01)
        await write(ensemble)


async def test_replayed_handshake_does_not_disrupt_ensemble() -> None:
    """Another connection replays the bytes of a follower's handshake."""
    async with quorum() as ensemble:
        before = changes(ensemble)
        replay = [introduction(), one(PacketType.ACKEPOCH, 0, encode_ack_epoch(0)), one(PacketType.ACK, 1 << 32)]
        for _ in range(20):
            link = await ensemble.dial("quorum", ensemble.leader)
            for frame in replay:
                await link.send(frame)
            await trio.testing.wait_all_tasks_blocked()
            await link.aclose()
        await write(ensemble)
        assert changes(ensemble) == before


@pytest.mark.slow
async def test_only_stalled_learner_is_dropped() -> None:
    limit = 4 << 20
    async with quorum(learner_queue_bytes_max=limit) as ensemble:
        before = changes(ensemble)
        deaf = await join(ensemble)
        client = await ensemble.peers[ensemble.leader].client()
        await client.send(create(0, "/big"))
        assert await client.reply() == (0, 0)
        for number in range(10):
            await client.send(set_data(number, "/big", bytes(900_000)))
            assert await client.reply() == (number, 0)
        [left] = ensemble.events(ensemble.leader, LearnerLeft)
        assert left.learner == STRANGER
        await until_closed(deaf)
        await write(ensemble)
        assert changes(ensemble) == before


@pytest.mark.slow
async def test_a_learner_that_never_reads_its_snapshot_has_its_full_queue_discarded(monkeypatch) -> None:
    limit, handlers, joined = 4 << 20, {}, LearnerPort.joined
    monkeypatch.setattr(LearnerPort, "joined", lambda port, it: joined(port, handlers.setdefault(it.sid, it) and it))
    async with quorum(learner_queue_bytes_max=limit) as ensemble:
        client = await ensemble.peers[ensemble.leader].client()
        for number in range(4):
            await client.send(create(0, f"/big{number}") + set_data(1, f"/big{number}", bytes(900_000)))
            assert [await client.reply(), await client.reply()] == [(0, 0), (1, 0)]
        deaf = await ensemble.dial("quorum", ensemble.leader)
        await deaf.send(introduction())
        await deaf.receive()
        await deaf.send(one(PacketType.ACKEPOCH, 2**62, encode_ack_epoch(0)))
        await trio.testing.wait_all_tasks_blocked(0.01)
        for number in range(10):
            await client.send(set_data(number, "/big0", bytes(900_000)))
            assert await client.reply() == (number, 0)
        await trio.testing.wait_all_tasks_blocked(0.01)
        # It may still catch up from the log.
        # tests/server/peer/learner_master/test_catch_up.py covers the timeout for lack of progress.
        outbox = handlers[STRANGER].outbox
        assert (outbox.used_fraction, len(outbox)) == (math.inf, 0)
        await deaf.aclose()
        await trio.testing.wait_all_tasks_blocked(0.01)
        [left] = ensemble.events(ensemble.leader, LearnerLeft)
        assert left.learner == STRANGER


async def test_idle_connections_do_not_block_learner() -> None:
    async with quorum(handshake_links_max=8) as ensemble:
        callers = [await ensemble.dial("quorum", ensemble.leader) for _ in range(30)]
        await trio.testing.wait_all_tasks_blocked()
        link = await join(ensemble)
        await link.aclose()
        await write(ensemble)
        for caller in callers:
            await caller.aclose()


async def test_idle_connection_hits_handshake_timeout(is_timed: bool) -> None:
    async with quorum(handshake_timeout_ms=300) as ensemble:
        link = await ensemble.dial("quorum", ensemble.leader)
        began = trio.current_time()
        await until_closed(link)
        assert trio.current_time() - began > 0.2
        if is_timed:
            assert trio.current_time() - began < 2, "too slow"


# ----------------------------------------------------------------------------------------------------------------------
# Strangers at the election ports: votes nobody cast, callers who say nothing, frames of no sense.


async def call(ensemble: Quorum, to: int, sid: int | None) -> Link:
    """Open a link to the election port of ``to``, claiming to be peer ``sid``."""
    link = await ensemble.dial("election", to, frame_bytes_max=512 << 10)
    if sid is not None:
        await link.send(encode_hello(Hello(sid=sid, address="memory://mallory")))
    return link


async def send(link: Link, *frames: bytes) -> None:
    """Send the frames until the other end closes the link."""
    try:
        for frame in frames:
            await link.send(frame)
    except LinkClosed:
        await trio.lowlevel.checkpoint()


async def test_invalid_election_hello_closes_link() -> None:
    rng = random.Random(4)
    frames = [b"", b"\xc1", b"GET / HTTP/1.1\r\n\r\n", b"\x91" * 2000, bytes(3000), rng.randbytes(100)]
    frames += [encode_hello(Hello(sid=sid, address="x")) for sid in (0, 77, -1, 2**63 - 1)]
    frames += [encode_hello(Hello(sid=1, address="x", protocol=2)), encode_hello(Hello(sid=1, address="x" * 3000))]
    async with quorum() as ensemble:
        before = changes(ensemble)
        for sid, frame in product(ensemble.peers, frames):
            link = await ensemble.dial("election", sid, frame_bytes_max=512 << 10)
            await send(link, frame)
            with trio.fail_after(WITHIN_S), pytest.raises(LinkClosed):
                await link.receive()
        assert all(ensemble.times(sid, LinkRefused) == len(frames) for sid in ensemble.peers)
        await write(ensemble, "/written")
        assert changes(ensemble) == before


@pytest.mark.parametrize("seed", range(3))
async def test_forged_votes_do_not_unseat_leader(seed: int) -> None:
    """Votes are forged for every sender, state and candidate, with any round, epoch and zxid, and mixed with noise."""
    rng = random.Random(seed)
    edges = (0, 1, 2, 2**31, 2**62, 2**63 - 1, -1, -(2**63))
    async with quorum() as ensemble:
        before = changes(ensemble)
        for to, sid in product(ensemble.peers, (1, 2, 3)):
            link = await call(ensemble, to, sid)
            for _ in range(30):
                note = Notification(
                    state=rng.choice(list(PeerState)),
                    leader=rng.choice((1, 2, 3, 77, -1)),
                    zxid=rng.choice(edges),
                    round=rng.choice(edges),
                    peer_epoch=rng.choice(edges),
                    version=rng.choice((0, 1, 2, 99)),
                    config=rng.choice((None, "", "version=ffffffffffffffff", "server.1=x\nversion=zz", "\0")),
                )
                await send(link, encode_notification(note), rng.randbytes(20))
            await trio.testing.wait_all_tasks_blocked()
            await link.aclose()
        await write(ensemble, "/written")
        assert changes(ensemble) == before
        # The count varies, because a real peer that redials replaces the forged link.
        assert any(ensemble.times(sid, FrameDropped) for sid in ensemble.peers)


async def test_election_succeeds_under_idle_connection_flood() -> None:
    """Every port gets more idle connections than it admits, and votes for a peer that does not exist."""
    async with quorum(handshake_links_max=8) as ensemble:
        strangers = [await call(ensemble, to, None) for to in ensemble.peers for _ in range(30)]
        await trio.testing.wait_all_tasks_blocked()
        await ensemble.end(ensemble.leader)
        for to in ensemble.peers:
            link = await call(ensemble, to, 2)
            await send(link, encode_notification(Notification(PeerState.LOOKING, 77, 2**62, 2**40, 2**31)))
            strangers.append(link)
        with trio.fail_after(WITHIN_S):
            while sorted(ensemble.role(sid) for sid in ensemble.peers) != ["following", "leading"]:
                strangers += [await call(ensemble, to, None) for to in ensemble.peers]
                await trio.sleep(0.01)
        assert all(ensemble.times(sid, Elected) >= 2 for sid in ensemble.peers)
        with trio.fail_after(WITHIN_S):
            while not ensemble.all_serve():
                await trio.sleep(0.01)
        await write(ensemble, "/written")
        for link in strangers:
            await link.aclose()
