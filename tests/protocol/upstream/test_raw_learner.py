"""A real leader and a scripted follower: the proposed epoch, synchronization, and when the leader drops a learner."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from tests.kit.frame_client import Raw as RawClient, session
from tests.kit.raw_clients import create
from tests.protocol.upstream.kit import Raw, ack_epoch, dial, introduce, raw_voter
from tests.server.storage.kit import directory, tree_of
from tests.zab.kit import zx
from trioquorum.client import Client
from trioquorum.errors import LinkClosed, RequestFailed
from trioquorum.events import LearnerLeft, LinkRefused, StateChanged
from trioquorum.limits import Limits
from trioquorum.server.peer.links.frame_queue import OVERFLOW_REASON
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing import MemoryEnsemble, open_ensemble
from trioquorum.wire.quorum import LearnerInfo, PacketType as P, QuorumPacket, encode_revalidate, encode_touched
from trioquorum_transports.memory import MemoryNetwork

LEADER, FOLLOWER = 2, 1
TICK_S = 2.0
INIT_LIMIT_S, SYNC_LIMIT_TICKS = 10 * TICK_S, 5


@asynccontextmanager
async def leader(
    *zxids: str, accepted: int = 0, limits: Limits | None = None
) -> AsyncIterator[tuple[MemoryEnsemble, Raw]]:
    """Yield a two-voter ensemble whose second peer has logged ``zxids`` and leads, and a link to its quorum port."""
    async with open_ensemble(MemoryNetwork(), peers=2, limits=limits, start=False) as ensemble:
        if zxids:
            files = directory({0: tree_of()}, [zx(text) for text in zxids])
            current = b"%d" % (zx(zxids[-1]) >> 32)
            ensemble.peers[LEADER].disk = MemoryDisk(
                files | {"currentEpoch": current, "acceptedEpoch": b"%d" % accepted}
            )
        await ensemble.start(LEADER)
        async with raw_voter(ensemble, FOLLOWER) as elected:
            assert elected == LEADER
            yield ensemble, await dial(ensemble, FOLLOWER, LEADER)


def epochs(ensemble: MemoryEnsemble) -> tuple[int, int]:
    """acceptedEpoch and currentEpoch of the leader, on disk."""
    files = ensemble.peers[LEADER].disk.files
    return int(files["acceptedEpoch"]), int(files["currentEpoch"])


async def test_handshake_with_fresh_leader(autojump_clock: MockClock) -> None:
    async with leader() as (ensemble, raw):
        info = await introduce(raw, FOLLOWER)
        assert (info.zxid, info.data) == (zx("1.0"), bytes.fromhex("00010000"))
        await ack_epoch(raw, 0, 0)
        await raw.take(P.DIFF, 0)
        new_leader = await raw.take(P.NEWLEADER, zx("1.0"))
        assert (new_leader.data or b"").endswith(b"version=0")
        assert ensemble.leader() is None
        await raw.send(P.ACK, zx("1.0"))
        await raw.take(P.UPTODATE)
        assert ensemble.leader() == LEADER
        assert epochs(ensemble) == (1, 1)


@pytest.mark.parametrize("history", [("6.1",), ("4.1", "4.2", "4.3", "6.1", "6.2", "6.3")])
async def test_up_to_date_follower_gets_empty_diff(history, autojump_clock: MockClock) -> None:
    """The histories are equal, although both peers have since accepted different epochs that were never established."""
    async with leader(*history, accepted=9) as (ensemble, raw):
        await introduce(raw, FOLLOWER, accepted_epoch=7)
        before_quorum = epochs(ensemble)
        await ack_epoch(raw, zx(history[-1]), 6)
        await raw.take(P.DIFF, zx(history[-1]))
        await raw.take(P.NEWLEADER, 10 << 32)
        assert (before_quorum, epochs(ensemble)) == ((10, 6), (10, 10))


@pytest.mark.parametrize(("accepted", "new"), [(3, 7), (6, 7), (7, 8), (413, 414)])
async def test_new_epoch_exceeds_follower_accepted_epoch(autojump_clock: MockClock, accepted, new) -> None:
    """The leader has accepted epoch 6. Its first proposal is in an epoch that neither peer has accepted before."""
    async with leader("3.1", accepted=6) as (ensemble, raw):
        assert (await introduce(raw, FOLLOWER, accepted_epoch=accepted)).zxid == zx(f"{new}.0")
        await ack_epoch(raw, zx("3.1"), 3)
        assert (await raw.until(P.NEWLEADER)).zxid == zx(f"{new}.0")
        await raw.send(P.ACK, zx(f"{new}.0"))
        await raw.take(P.UPTODATE)
        client = await RawClient.dial(ensemble, LEADER)
        await client.ask_session()
        await raw.take(P.PROPOSAL, zx(f"{new}.1"))
        assert epochs(ensemble) == (new, new)


async def test_late_follower_does_not_raise_epoch(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=3, start=False) as ensemble:
        await ensemble.start(3)
        async with raw_voter(ensemble, 1), raw_voter(ensemble, 2):
            first, second = await dial(ensemble, 1, 3), await dial(ensemble, 2, 3)
            assert (await introduce(first, 1, accepted_epoch=4)).zxid == zx("5.0")
            assert (await introduce(second, 2, accepted_epoch=7)).zxid == zx("5.0")


async def test_leader_steps_down_without_ackepoch_quorum(autojump_clock: MockClock) -> None:
    """No follower answers LEADERINFO within initLimit, so the epoch is accepted but never becomes current."""
    async with leader() as (ensemble, raw):
        began = trio.current_time()
        await introduce(raw, FOLLOWER)
        await ensemble.wait_until(lambda: ensemble.peers[LEADER].state == "looking")
        assert trio.current_time() - began <= INIT_LIMIT_S + 1
        assert epochs(ensemble) == (1, 0)
        assert ensemble.safety.leaders == {}
        await raw.hung_up()


async def test_follower_that_pings_but_never_acks_is_dropped(autojump_clock: MockClock) -> None:
    """The follower stops acknowledging but still answers heartbeats, so it is dropped within a tick after syncLimit."""
    async with leader() as (ensemble, raw):
        await follow(raw)
        client = await RawClient.dial(ensemble, LEADER)
        await client.ask_session()
        await raw.send(P.ACK, (await raw.until(P.PROPOSAL)).zxid)
        await client.session_granted()
        await client.send(create(1, "/unacknowledged"))
        await raw.until(P.PROPOSAL)
        proposed_at = trio.current_time()
        assert await answer_pings(raw) > SYNC_LIMIT_TICKS
        assert SYNC_LIMIT_TICKS <= (trio.current_time() - proposed_at) / TICK_S <= SYNC_LIMIT_TICKS + 1
        assert left(ensemble) == ["did not acknowledge a proposal for 5 ticks"]
        await ensemble.wait_until(lambda: ensemble.peers[LEADER].state == "looking")


async def answer_pings(raw: Raw) -> int:
    """Answer pings until the leader closes the link, and return their number."""
    pings = 0
    try:
        while True:
            ping = await raw.take(P.PING)
            pings += 1
            await raw.send(P.PING, ping.zxid, encode_touched([]))
    except LinkClosed:
        return pings


async def test_leader_tolerates_proposal_acks_before_newleader_ack(autojump_clock: MockClock) -> None:
    """A third peer joins during writes and acknowledges proposals too early; the leader keeps serving."""
    async with open_ensemble(MemoryNetwork(), peers=3, start=False) as ensemble:
        await ensemble.start(2, 3)
        assert await ensemble.wait_serving() == 3
        async with raw_voter(ensemble, 1):
            raw = await dial(ensemble, 1, 3)
            info = await introduce(raw, 1)
            await ack_epoch(raw, info.zxid, 0)
            await raw.take(P.DIFF)
            await raw.take(P.NEWLEADER)
            async with session(ensemble, 3) as client:
                for number in range(1, 11):
                    await client.send(create(number, f"/{number}"))
                    proposal = await raw.until(P.PROPOSAL)
                    await raw.send(P.ACK, proposal.zxid)
                    assert (await client.reply()).err == 0
                await raw.send(P.ACK, info.zxid)
                await client.send(create(11, "/11"))
                assert (await client.reply()).err == 0
                await raw.until(P.COMMIT)
            changes = [it.event for it in ensemble.trace if isinstance(it.event, StateChanged) and it.peer == 3]
            assert [change.new for change in changes] == ["looking", "leading"]
            assert ensemble.leader() == 3


def refused(ensemble: MemoryEnsemble) -> list[str]:
    """Return the reasons why the leader's quorum port refused inbound connections."""
    return [
        it.event.reason
        for it in ensemble.trace
        if it.peer == LEADER and isinstance(it.event, LinkRefused) and it.event.kind == "quorum"
    ]


