"""Clients that violate the protocol do not affect other clients, and cost resources in proportion to their input."""

import random
import socket
import struct
import tracemalloc

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from tests.kit.costs import bounded_cost
from tests.kit.launcher import free_ports
from tests.kit.raw_clients import (
    CLOSE,
    PING,
    AsyncRaw,
    Server,
    connect_frame,
    create,
    exists,
    get_data,
    quorum,
    request,
    running,
    running_as,
    set_data,
    standalone,
    text,
)
from trioquorum.events import ClientFrameRefused, ClientRefused, LearnerLeft, StateChanged
from trioquorum.server.client_port.sockets import SocketClient
from trioquorum.transport import Address
from trioquorum.wire.client import frame
from trioquorum.wire.records import ConnectRequest

# ----------------------------------------------------------------------------------------------------------------------
# Clients that hold to no protocol, against the server's own sockets: nobody else notices them.

GARBAGE = {
    "HTTP": b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello",
    "TLS hello": bytes.fromhex("16030100c8010000c40303") + bytes(200),
    "SSH": b"SSH-2.0-OpenSSH_9.2\r\n",
    "zeros": bytes(4096),
    "ones": b"\xff" * 4096,
    "telnet": b"\xff\xf4\xff\xfd\x06",
    "negative length": b"\x80\x00\x00\x00",
    "one byte too many": struct.pack(">i", 0x100000) + bytes(64),
    "empty frame": struct.pack(">i", 0),
    "Java object": bytes.fromhex("aced0005"),
    "random": random.Random(1).randbytes(100_000),
}

BAD_CONNECTS = {
    "empty": b"",
    "one byte": b"\0",
    "password longer than the frame": connect_frame()[4:28] + struct.pack(">i", 1000) + bytes(16),
    "password of a negative length": connect_frame()[4:28] + struct.pack(">i", -7),
    "password of two gigabytes": connect_frame()[4:28] + struct.pack(">i", 2**31 - 1),
    "a request instead": exists(1)[4:],
}


@pytest.mark.realtime
@pytest.mark.parametrize("name", GARBAGE)
async def test_garbage_handshake_closes_connection(name: str) -> None:
    async with running() as server:
        client = await server.stranger()
        await client.send(GARBAGE[name])
        assert await client.rest() == b""
        await (await server.client()).assert_alive()
        assert await server.figure("num_alive_connections") == 2  # the healthy client, and who asks


@pytest.mark.realtime
@pytest.mark.parametrize("name", BAD_CONNECTS)
async def test_invalid_connect_request_closes_connection(name: str) -> None:
    async with running() as server:
        client = await server.stranger()
        await client.send(frame(BAD_CONNECTS[name]))
        assert await client.rest() == b""
        assert await server.figure("global_sessions") == 0
        assert server.reasons() != []


@pytest.mark.realtime
async def test_read_only_flag_is_omitted_for_legacy_clients() -> None:
    """The flag is omitted both when a session is granted and when it is refused (ZOOKEEPER-4814)."""
    async with running() as server:
        client = await server.stranger()
        await client.send(frame(ConnectRequest(0, 0, 5000, 0, bytes(16)).encode()))
        answer = await client.frame()
        assert answer is not None
        assert len(answer) == 36
        await client.assert_alive()
        client = await server.stranger()
        await client.send(frame(ConnectRequest(0, 0, 5000, 7, bytes(16)).encode()))
        assert await client.frame() == bytes(16) + (16).to_bytes(4, "big") + bytes(16)
        assert await client.rest() == b""


@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize("asked", [True, False])
async def test_tcp_keepalive_follows_setting(asked: bool) -> None:
    async with running_as(standalone(client_keep_alive=asked, client_listen_backlog=5)) as server:
        client = await server.client()
        [connection] = await server.connections()
        assert isinstance(connection, SocketClient)
        assert connection.sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == asked
        await client.assert_alive()


@pytest.mark.realtime
async def test_timeouts_are_clamped_and_unknown_sessions_rejected() -> None:
    async with running() as server:
        for asked in (-(2**31), 0, 2**31 - 1):
            client = await server.stranger()
            await client.send(connect_frame(asked))
            answer = await client.frame()
            assert answer is not None
            assert struct.unpack_from(">i", answer, 4)[0] == (4000 if asked <= 0 else 40_000)
        for session in (1, -1, 2**63 - 1, -(2**63)):
            client = await server.stranger()
            await client.send(connect_frame(session=session))
            answer = await client.frame()
            assert answer is not None
            assert struct.unpack_from(">iiq", answer) == (0, 0, 0)
            assert await client.rest() == b""


