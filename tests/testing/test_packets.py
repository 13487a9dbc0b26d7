"""A test sees and steers single packets and votes, with public names only."""

import math
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from tests.kit.samples import sample
from trioquorum.config import Settings
from trioquorum.errors import LinkClosed
from trioquorum.events import LearnerLeft, LinkDown
from trioquorum.testing import PacketType, QuorumPacket, SentPacket, Vote, open_ensemble, packets, seeded
from trioquorum.transport import Address
from trioquorum.wire.quorum import decode_packets, encode_packets
from trioquorum_transports.memory import MemoryNetwork


@asynccontextmanager
async def serving(**options):
    """Yield an ensemble whose links are open, a client of its leader, and the ids of the leader and a follower."""
    async with open_ensemble(MemoryNetwork(), **options) as ensemble:
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as client:
            await trio.sleep(0.1)
            yield ensemble, client, leader, min({1, 2, 3} - {leader})


def has(ensemble, peer, path):
    return path in ensemble.peers[peer].database.tree.nodes


async def test_write_is_recorded_on_open_links(autojump_clock):
    async with serving() as (ensemble, client, leader, follower):
        with ensemble.record_packets(where=lambda it: follower in (it.sender, it.receiver)) as recorded:
            await client.create("/a")
            await trio.sleep(0.1)
        await client.create("/later")
    seen = [(it.packet.type.name, it.sender, it.receiver) for it in recorded.packets]
    assert seen[0] == ("PROPOSAL", leader, follower)
    assert sorted(seen[1:]) == [("ACK", follower, leader), ("COMMIT", leader, follower)]
    assert {(it.time_s, it.packet.zxid) for it in recorded.packets} == {(0.1, 0x100000002)}
    assert b"/a" in recorded.packets[0].packet.data


async def test_election_is_recorded_as_votes(autojump_clock):
    async with open_ensemble(MemoryNetwork(), start=False) as ensemble:
        with ensemble.record_packets(Vote, sender=1, receiver=3) as votes:
            await ensemble.start()
            assert await ensemble.wait_serving() == 3
            await trio.sleep(1)
    assert votes.packets[0].packet.state == "looking"
    assert (votes.packets[-1].packet.state, votes.packets[-1].packet.leader) == ("following", 3)


def test_packets_print_readably():
    proposal = SentPacket(1.5, 3, 1, QuorumPacket(PacketType.PROPOSAL, 0x100000002, bytes(86)))
    assert repr(proposal) == "<1.500 s, 3 -> 1: QuorumPacket(PROPOSAL, zxid=0x100000002, data=<86 bytes>)>"
    assert repr(Vote("looking", 3, 0x1F, 1, 2)) == "Vote(looking, leader=3, zxid=0x1f, peer_epoch=1, round=2)"


async def test_later_packets_wait_behind_a_held_one(autojump_clock):
    async with serving() as (ensemble, client, leader, follower):
        ensemble.trace.clear()
        with ensemble.hold_packets(PacketType.PROPOSAL, receiver=follower, where=lambda it: b"/a" in it.packet.data):
            await client.create("/before")
            await client.create("/a")
            await client.create("/after")
            ensemble.network.bandwidth(f"peer{leader}", f"peer{follower}", None)  # It must not release them.
            await trio.sleep(2)
            assert [has(ensemble, follower, path) for path in ("/a", "/after")] == [False, False]
        await trio.sleep(0.001)
        assert [has(ensemble, follower, path) for path in ("/before", "/a", "/after")] == [True, True, True]
        assert not [it for it in ensemble.trace if isinstance(it.event, LinkDown | LearnerLeft)]


async def test_packet_stays_held_until_the_last_matching_rule_ends(autojump_clock):
    async with serving() as (ensemble, client, _, follower):
        with ensemble.hold_packets(PacketType.PROPOSAL, receiver=follower):
            with ensemble.hold_packets(receiver=follower):
                await client.create("/a")
            await trio.sleep(1)
            assert not has(ensemble, follower, "/a")
        await trio.sleep(0.001)
        assert has(ensemble, follower, "/a")


@pytest.mark.parametrize("fault", ["holds", "loses"])
@pytest.mark.parametrize(("last", "arriving"), [(PacketType.PING, 1), (PacketType.HEARD, 0)])
async def test_frame_is_split_unless_it_must_arrive_at_once(autojump_clock, fault, last, arriving):
    network, address = MemoryNetwork(), Address("memory", "b", 1)
    listener = await network.transport("b").listen(address, frame_bytes_max=100)
    sending = await network.transport("a").connect(address, frame_bytes_max=100)
    receiving = await listener.accept()
    sent = [QuorumPacket(kind, 1) for kind in (PacketType.PROPOSAL, PacketType.COMMIT, last)]
    received = []

    async def receive_for_a_second():
        with trio.move_on_after(1), suppress(LinkClosed):
            while True:
                received.extend(decode_packets(await receiving.receive()))

    rule = packets.Rule((PacketType.COMMIT,), None, None, None, **{fault: True})
    with packets.PacketRouter(network, {1: "a", 2: "b"}).apply(rule):
        await sending.send(encode_packets(sent))
        await sending.aclose()
        await receive_for_a_second()
        assert received == sent[:arriving]
        assert trio.current_time() == (1 if fault == "holds" else 0)  # The close waits behind a held packet.
    await receive_for_a_second()
    assert received == (sent if fault == "holds" else sent[:arriving])


async def test_delay_adds_to_the_latency_of_matching_packets(autojump_clock):
    async with serving() as (ensemble, client, _, _):
        with ensemble.delay_packets(0.25, PacketType.ACK):
            began = trio.current_time()
            await client.create("/a")
            assert trio.current_time() - began == pytest.approx(0.25)
        await client.create("/b")
        assert trio.current_time() - began == pytest.approx(0.25)


