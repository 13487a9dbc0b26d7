"""Links between peers on the memory network: which survive, what is resent, waiting for ports, and logged refusals."""

import errno
import os
import random
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise

import msgspec
import pytest
import trio
import trio.testing
from trio.testing import MockClock

from tests.kit.launcher import WITHIN_S
from tests.server.peer.election.kit import Net, Unreachable, address, note
from trioquorum.errors import CallRefused, LinkClosed
from trioquorum.events import (
    Event,
    Events,
    FrameDropped,
    IdClaimedTwice,
    LinkDenied,
    LinkDown,
    LinkRefused,
    LinkUp,
    PortBlocked,
)
from trioquorum.limits import Limits
from trioquorum.server.peer.election.mesh import ElectionMesh
from trioquorum.server.peer.links.listening import Refusals, listen
from trioquorum.server.peer.links.mesh_peer import LOGGED_DIALS_MAX, STABLE_LINK_AGE_S
from trioquorum.testing import open_ensemble
from trioquorum.testing.network import CLIENT_PORT, ELECTION_PORT, QUORUM_PORT
from trioquorum.transport import Address, Link, Transports
from trioquorum.wire.election import Hello, Notification, PeerState, encode_hello, encode_notification
from trioquorum.zab.link_tiebreak import SILENT_RESENDS_MAX, is_dead
from trioquorum_transports.memory import MemoryListener, MemoryNetwork, MemoryTransport
from trioquorum_transports.websocket import WebSocketTransport

ELECTION_FRAME_BYTES_MAX = Limits().election_frame_bytes_max


@asynccontextmanager
async def running(*sids: int, limits: Limits | None = None, start: tuple[int, ...] | None = None) -> AsyncIterator[Net]:
    net = Net(sids, limits)
    async with trio.open_nursery() as nursery:
        await net.start(nursery, *(sids if start is None else start))
        net.nursery = nursery
        yield net
        nursery.cancel_scope.cancel()


async def dial(net: Net, frm: str, to: int, first: bytes | None) -> Link:
    link = await net.network.transport(frm).connect(address(to), frame_bytes_max=ELECTION_FRAME_BYTES_MAX)
    if first is not None:
        await link.send(first)
    return link


def hello(sid: int) -> bytes:
    return encode_hello(Hello(sid=sid, address=str(address(sid))))


async def assert_closed(link: Link) -> None:
    with pytest.raises(LinkClosed):
        await link.receive()
    await link.aclose()


async def test_full_mesh_has_one_link_per_pair(autojump_clock: MockClock) -> None:
    async with running(1, 2, 3) as net:
        for sid, mesh in net.meshes.items():
            for other in {1, 2, 3} - {sid}:
                mesh.send(other, note(sid))
        got = {sid: {await mesh.receive() for _ in range(2)} for sid, mesh in net.meshes.items()}
        assert got == {sid: {(other, note(other)) for other in {1, 2, 3} - {sid}} for sid in (1, 2, 3)}
        assert trio.current_time() < 0.01

        # A call that crossed ours changes nothing: every link came up once and stayed.
        await trio.sleep(10)
        for sid in net.sids:
            assert sorted(event.peer for event in net.seen(sid, LinkUp)) == sorted({1, 2, 3} - {sid})
            assert net.seen(sid, LinkDown) == []


async def test_link_from_higher_id_is_kept(autojump_clock: MockClock) -> None:
    async with running(1, 2) as net:
        net.meshes[1].send(2, note(1))
        assert await net.meshes[2].receive() == (1, note(1))
        # 1 dialled, was called back, and the link is the one that 2 dialled.
        assert [event.address for event in net.seen(2, LinkUp)] == ["memory://p1"]
        assert [event.address for event in net.seen(1, LinkUp)] == ["memory://p2"]
        assert trio.current_time() < 0.01


async def test_only_newest_message_is_queued(autojump_clock: MockClock) -> None:
    async with running(1, 2, start=(2,)) as net:
        for round_ in (1, 2, 3):
            net.meshes[2].send(1, note(2, round_))
        assert not net.meshes[2].any_queue_idle()
        await trio.sleep(30)
        await net.start(net.nursery, 1)
        assert await net.meshes[1].receive() == (2, note(2, 3))
        assert net.meshes[2].any_queue_idle()
        with trio.move_on_after(60) as nothing_more:
            await net.meshes[1].receive()
        assert nothing_more.cancelled_caught