@pytest.mark.realtime
async def test_client_with_newer_zxid_is_rejected() -> None:
    async with running() as server:
        client = await server.stranger()
        await client.send(connect_frame(seen=2**62))
        assert await client.rest() == b""


@pytest.mark.realtime
async def test_stream_truncated_at_every_byte() -> None:
    conversation = connect_frame() + create(1, "/cut", b"x") + exists(2, "/cut") + PING + CLOSE
    async with running(connections_per_ip_max=0) as server:
        for at in range(len(conversation)):
            client = await server.stranger()
            await client.send(conversation[:at])
            await client.stream.aclose()
        healthy = await server.client()
        await healthy.assert_alive()
        assert await server.figure("num_alive_connections") == 2
        assert await server.figure("outstanding_requests") == 0


@pytest.mark.slow
@pytest.mark.realtime
async def test_stream_split_at_every_byte() -> None:
    """However the stream is cut, the replies are the same."""
    conversation = connect_frame() + exists(1) + b"".join((PING, exists(2, "/none"), CLOSE))
    async with running(connections_per_ip_max=0) as server:
        for at in range(1, len(conversation)):
            client = await server.stranger()
            await client.send(conversation[:at])
            await trio.testing.wait_all_tasks_blocked()
            await client.send(conversation[at:])
            assert await client.frame()
            assert await client.replies() == [(1, 0), (-2, 0), (2, -101), (1, 0)]
        assert await server.figure("global_sessions") == 0


@pytest.mark.realtime
async def test_requests_before_invalid_length_are_served() -> None:
    async with running() as server:
        client = await server.client()
        await client.send(exists(1) + exists(2, "/none") + b"\xff\xff\xff\xff" + exists(3))
        assert await client.replies() == [(1, 0), (2, -101)]
        cut = [event for event in server.seen if isinstance(event, ClientFrameRefused)]
        assert [(it.session, it.size_bytes, it.limit_bytes) for it in cut] == [(client.session, -1, 1048575)]
        assert await server.figure("frames_refused") == 1


@pytest.mark.realtime
async def test_writes_before_invalid_length_are_applied() -> None:
    """The writes are applied, but the client that then violates the protocol may not get their replies."""
    async with running() as server:
        client = await server.client()
        await client.send(create(1, "/before") + b"\x7f\xff\xff\xff")
        assert await client.replies() in ([], [(1, 0)])
        other = await server.client()
        await other.send(exists(1, "/before"))
        assert await other.reply() == (1, 0)


@pytest.mark.realtime
async def test_requests_after_close_session_are_not_executed() -> None:
    async with running() as server:
        client = await server.client()
        await client.send(create(1, "/a") + request(2, -11) + exists(3) + create(4, "/b") + PING + request(5, 999))
        assert await client.replies() == [(1, 0), (2, 0), (3, -112), (4, -112), (-2, -112), (5, -112)]
        other = await server.client()
        await other.send(exists(1, "/a") + exists(2, "/b"))
        assert [await other.reply(), await other.reply()] == [(1, 0), (2, -101)]
        assert await server.figure("outstanding_requests") == 0


@pytest.mark.realtime
async def test_unknown_opcode_closes_connection_after_earlier_replies() -> None:
    async with running() as server:
        client = await server.client()
        await client.send(create(1, "/first") + request(2, 77) + create(3, "/last"))
        assert await client.replies() == [(1, 0), (2, -6)]
        assert await server.figure("outstanding_requests") == 0


@pytest.mark.realtime
@pytest.mark.parametrize("op", [3, 4, 6, 8, 12, 22, 101, 103, 104, 105, 106, 17, 18, 1, 2, 5, 7, 14, 15, 19, 21])
async def test_undecodable_body_keeps_connection_open(op: int) -> None:
    async with running() as server:
        client = await server.client()
        await client.send(request(1, op, b"\x00\x00\x00\xff/cut"))
        assert await client.reply() == (1, -5)
        await client.assert_alive()


async def test_connection_without_session_times_out(mock_clock: MockClock) -> None:
    """Sending an occasional byte does not extend the timeout; a client with a session stays connected."""
    mock_clock.rate = 40
    async with running() as server:
        silent, dripping, client = await server.stranger(), await server.stranger(), await server.stranger()
        await client.handshake(connect_frame(40_000))
        began = trio.current_time()
        for byte in connect_frame()[:12]:
            await dripping.send(bytes((byte,)))
            await trio.sleep(1)
        assert await silent.rest() == await dripping.rest() == b""
        assert 10 <= trio.current_time() - began < 30
        await client.assert_alive()