@pytest.mark.parametrize(
    ("first", "reason"),
    [
        ([QuorumPacket(P.PING, 0)], "unexpected first packet of type 5"),
        ([], "empty frame"),
        ([QuorumPacket(P.FOLLOWERINFO, 0, LearnerInfo(LEADER, 0x10000, 0).encode())], "this peer's own id 2"),
        ([QuorumPacket(P.FOLLOWERINFO, 0, LearnerInfo(FOLLOWER, 0x10000, 7).encode())], "has a newer configuration"),
    ],
)
async def test_unexpected_first_packet_closes_link(
    first: list[QuorumPacket], reason: str, autojump_clock: MockClock
) -> None:
    async with leader() as (ensemble, raw):
        await raw.send_frame(first)
        await raw.hung_up()
        assert refused(ensemble)[0].endswith(reason)
        again = await dial(ensemble, FOLLOWER, LEADER)
        assert (await introduce(again, FOLLOWER)).zxid == zx("1.0")


async def test_out_of_order_handshake_closes_link(autojump_clock: MockClock) -> None:
    async with leader() as (ensemble, raw):
        await introduce(raw, FOLLOWER)
        await raw.send(P.ACK, zx("1.0"))
        await raw.hung_up()
        assert refused(ensemble) == ["expected ACKEPOCH, got [3]"]