async def test_new_link_starts_with_current_vote(autojump_clock: MockClock) -> None:
    async with running(1, 2) as net:
        net.meshes[2].send(1, note(2, 7))
        assert await net.meshes[1].receive() == (2, note(2, 7))
        await trio.sleep(5)
        net.network.break_links("p1", "p2")
        await trio.sleep(5)
        # Nothing to say, no link.
        assert net.linked(1) == net.linked(2) == set()
        net.votes[2] = note(1, 7)
        net.meshes[2].connect_all()
        assert await net.meshes[1].receive() == (2, note(1, 7))
        assert net.linked(1) == {2}


@pytest.mark.parametrize("caller", [1, 2])
async def test_send_reconnects_broken_link_immediately(caller: int, autojump_clock: MockClock) -> None:
    other = 3 - caller
    async with running(1, 2) as net:
        net.meshes[caller].send(other, note(caller, 1))
        await net.meshes[other].receive()
        await trio.sleep(5)
        net.network.break_links("p1", "p2")
        await trio.testing.wait_all_tasks_blocked()
        began = trio.current_time()
        net.meshes[caller].send(other, note(caller, 2))
        assert await net.meshes[other].receive() == (caller, note(caller, 2))
        assert trio.current_time() - began < 0.01


async def test_dead_address_does_not_delay_other_peers(autojump_clock: MockClock) -> None:
    async with running(1, 2, 3, 4, start=(2, 4)) as net:
        net.network.cut("p4", "p1")  # dials hang until the timeout
        for other in (1, 2, 3):  # 3 refuses
            net.meshes[4].send(other, note(4))
        assert await net.meshes[2].receive() == (4, note(4))
        assert trio.current_time() < 0.01
        assert net.meshes[4].any_queue_idle()

        await trio.sleep(600)
        assert net.linked(4) == {2}
        await net.start(net.nursery, 1, 3)
        net.network.heal("p4", "p1")
        began = trio.current_time()
        assert await net.meshes[1].receive() == (4, note(4))
        assert await net.meshes[3].receive() == (4, note(4))
        assert trio.current_time() - began <= net.limits.redial_ms_max / 1000