async def test_stale_connection_of_moved_session_times_out(
    mock_clock: MockClock,
) -> None:
    """The connection may stay half-open forever, because its session has moved to another peer (client-protocol §1)."""
    mock_clock.rate = 1
    async with quorum(client_sessionless_ms=1000) as ensemble:
        mock_clock.rate = 0
        first, second = (ensemble.peers[sid] for sid in ensemble.followers)
        left = await first.stranger()
        await left.handshake(connect_frame(4000))
        staying = await first.client()
        taking = await second.stranger()
        await taking.handshake(connect_frame(4000, left.session, left.password))
        assert taking.session == left.session
        waited_s = 0
        while waited_s < 12:
            waited_s += 1
            mock_clock.jump(1.0)
            await trio.testing.wait_all_tasks_blocked(0.01)
            await taking.assert_alive()
            await staying.assert_alive()
            if "sent nothing within its session timeout" in first.reasons():
                break
        assert 4 <= waited_s <= 6
        assert await left.rest() == b""


async def test_server_stall_does_not_disconnect_clients(mock_clock: MockClock) -> None:
    """A stalled server has read no heartbeats, but they may be waiting in its sockets."""
    async with running() as server:
        client = await server.client()
        for _ in range(3):
            mock_clock.jump(60)
            await trio.testing.wait_all_tasks_blocked(0.01)
            await client.assert_alive()
        assert server.reasons() == []


@pytest.mark.realtime
async def test_per_ip_connection_limit() -> None:
    async with running(connections_per_ip_max=4) as server:
        clients = [await server.client() for _ in range(4)]
        late = await server.stranger()
        await late.send(connect_frame())
        assert await late.rest() == b""
        assert [reason[:20] for reason in server.reasons()] == ["too many connections"]
        await clients[0].stream.aclose()
        await trio.testing.wait_all_tasks_blocked(0.01)
        await (await server.client()).assert_alive()
        for client in clients[1:]:
            await client.assert_alive()


@pytest.mark.realtime
async def test_total_connection_limit() -> None:
    async with running(connections_max=3, connections_per_ip_max=0) as server:
        clients = [await server.client() for _ in range(3)]
        late = await server.stranger()
        assert await late.rest() == b""
        for client in clients:
            await client.assert_alive()


@pytest.mark.realtime
@pytest.mark.parametrize("limit", ["connections_per_ip_max", "connections_max"])
async def test_connection_limits_span_all_ports(limit: str) -> None:
    addresses = [Address("tcp", "127.0.0.1", port) for port in free_ports(2)]
    async with running(None, *addresses, **{limit: 3}) as server:
        first, second = server.ports
        clients = [await server.client(port) for port in (first, second, second)]
        for port in (first, second):
            late = await server.stranger(port)
            assert await late.rest() == b""
        assert [reason[:20] for reason in server.reasons()] == ["too many connections"] * 2
        await clients[1].stream.aclose()
        await trio.testing.wait_all_tasks_blocked(0.01)
        await (await server.client(first)).assert_alive()


@pytest.mark.realtime
async def test_connection_resets_leak_nothing() -> None:
    rng = random.Random(5)
    conversation = connect_frame() + b"".join(create(i, f"/r{i}") for i in range(20)) + exists(30) * 10
    async with running(connections_per_ip_max=0) as server:
        for _ in range(100):
            client = await server.stranger()
            await client.send(conversation[: rng.randrange(len(conversation))])
            if rng.random() < 0.5:
                await trio.testing.wait_all_tasks_blocked()
            client.stream.setsockopt(1, 13, struct.pack("ii", 1, 0))  # SO_LINGER 0: RST
            await client.stream.aclose()
        await (await server.client()).assert_alive()
        assert await server.figure("num_alive_connections") <= 2
        assert await server.figure("outstanding_requests") == 0


async def megabyte(server: Server) -> AsyncRaw:
    client = await server.client()
    await client.send(create(1, "/big") + set_data(2, "/big", bytes(1_000_000)))
    assert [await client.reply(), await client.reply()] == [(1, 0), (2, 0)]
    return client