async def confirm_until_revalidated(raw) -> None:
    """Answer pings until the reply to REVALIDATE: a leader calls no session expired without a quorum's confirmation."""
    while (packet := await raw.receive()).type == P.PING:
        await raw.send(P.PING, packet.zxid)
    assert packet.type == P.REVALIDATE


async def test_leader_ignores_unknown_packet_type(autojump_clock: MockClock) -> None:
    """A serving follower sends a packet of a later version; the packet after it is still processed."""
    async with leader() as (ensemble, raw):
        await introduce(raw, FOLLOWER)
        await ack_epoch(raw, 0, 0)
        await raw.until(P.NEWLEADER)
        await raw.send(P.ACK, zx("1.0"))
        await raw.take(P.UPTODATE)
        await raw.send_frame([QuorumPacket(99, 0), QuorumPacket(P.REVALIDATE, 0, encode_revalidate(7, 10_000))])
        await confirm_until_revalidated(raw)
        assert ensemble.leader() == LEADER


async def test_observer_with_mismatched_epoch_is_rejected(autojump_clock: MockClock) -> None:
    """The observer has accepted a later epoch than its master's; later it acknowledges a packet that was never sent."""
    async with open_ensemble(MemoryNetwork(), observers=1, observer_masters=[1], start=False) as ensemble:
        await ensemble.start(1, 2, 3)
        await ensemble.wait_serving()
        raw = await dial(ensemble, 4, 1, as_observer=True)
        await raw.send(P.OBSERVERINFO, zx("9.0"), LearnerInfo(4, 0x10000, 0).encode())
        await raw.hung_up()
        raw = await dial(ensemble, 4, 1, as_observer=True)
        await introduce(raw, 4, kind=P.OBSERVERINFO)
        await ack_epoch(raw, ensemble.peers[1].database.last_zxid, 0)  # nothing to send, whichever it is
        await raw.until(P.NEWLEADER)
        await raw.send(P.ACK, zx("7.0"))
        await raw.hung_up()
        reasons = [
            it.event.reason
            for it in ensemble.trace
            if it.peer == 1 and isinstance(it.event, LinkRefused | LearnerLeft) and it.event.reason.startswith("obs")
        ]
        assert reasons == [
            "observer 4 accepted epoch 9, but this peer is in epoch 1",
            "observer 4 acknowledged 0x700000000 in epoch 1",
        ]


async def follow(raw: Raw, last_zxid: int = 0) -> None:
    """Run the whole handshake as a follower at ``last_zxid`` that needs no snapshot."""
    await introduce(raw, FOLLOWER)
    await ack_epoch(raw, last_zxid, 0)
    new_leader = await raw.until(P.NEWLEADER)
    await raw.send(P.ACK, new_leader.zxid)
    await raw.take(P.UPTODATE)


def left(ensemble: MemoryEnsemble) -> list[str]:
    """Return the reasons why learners left the leader."""
    return [it.event.reason for it in ensemble.trace if isinstance(it.event, LearnerLeft)]


async def test_follower_reconnect_closes_old_link(autojump_clock: MockClock) -> None:
    """The old link is closed once the learner has identified itself on the new one."""
    async with leader() as (ensemble, first):
        await follow(first)
        second = await dial(ensemble, FOLLOWER, LEADER)
        await follow(second, zx("1.0"))
        await first.hung_up()
        await second.send(P.REVALIDATE, 0, encode_revalidate(7, 10_000))
        await confirm_until_revalidated(second)
        assert left(ensemble) == ["the learner reconnected on a new link"]


async def test_oldest_pending_handshake_is_evicted(autojump_clock: MockClock) -> None:
    async with leader(limits=Limits(handshake_links_max=2)) as (ensemble, silent):
        others = [await dial(ensemble, FOLLOWER, LEADER) for _ in range(2)]
        await silent.hung_up()
        assert refused(ensemble) == ["too many pending handshakes"]
        await follow(others[1])
        assert ensemble.leader() == LEADER


async def test_stalled_follower_is_dropped_on_queue_overflow(autojump_clock: MockClock) -> None:
    """The follower acknowledges a session and stalls; its queue overflows and closes the link before the
    timeout does.
    """
    async with leader(limits=Limits(learner_queue_bytes_max=20_000)) as (ensemble, raw):
        await follow(raw)

        async def acknowledge_one() -> None:
            await raw.send(P.ACK, (await raw.until(P.PROPOSAL)).zxid)

        async def write(client: Client, number: int) -> None:
            with pytest.raises(RequestFailed):
                await client.create(f"/{number}", bytes(10_000))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(acknowledge_one)
            async with ensemble.client(LEADER) as client, trio.open_nursery() as writing:
                for number in range(200):
                    writing.start_soon(write, client, number)
                with trio.fail_after(SYNC_LIMIT_TICKS * TICK_S):
                    while not left(ensemble):
                        await trio.sleep(0.1)
        assert left(ensemble) == [OVERFLOW_REASON]