async def test_dial_backoff_has_jitter_and_is_reset_by_connect_all(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    dials: list[float] = []
    net = Net([1])
    transports = Transports(memory=net.network.transport("p1"), nowhere=Unreachable(dials))
    limits = Limits(redial_ms_min=100, redial_ms_max=800)
    there = {2: Address("nowhere", "p2")}
    mesh = ElectionMesh(1, there, address(1), transports, limits, Events(), 5000, random.Random(1))
    await nursery.start(mesh.run)
    await trio.sleep(60)
    assert dials == []  # nobody asked

    mesh.send(2, note(1))
    await trio.sleep(60)
    pauses = [later - earlier for earlier, later in pairwise(dials)]
    for pause, longest in zip(pauses, [0.1, 0.2, 0.4, *[0.8] * len(pauses)], strict=False):
        assert longest / 2 <= pause <= longest
    assert len({round(pause, 6) for pause in pauses[4:]}) > 10

    began = trio.current_time()
    mesh.connect_all()
    await trio.testing.wait_all_tasks_blocked()
    assert dials[-1] == began
    nursery.cancel_scope.cancel()


async def test_hung_dial_times_out(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    dials: list[float] = []
    net = Net([1])
    transports = Transports(memory=net.network.transport("p1"), nowhere=Unreachable(dials, hangs=True))
    there = {2: Address("nowhere", "p2")}
    mesh = ElectionMesh(1, there, address(1), transports, net.limits, Events(), 5000, random.Random(1))
    await nursery.start(mesh.run)
    mesh.send(2, note(1))
    await trio.sleep(20)
    assert len(dials) == 4
    for earlier, later in pairwise(dials):
        assert 5 < later - earlier < 6
    nursery.cancel_scope.cancel()


@pytest.mark.parametrize("caller", [1, 2])
async def test_connect_request_is_cleared_once_link_is_up(caller: int, autojump_clock: MockClock) -> None:
    async with running(1, 2) as net:
        net.network.delay("p1", "p2", 0.1)
        net.meshes[caller].connect_all()
        await trio.sleep(0.05)
        net.meshes[caller].connect_all()  # while it dials
        await trio.sleep(10)
        assert net.linked(1) == {2}
        net.network.break_links("p1", "p2")
        await trio.sleep(10)
        assert net.linked(1) == set()


@pytest.mark.parametrize(
    ("silent_resends", "link_is_young", "dead"),
    [(0, False, False), (SILENT_RESENDS_MAX - 1, False, False), (SILENT_RESENDS_MAX, False, True), (99, True, False)],
)
def test_silent_link_is_dead_after_grace_period(silent_resends: int, link_is_young: bool, dead: bool) -> None:
    assert is_dead(silent_resends, link_is_young=link_is_young) is dead


async def test_any_received_frame_resets_liveness_check(autojump_clock: MockClock) -> None:
    async with running(1, 2, start=(1,)) as net:
        link = await dial(net, "p2", 1, hello(2))
        for _ in range(5):
            for _ in range(SILENT_RESENDS_MAX):
                await trio.sleep(STABLE_LINK_AGE_S)
                net.meshes[1].resend(2, note(1))
            await link.send(b"no notification")
        await trio.testing.wait_all_tasks_blocked()
        assert net.seen(1, LinkDown) == []
        for _ in range(SILENT_RESENDS_MAX + 1):
            net.meshes[1].resend(2, note(1))
        await trio.testing.wait_all_tasks_blocked()
        assert [event.reason for event in net.seen(1, LinkDown)] == ["no reply after 2 resends"]
        await link.aclose()


async def test_silent_link_is_kept_during_grace_period(autojump_clock: MockClock) -> None:
    async with running(1, 2, start=(1,)) as net:
        link = await dial(net, "p2", 1, hello(2))
        await trio.sleep(STABLE_LINK_AGE_S - 0.01)
        for _ in range(10):
            net.meshes[1].resend(2, note(1))
            await trio.testing.wait_all_tasks_blocked()
        assert net.seen(1, LinkDown) == []
        await link.aclose()


async def test_resend_to_absent_peer_keeps_backoff(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    dials: list[float] = []
    net = Net([1])
    transports = Transports(memory=net.network.transport("p1"), nowhere=Unreachable(dials))
    there = {2: Address("nowhere", "p2")}
    mesh = ElectionMesh(1, there, address(1), transports, Limits(), Events(), 5000, random.Random(1))
    await nursery.start(mesh.run)
    for _ in range(600):
        mesh.resend(2, note(1))
        await trio.sleep(0.1)
    assert len(dials) < 2 * 60 / (net.limits.redial_ms_max / 1000) + 10
    nursery.cancel_scope.cancel()


async def test_peer_shutdown_is_detected_immediately(autojump_clock: MockClock) -> None:
    async with running(1, 2) as net:
        net.meshes[1].send(2, note(1))
        await net.meshes[2].receive()
        await trio.sleep(100)
        assert net.linked(1) == {2}  # silence is no reason to end a link
        began = trio.current_time()
        await net.stop(2)
        assert net.linked(1) == set()
        assert trio.current_time() == began


async def test_callback_request_replaces_old_link(autojump_clock: MockClock) -> None:
    async with running(1, 2) as net:
        net.meshes[2].send(1, note(2, 1))
        await net.meshes[1].receive()
        await trio.sleep(STABLE_LINK_AGE_S)
        net.votes[2] = note(2, 2)
        # As after a power failure of 1: 2 has not heard of its link's end.
        await assert_closed(await dial(net, "p1", 2, hello(1)))
        # 2 called back.
        assert await net.meshes[1].receive() == (2, note(2, 2))
        assert [event.reason for event in net.seen(2, LinkDown)] == ["the other end has lost the link"]
        assert len(net.seen(2, LinkUp)) == 2


async def test_callback_request_keeps_recent_link(autojump_clock: MockClock) -> None:
    async with running(1, 2) as net:
        net.meshes[2].send(1, note(2, 1))
        await net.meshes[1].receive()
        await assert_closed(await dial(net, "p1", 2, hello(1)))
        await trio.sleep(10)
        assert net.seen(2, LinkDown) == []
        assert net.seen(2, LinkRefused) == []


async def test_newer_link_replaces_older_link(autojump_clock: MockClock) -> None:
    async with running(1, 2) as net:
        net.meshes[2].send(1, note(2, 1))
        await net.meshes[1].receive()
        link = await dial(net, "p2", 1, hello(2))
        await link.send(encode_notification(note(2, 5)))
        assert await net.meshes[1].receive() == (2, note(2, 5))
        await trio.testing.wait_all_tasks_blocked()
        assert [event.reason for event in net.seen(1, LinkDown)] == ["replaced by a newer link"]
        net.meshes[1].send(2, note(1, 6))
        assert await link.receive() == encode_notification(note(1, 6))
        await link.aclose()


@pytest.mark.parametrize(
    ("first", "reason"),
    [
        (b"", "malformed initial message"),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", "malformed initial message"),
        (b"\xff" * 2000, "malformed initial message"),
        (b"\x00" * 5000, "5000 bytes"),
        (encode_notification(note(2)), "malformed initial message"),
        (encode_hello(Hello(sid=1, address="memory://p1", protocol=2)), "protocol 2"),
        (hello(1), "it claims this peer's own id"),
        (hello(1 << 31), "peer 2147483648: not in the configuration"),
        (None, "timed out waiting for the initial message"),
    ],
)
async def test_invalid_hello_is_rejected(first: bytes | None, reason: str, autojump_clock: MockClock) -> None:
    async with running(1, 2) as net:
        began = trio.current_time()
        await assert_closed(await dial(net, "mallory", 1, first))
        waited = net.limits.handshake_timeout_ms / 1000 if first is None else 0
        assert trio.current_time() - began == pytest.approx(waited, abs=0.01)
        (event,) = net.seen(1, LinkRefused)
        assert event.address == "memory://mallory"
        assert reason in event.reason

        # The listener lives, and so does everybody else.
        net.meshes[2].send(1, note(2))
        assert await net.meshes[1].receive() == (2, note(2))


async def test_disconnect_before_hello_is_harmless(autojump_clock: MockClock) -> None:
    async with running(1, 2) as net:
        for _ in range(3):
            await (await dial(net, "mallory", 1, None)).aclose()
        await trio.testing.wait_all_tasks_blocked()
        assert len(net.seen(1, LinkRefused)) == 1  # of all three: more would fill the log
        net.meshes[2].send(1, note(2))
        assert await net.meshes[1].receive() == (2, note(2))


async def test_pending_handshakes_are_bounded(autojump_clock: MockClock) -> None:
    async with running(1, 2, limits=Limits(handshake_links_max=2)) as net:
        silent = [await dial(net, "mallory", 1, None) for _ in range(3)]
        # Who has been silent longest gives way.
        await assert_closed(silent.pop(0))
        assert [event.reason for event in net.seen(1, LinkRefused)] == ["too many pending handshakes"]
        # Their time is up soon, and then there is room again.
        for link in silent:
            await assert_closed(link)
        net.meshes[2].send(1, note(2))
        assert await net.meshes[1].receive() == (2, note(2))


async def test_established_links_do_not_count_as_pending_handshakes(autojump_clock: MockClock) -> None:
    async with running(1, 2, 3, limits=Limits(handshake_links_max=1)) as net:
        for sid in (2, 3):
            net.meshes[sid].send(1, note(sid))
            assert await net.meshes[1].receive() == (sid, note(sid))
        assert net.linked(1) == {2, 3}


async def test_malformed_message_is_dropped_and_link_stays_up(autojump_clock: MockClock) -> None:
    async with running(1, 2, start=(1,)) as net:
        link = await dial(net, "p2", 1, hello(2))
        for frame in (b"", b"\xff", b"\x95\x07\x01\x01\x01\x01", b"[1, 2]", bytes(1000)):
            await link.send(frame)
        await link.send(encode_notification(note(2)))
        assert await net.meshes[1].receive() == (2, note(2))
        assert [event.peer for event in net.seen(1, FrameDropped)] == [2] * 5
        assert net.linked(1) == {2}
        await link.aclose()


async def test_oversized_frame_closes_only_that_link(autojump_clock: MockClock) -> None:
    async with running(1, 2, limits=Limits(election_frame_bytes_max=4096)) as net:
        link = await dial(net, "p2", 1, hello(2))
        await link.send(bytes(4097))
        await assert_closed(link)
        await trio.testing.wait_all_tasks_blocked()
        (down,) = net.seen(1, LinkDown)
        assert "4097 bytes" in down.reason
        net.meshes[2].send(1, note(2))
        assert await net.meshes[1].receive() == (2, note(2))


async def test_inbox_is_bounded_and_keeps_newest(autojump_clock: MockClock) -> None:
    async with running(1, 2, limits=Limits(election_inbox_max=10), start=(1,)) as net:
        link = await dial(net, "p2", 1, hello(2))
        for round_ in range(50):
            await link.send(encode_notification(note(2, round_)))
        await trio.testing.wait_all_tasks_blocked()
        assert [(await net.meshes[1].receive())[1].round for _ in range(10)] == list(range(40, 50))
        await link.aclose()


async def test_stalled_peer_does_not_delay_others(autojump_clock: MockClock) -> None:
    async with running(1, 2, 3, start=(1, 3)) as net:
        link = await dial(net, "p2", 1, hello(2))
        big = msgspec.structs.replace(note(1), config="x" * 200_000)
        for _ in range(50):  # more than a link buffers
            net.meshes[1].send(2, big)
            await trio.testing.wait_all_tasks_blocked()
        net.meshes[1].send(3, note(1))
        assert await net.meshes[3].receive() == (1, note(1))
        assert trio.current_time() < 0.01
        await link.aclose()


async def test_unsent_message_is_resent_on_next_link(autojump_clock: MockClock) -> None:
    async with running(1, 2, start=(1,)) as net:
        link = await dial(net, "p2", 1, hello(2))
        for round_ in (1, 2, 3):  # the link buffers two of these
            net.meshes[1].send(2, msgspec.structs.replace(note(1, round_), config="x" * 400_000))
            await trio.testing.wait_all_tasks_blocked()
        assert net.meshes[1].any_queue_idle()
        net.network.break_links("p1", "p2")
        await net.start(net.nursery, 2)
        sender, message = await net.meshes[2].receive()
        assert (sender, message.round) == (1, 3)
        await link.aclose()


async def test_address_in_use_fails_startup(autojump_clock: MockClock) -> None:
    async with running(1, 2) as net:
        with pytest.raises(OSError, match="in use") as raised:
            await net.mesh(1).run()
        assert raised.value.filename == "memory://p1"


async def test_stop_closes_links_and_releases_port(autojump_clock: MockClock) -> None:
    async with running(1, 2, 3) as net:
        for sid, mesh in net.meshes.items():
            for other in {1, 2, 3} - {sid}:
                mesh.send(other, note(sid))
        await trio.sleep(1)
        silent = await dial(net, "mallory", 1, None)
        await trio.testing.wait_all_tasks_blocked()
    assert [net.linked(sid) for sid in net.sids] == [set(), set(), set()]
    await assert_closed(silent)
    async with trio.open_nursery() as nursery:
        await net.start(nursery, 1)  # the address is free again
        nursery.cancel_scope.cancel()


async def test_set_members_during_shutdown_is_safe(autojump_clock: MockClock) -> None:
    net = Net([1, 2])
    async with trio.open_nursery() as nursery:
        await net.start(nursery, 1)
        nursery.cancel_scope.cancel()
    net.meshes[1].set_members({1: address(1), 3: address(3)})
    net.meshes[1].send(3, note(1))
    await trio.testing.wait_all_tasks_blocked()
    assert net.linked(1) == set()


async def test_single_member_mesh(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    net = Net([1])
    await net.start(nursery, 1)
    net.meshes[1].connect_all()
    assert net.meshes[1].any_queue_idle()
    nursery.cancel_scope.cancel()


async def test_unlisted_peer_holds_slot_until_link_closes(autojump_clock: MockClock) -> None:
    """The only slot for unlisted peers stays taken until the link closes, even if the membership changes."""
    async with running(1, 2, limits=Limits(election_guests_max=1)) as net:
        mesh = net.meshes[1]
        first = await dial(net, "p7", 1, hello(7))
        await first.send(encode_notification(note(7)))
        assert await mesh.receive() == (7, note(7))
        await assert_closed(await dial(net, "p8", 1, hello(8)))
        mesh.set_members({1: address(1), 2: address(2)})
        mesh.connect_all()
        mesh.send(7, note(1))
        assert await first.receive() == encode_notification(note(1))
        await first.aclose()
        second = await dial(net, "p8", 1, hello(8))
        await second.send(encode_notification(note(8)))
        assert await mesh.receive() == (8, note(8))
        # Who is gone gets nothing.
        mesh.send(7, note(1))
        mesh.resend(7, note(1))
        assert net.linked(1) == {2, 8}
        await second.aclose()


async def test_peer_unaware_of_its_new_address_is_called_back_at_old_one(autojump_clock: MockClock) -> None:
    """The peer asks for a call-back, but is not yet listening on its new address."""
    async with running(1, 2) as net:
        net.meshes[2].set_members({1: Address("memory", "p1", 7001), 2: address(2)})
        net.meshes[1].send(2, note(1))
        net.meshes[2].send(1, note(2))
        with trio.fail_after(1):
            assert await net.meshes[1].receive() == (2, note(2))
            assert await net.meshes[2].receive() == (1, note(1))


@pytest.mark.parametrize(
    ("sid", "of"),
    [(1, "memory://p9:1"), (1 << 31, "memory://p9:1"), (9, "memory://0.0.0.0:1"), (9, "nowhere"), (9, "pigeon://p9:1")],
)
async def test_invalid_unlisted_peer_is_rejected(sid: int, of: str, autojump_clock: MockClock) -> None:
    async with running(1) as net:
        await assert_closed(await dial(net, "p9", 1, encode_hello(Hello(sid=sid, address=of))))
        assert [event.reason.partition(":")[0] for event in net.seen(1, LinkRefused)] == [f"peer {sid}"]


# A peer waits for its ports and its name, and says so.


HERE = Address("memory", "peer1", ELECTION_PORT)
UNRESOLVED = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
TAKEN = OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
UNUSABLE = OSError(errno.EINVAL, "wss:// needs a certificate")


class Late(MemoryTransport):
    """``port`` cannot be bound before ``until_s``."""

    error: OSError = UNRESOLVED
    port = ELECTION_PORT
    until_s = 0.0

    async def listen(self, address: Address, *, frame_bytes_max: int) -> MemoryListener:
        if address.port == self.port and trio.current_time() < self.until_s:
            raise self.error
        return await super().listen(address, frame_bytes_max=frame_bytes_max)


def late(error: OSError, for_s: float) -> Late:
    transport = Late(MemoryNetwork(), "peer1")
    transport.error, transport.until_s = error, trio.current_time() + for_s
    return transport


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("error", "for_s"), [(UNRESOLVED, 1000.0), (TAKEN, 9.0)])
@pytest.mark.slow
async def test_transient_bind_error_is_retried(error: OSError, for_s: float, autojump_clock: MockClock) -> None:
    seen: list[Event] = []
    began = trio.current_time()
    transports = Transports(memory=late(error, for_s))
    listener = await listen(transports, HERE, 1024, Events(seen.append), kind="election", timeout_s=10.0)
    assert for_s <= trio.current_time() - began < for_s + 1
    said = [event for event in seen if isinstance(event, PortBlocked)]
    assert said[0] == PortBlocked(kind="election", address=str(HERE), reason=error.strerror or "")
    assert 3 <= len(said) <= 8 + for_s / 60
    await listener.aclose()


@pytest.mark.parametrize(("error", "after_s"), [(TAKEN, 10.0), (UNUSABLE, 0.0)])
async def test_persistent_bind_error_fails_startup(error: OSError, after_s: float, autojump_clock: MockClock) -> None:
    began = trio.current_time()
    with pytest.raises(OSError, match=error.strerror or "") as ended:
        await listen(Transports(memory=late(error, 1e6)), HERE, 1024, Events(), kind="election", timeout_s=10.0)
    assert (ended.value.errno, ended.value.filename) == (error.errno, str(HERE))
    assert trio.current_time() - began == pytest.approx(after_s, abs=0.2)


@pytest.mark.parametrize(("timeout_s", "bound"), [(0, True), (200, True), (50, False)])
async def test_election_port_bind_timeout(timeout_s: int, bound: bool, autojump_clock: MockClock) -> None:
    transports, limits = Transports(memory=late(TAKEN, 100)), Limits(election_port_patience_s=timeout_s)
    mesh = ElectionMesh(1, {1: HERE}, HERE, transports, limits, Events(), 5000, random.Random(1))
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        if bound:
            await nursery.start(mesh.run)
        else:
            with pytest.raises(OSError, match="in use"):
                await mesh.run()
        assert trio.current_time() - began == pytest.approx(min(100, timeout_s or 100), abs=1)
        nursery.cancel_scope.cancel()


@pytest.mark.realtime
async def test_rejected_connection_emits_event() -> None:
    tell, reports = trio.open_memory_channel[Event](1)
    peer, stranger = WebSocketTransport(token="ours"), WebSocketTransport(token="another")
    at = Address("ws", "127.0.0.1")
    listener = await listen(Transports(ws=peer), at, 1024, Events(tell.send_nowait), kind="quorum", timeout_s=1.0)
    with pytest.raises(CallRefused):
        await stranger.connect(listener.address, frame_bytes_max=1024)
    with trio.fail_after(WITHIN_S):
        refused = await reports.receive()
    assert isinstance(refused, LinkRefused)
    assert refused.kind == "quorum"
    assert "invalid or missing token" in refused.reason
    await listener.aclose()


class LateNames(MemoryNetwork):
    """A network on which ``late`` cannot bind ``port`` for 90 s, because its host name does not resolve yet."""

    late = "peer1"
    port = ELECTION_PORT

    def transport(self, node: str) -> MemoryTransport:
        transport = Late(self, node)
        transport.port = self.port
        transport.until_s = trio.current_time() + 90 if node == self.late else 0.0
        return transport


@pytest.mark.slow
async def test_ruok_is_answered_while_own_name_is_unresolvable(autojump_clock: MockClock) -> None:
    """Some clusters publish the name of a machine only when its probes succeed."""
    network = LateNames()
    async with open_ensemble(network, peers=3) as ensemble:
        await ensemble.wait_serving(2, 3)
        assert not ensemble.peers[1].established
        client = Address("memory", "peer1", CLIENT_PORT)
        link = await network.transport("probe").connect(client, frame_bytes_max=1024)
        await link.send(b"ruok")
        assert await link.receive() == b"imok"
        await link.aclose()
        await ensemble.wait_serving(1, 2, 3, within_s=100)


async def test_leader_with_unresolvable_name_is_replaced(autojump_clock: MockClock) -> None:
    network = LateNames()
    network.late, network.port = "peer3", QUORUM_PORT
    async with open_ensemble(network) as ensemble:
        assert await ensemble.wait_serving(1, 2, 3, within_s=60) == 2


# Who is turned away, or turns out another one, can be read in the logs of both sides, and does not fill them.


VOTE = Notification(state=PeerState.LOOKING, leader=1, zxid=0, round=1, peer_epoch=0)


async def test_refusal_events_are_rate_limited(autojump_clock: MockClock) -> None:
    seen: list[Event] = []
    refusals = Refusals(Events(seen.append), "quorum")
    for second in range(3600):
        refusals.caller(f"tcp://10.0.0.9:{2000 + second}", "not in the configuration")
        await trio.sleep(1)
    assert seen[0] == LinkRefused(kind="quorum", address="tcp://10.0.0.9:2000", reason="not in the configuration")
    assert len(seen) == 6
    refusals.caller("tcp://10.0.0.9:1", "another reason")
    refusals.caller("tcp://10.0.0.8:1", "another reason")
    assert len(seen) == 8


@asynccontextmanager
async def running_meshes(*meshes: ElectionMesh) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        for mesh in meshes:
            await nursery.start(mesh.run)
        yield
        nursery.cancel_scope.cancel()


async def test_duplicate_server_id_is_reported(autojump_clock: MockClock) -> None:
    """A copied server id is a common mistake, whose only other symptom is flapping links."""
    net = Net((1, 2))
    second = ElectionMesh(
        2,
        {1: address(1)},
        Address("memory", "p9"),
        Transports(memory=net.network.transport("p9")),
        net.limits,
        Events(),
        5000,
        random.Random(9),
    )
    first, real = net.mesh(1), net.mesh(2)
    async with running_meshes(first, real, second):
        for _ in range(20):
            real.send(1, VOTE)
            second.send(1, VOTE)
            await trio.sleep(2)
    reports = net.seen(1, IdClaimedTwice)
    assert reports == [IdClaimedTwice(peer=2, addresses=("memory://p2", "memory://p9"))]


async def test_rejected_unlisted_peer_reports_denial(autojump_clock: MockClock) -> None:
    net = Net((1, 2), Limits(election_guests_max=0))
    seen: list[Event] = []
    stranger = ElectionMesh(
        7,
        {1: address(1)},
        Address("memory", "p7"),
        Transports(memory=net.network.transport("p7")),
        net.limits,
        Events(seen.append),
        5000,
        random.Random(7),
    )
    async with running_meshes(net.mesh(1), stranger):
        for _ in range(30):
            stranger.send(1, VOTE)
            await trio.sleep(1)
    (refused,) = net.seen(1, LinkRefused)
    assert (refused.address, refused.reason) == ("memory://p7", "peer 7: not in the configuration")
    (denied,) = [event for event in seen if isinstance(event, LinkDenied)]
    assert (denied.peer, denied.address) == (1, str(address(1)))
    # Links that end without a word are not news each time.
    ups, downs = (sum(isinstance(event, kind) for event in seen) for kind in (LinkUp, LinkDown))
    assert ups == downs == LOGGED_DIALS_MAX


@pytest.mark.realtime
@pytest.mark.parametrize("dialler", [1, 2])
async def test_wrong_token_is_reported_on_both_ends(dialler: int) -> None:
    events: dict[int, list[Event]] = {1: [], 2: []}
    listener = 3 - dialler
    ports = {sid: Address("ws", "127.0.0.1", 0) for sid in events}
    transports = {sid: Transports(ws=WebSocketTransport(token=f"secret {sid}")) for sid in events}
    probe = await transports[listener]["ws"].listen(ports[listener], frame_bytes_max=1024)
    ports[listener] = probe.address
    await probe.aclose()
    meshes = {
        sid: ElectionMesh(
            sid, ports, ports[sid], transports[sid], Limits(), Events(events[sid].append), 5000, random.Random(sid)
        )
        for sid in events
    }
    with trio.fail_after(WITHIN_S):
        async with running_meshes(*meshes.values()):
            meshes[dialler].send(listener, VOTE)
            while not (events[1] and events[2]):
                await trio.sleep(0.01)
    (refused,) = events[listener]
    assert isinstance(refused, LinkRefused)
    assert refused.reason.endswith("invalid or missing token")
    (denied,) = events[dialler]
    assert isinstance(denied, LinkDenied)
    assert denied.reason.startswith("refused with status 401")
    assert "--link-token-file" in denied.reason


@pytest.mark.parametrize(
    ("own_scheme", "dialled_scheme"), [("tcp", "tcp"), ("tcp+election", "tcp+election"), ("ws", "tcp")]
)
async def test_call_back_uses_the_shared_port_scheme_only_if_this_peer_does(own_scheme, dialled_scheme) -> None:
    """ZooKeeper's initial message has no scheme, and a shared port would take a plain connection for a client."""
    own, transports = Address(own_scheme, "p1", 1), Transports(tcp=Unreachable([]))
    mesh = ElectionMesh(1, {}, own, transports, Limits(), Events(), 5000, random.Random(1))
    assert mesh._advertised_address(Hello(sid=2, address="tcp://p2:2")) == Address(dialled_scheme, "p2", 2)