@pytest.mark.slow
@pytest.mark.realtime
async def test_slow_reader_gets_backpressure() -> None:
    """Buffered replies exceed the limit by at most one; none is lost, and other clients are still served."""
    limit = 4 << 20
    async with running(client_outbox_bytes_max=limit) as server:
        client = await megabyte(server)
        slow = await server.stranger(receive_buffer=1 << 16)
        await slow.handshake()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(slow.send, b"".join(get_data(xid, "/big") for xid in range(100)))
            await trio.testing.wait_all_tasks_blocked(0.05)
            sent = await server.figure("packets_sent")
            assert sent < 40, "requests are answered only while there is room"
            for _ in range(5):
                await client.assert_alive()
            assert [await slow.reply() for _ in range(100)] == [(xid, 0) for xid in range(100)]
        await slow.assert_alive()


@pytest.mark.slow
@pytest.mark.realtime
async def test_client_not_reading_watch_events_is_disconnected() -> None:
    async with running(client_outbox_bytes_max=1 << 16, client_outbox_bytes_cut=1 << 20) as server:
        client = await server.client()
        await client.send(create(1, "/noisy"))
        assert await client.reply() == (1, 0)
        deaf = await server.stranger(receive_buffer=4096)
        await deaf.handshake(connect_frame(40_000))
        # A persistent recursive watch: every change below is an event, without asking again.
        path = "/noisy/" + "x" * 4000
        await deaf.send(request(1, 106, struct.pack(">i", 6) + b"/noisy" + struct.pack(">i", 1)))
        assert await deaf.reply() == (1, 0)
        for number in range(2000):
            await client.send(
                create(2 * number, path)
                + request(2 * number + 1, 2, struct.pack(">i", len(path)) + path.encode() + struct.pack(">i", -1))
            )
            assert [await client.reply(), await client.reply()] == [(2 * number, 0), (2 * number + 1, 0)]
            if server.reasons():
                break
        assert server.reasons() == ["does not read its replies"]
        await client.assert_alive()
        assert await server.figure("watch_count") == 0


@pytest.mark.slow
@pytest.mark.realtime
async def test_deeply_pipelined_reads_are_all_answered() -> None:
    async with running(client_outbox_bytes_max=1 << 16) as server:
        eager = await server.client()
        other = await server.client()
        count = 10_000
        async with trio.open_nursery() as nursery:
            nursery.start_soon(eager.send, b"".join(exists(xid) for xid in range(count)))
            await other.assert_alive()
            assert [await eager.reply() for _ in range(count)] == [(xid, 0) for xid in range(count)]
        assert [event for event in server.seen if isinstance(event, ClientRefused)] == []


@pytest.mark.slow
@pytest.mark.realtime
async def test_deeply_pipelined_writes_are_answered_in_order() -> None:
    """Requests above the in-flight limit wait in the socket."""
    async with running() as server:
        eager = await server.client()
        other = await server.client()
        await eager.send(create(0, "/n"))
        assert await eager.reply() == (0, 0)
        count = 10_000
        async with trio.open_nursery() as nursery:
            nursery.start_soon(eager.send, b"".join(set_data(xid, "/n", b"v") for xid in range(1, count + 1)))
            await other.assert_alive()
            assert [await eager.reply() for _ in range(count)] == [(xid, 0) for xid in range(1, count + 1)]
        assert await server.figure("outstanding_requests") == 0


# ----------------------------------------------------------------------------------------------------------------------
# What a hostile client makes the server do is in proportion to what it sends. Bounds are ten times what is needed.


@pytest.mark.slow
@pytest.mark.realtime
async def test_fragmented_connect_request_has_bounded_cpu_cost(is_timed: bool) -> None:
    """A connect request of the largest size, eight bytes at a time."""
    async with running() as server:
        client = await server.stranger()
        [connection] = [each for each in await server.connections() if not each.session]
        with bounded_cost(is_timed, allocated_bytes=500 << 20, cpu_s=4) as end_step:
            connection.feed(struct.pack(">i", 0xFFFFF))
            for _ in range(0x1FFFF):
                connection.feed(bytes(8))
                end_step()
        assert not connection.closing
        await client.stream.aclose()


@pytest.mark.realtime
@pytest.mark.slow
async def test_events_after_long_backlog_have_bounded_cpu_cost(is_timed: bool) -> None:
    """Each event is appended to the backlog without copying the backlog."""
    async with running(client_outbox_bytes_max=40 << 20) as server:
        writer = await server.client()
        await writer.send(create(1, "/big") + create(2, "/noisy") + set_data(3, "/big", bytes(1_000_000)))
        assert [await writer.reply() for _ in range(3)] == [(1, 0), (2, 0), (3, 0)]
        deaf = await server.stranger(receive_buffer=4096)
        await deaf.handshake()
        await deaf.send(request(1, 106, text("/noisy") + struct.pack(">i", 1)))
        assert await deaf.reply() == (1, 0)
        part = struct.pack(">i?i", 4, False, -1) + text("/big") + b"\0"
        seven = part * 7 + struct.pack(">i?i", -1, True, -1)
        await deaf.send(b"".join(request(xid, 22, seven) for xid in range(5)))
        await trio.testing.wait_all_tasks_blocked(0.05)
        with bounded_cost(is_timed, allocated_bytes=1 << 30, cpu_s=2) as end_step:
            for number in range(500):
                await writer.send(create(number, f"/noisy/{number}"))
                assert await writer.reply() == (number, 0)
                end_step()
        # And then it reads after all: everything is there, in order.
        await deaf.send(get_data(9, "/noisy"))
        assert [await deaf.reply() for _ in range(506)] == [*((xid, 0) for xid in range(5)), *[(-1, 0)] * 500, (9, 0)]