async def test_lost_packet_breaks_only_its_link(autojump_clock):
    async with serving() as (ensemble, client, leader, follower):
        ensemble.trace.clear()
        with ensemble.lose_packets(PacketType.PROPOSAL, receiver=follower) as lost:
            await client.create("/a")
            await lost.wait()
            await trio.sleep(5)
            assert not has(ensemble, follower, "/a")
        assert await ensemble.wait_serving() == leader
        assert has(ensemble, follower, "/a")
        assert {it.event.learner for it in ensemble.trace if isinstance(it.event, LearnerLeft)} == {follower}


async def test_wait_returns_each_packet_once_and_times_out(autojump_clock):
    async with serving() as (ensemble, client, _, follower):
        with ensemble.record_packets(PacketType.PROPOSAL, receiver=follower) as recorded:
            for path in ("/a", "/b", "/c"):
                await client.create(path)
            assert [await recorded.wait(), await recorded.wait()] == recorded.packets[:2]
        assert await recorded.wait() == recorded.packets[2]
        with pytest.raises(trio.TooSlowError, match="before the end of the block"):
            await recorded.wait()
        with ensemble.record_packets(PacketType.SNAP) as none, pytest.raises(trio.TooSlowError, match="within 2 s"):
            await none.wait(2)


@pytest.mark.parametrize(("bound", "value"), [("PACKETS_MAX", 3), ("DATA_BYTES_MAX", 3500)])
async def test_capture_is_bounded(autojump_clock, monkeypatch, bound, value):
    monkeypatch.setattr(packets, bound, value)
    async with serving() as (ensemble, client, _, follower):
        with ensemble.record_packets(PacketType.PROPOSAL, receiver=follower) as recorded:
            for number in range(10):
                await client.create(f"/{number}", bytes(1000))
    assert (len(recorded.packets), recorded.discarded) == (3, 7)
    assert b"/7" in (await recorded.wait()).packet.data


async def test_error_of_the_predicate_reaches_the_test_and_spares_the_peer(autojump_clock):
    async with serving() as (ensemble, client, _, _):
        with pytest.raises(ZeroDivisionError), ensemble.hold_packets(where=lambda _: 1 / 0):
            await client.create("/a")
        with ensemble.hold_packets(where=lambda _: 1 / 0) as held:
            await client.create("/b")
            await trio.sleep(0.1)
            with pytest.raises(ZeroDivisionError):
                await held.wait()


MISTAKES = {
    "is not a packet type": [lambda it: it.hold_packets("COMMIT"), lambda it: it.lose_packets(lambda sent: True)],
    "there is no peer": [lambda it: it.hold_packets(sender="peer1"), lambda it: it.record_packets(receiver=4)],
    "to itself": [lambda it: it.hold_packets(sender=1, receiver=1)],
    "must be the delay": [lambda it: it.delay_packets(PacketType.ACK), lambda it: it.delay_packets(Vote)],
    "must be finite": [lambda it: it.delay_packets(-1), lambda it: it.delay_packets(math.inf)],
}


@pytest.mark.parametrize("message", MISTAKES)
async def test_rule_that_cannot_work_is_refused(autojump_clock, message):
    async with open_ensemble(MemoryNetwork(), start=False) as ensemble:
        for mistake in MISTAKES[message]:
            with pytest.raises((TypeError, ValueError), match=message), mistake(ensemble):
                pass


async def test_nothing_is_decoded_without_a_rule(autojump_clock, monkeypatch):
    async with serving() as (ensemble, client, _, _):
        with ensemble.record_packets():
            await client.create("/a")
        monkeypatch.setattr(packets, "_decode", None)
        assert await client.create("/b") == "/b"


SYNCHRONIZATION = "FOLLOWERINFO OBSERVERINFO LEADERINFO ACKEPOCH DIFF SNAP NEWLEADER UPTODATE"
BROADCAST = "REQUEST PROPOSAL ACK COMMIT INFORM PING CLOCK HEARD MOVED"
KINDS = {"Vote": Vote} | {name: PacketType[name] for name in f"{SYNCHRONIZATION} {BROADCAST}".split()}
FAULTS = {
    "hold": lambda ensemble, kind: ensemble.hold_packets(kind),
    "delay": lambda ensemble, kind: ensemble.delay_packets(0.3, kind),
    "lose": lambda ensemble, kind: ensemble.lose_packets(kind),
}


@pytest.mark.sampled(12)
@pytest.mark.parametrize(("fault", "name"), sample([(fault, name) for fault in FAULTS for name in KINDS], quick=6))
def test_ensemble_is_safe_and_recovers_from_any_fault(fault, name):
    """The ensemble's checker fails the test if a split or reordered frame violates an invariant."""

    async def main():
        settings = Settings(force_snapshot_sync=name == "SNAP", keep_connections=True)
        async with open_ensemble(MemoryNetwork(), observers=1, settings=settings) as ensemble:
            leader = await ensemble.wait_serving()
            async with ensemble.client(1, session_timeout_ms=40_000, renew=None) as client:
                with FAULTS[fault](ensemble, KINDS[name]) as matched, trio.move_on_after(15):
                    with trio.move_on_after(3):
                        await client.retry(client.ensure, "/during")
                    await ensemble.crash(leader)
                    await ensemble.start(leader)
                    await trio.sleep_forever()
                assert matched.packets
                await ensemble.wait_serving()
                await client.retry(client.ensure, "/after")
                await trio.sleep(30)
                assert len({peer.database.tree.digest for peer in ensemble.peers.values()}) == 1

    seeded.run(1, main, until_s=600)