@pytest.mark.realtime
async def test_oversized_multi_read_reply_is_rejected() -> None:
    """A multiRead of a megabyte znode, thousands of times in one frame."""
    async with running() as server:
        client = await server.client()
        await client.send(create(1, "/big") + set_data(2, "/big", bytes(1_000_000)))
        assert [await client.reply(), await client.reply()] == [(1, 0), (2, 0)]
        part = struct.pack(">i?i", 4, False, -1) + text("/big") + b"\0"
        await client.send(request(3, 22, part * 5 + struct.pack(">i?i", -1, True, -1)))
        assert await client.reply() == (3, 0)
        tracemalloc.start()
        try:
            await client.send(request(4, 22, part * 100 + struct.pack(">i?i", -1, True, -1)))
            assert await client.reply() == (4, -5)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak < 40 << 20
        await client.assert_alive()


@pytest.mark.realtime
async def test_identities_per_connection_are_limited() -> None:
    """Every write carries the client's identities to the leader, so their number must be bounded."""
    async with running() as server:
        client = await server.client()
        rng = random.Random(2)
        await client.send(
            b"".join(request(-4, 100, bytes(4) + text("digest") + text(f"u{rng.random()}:p")) for _ in range(5000))
        )
        replies = await client.replies()
        assert replies[:99] == [(-4, 0)] * 99
        assert replies[-1] == (-4, -115)
        assert len(replies) < 1000


@pytest.mark.realtime
async def test_abandoned_handshakes_leak_no_requests() -> None:
    """Abandoned sessions expire like any other, whatever timeout was requested."""
    async with running(connections_per_ip_max=0) as server:
        for _ in range(100):
            client = await server.stranger()
            await client.send(connect_frame(2**31 - 1))
            await client.stream.aclose()
        assert await server.figure("global_sessions") <= 200
        assert await server.figure("outstanding_requests") == 0


@pytest.mark.realtime
@pytest.mark.slow
async def test_expensive_reads_do_not_starve_other_clients() -> None:
    """A thousand expensive reads arrive at once, and other clients are served in between."""
    async with running() as server:
        hostile, other = await server.client(), await server.client()
        await hostile.send(create(0, "/t") + b"".join(create(xid, f"/t/{xid}") for xid in range(1, 1000)))
        assert [await hostile.reply() for _ in range(1000)] == [(xid, 0) for xid in range(1000)]
        [connection] = [each for each in await server.connections() if each.session == hostile.session]
        count = 1000
        connection.feed(b"".join(request(xid, 104, text("/t")) for xid in range(count)))
        assert connection.stalled
        assert 0 < len(connection.outbox) < count / 2
        await other.assert_alive()
        assert [await hostile.reply() for _ in range(count)] == [(xid, 0) for xid in range(count)]


@pytest.mark.realtime
@pytest.mark.slow
async def test_flood_of_large_writes_keeps_ensemble_stable() -> None:
    """A client sends 50 MB without waiting for replies; no peer loses its role or its link."""
    async with quorum() as ensemble:
        before = {sid: ensemble.times(sid, StateChanged) for sid in ensemble.peers}
        hostile, other = [await ensemble.peers[sid].client() for sid in (ensemble.leader, ensemble.followers[0])]
        await hostile.send(create(0, "/big"))
        assert await hostile.reply() == (0, 0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hostile.send, b"".join(set_data(xid, "/big", bytes(500_000)) for xid in range(100)))
            for _ in range(5):
                await other.assert_alive()
            assert [await hostile.reply() for _ in range(100)] == [(xid, 0) for xid in range(100)]
        assert {sid: ensemble.times(sid, StateChanged) for sid in ensemble.peers} == before
        assert [event for sid in ensemble.peers for event in ensemble.events(sid, LearnerLeft)] == []
