"""I/O worker processes hold the client sockets transparently, and all guarantees still hold."""

import os
import signal
import struct
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path

import pytest
import trio
import trio.testing

from tests.kit.children import child_commands
from tests.kit.launcher import WITHIN_S, four_letter, free_ports, wait_until
from tests.kit.raw_clients import (
    PING,
    AsyncRaw,
    Raw,
    Server,
    connect_frame,
    create,
    exists,
    get_data,
    quorum,
    request,
    running_as,
    set_data,
    standalone,
)
from trioquorum.events import FrontEnded
from trioquorum.limits import Limits
from trioquorum.server.client_port.io_workers.records import DATA, HEADER, LOST, TAKEN, RecordSplitter

pytestmark = pytest.mark.realtime

LARGE = 1_000_000
"""More bytes than may be in flight to an I/O worker at a time."""


def io_workers(peer: int) -> list[int]:
    """Return the pids of a peer's running I/O workers."""
    return [pid for pid, words in child_commands(peer).items() if "io_workers.process" in " ".join(words)]


@asynccontextmanager
async def served_by_workers(count: int, **settings: object) -> AsyncIterator[Server]:
    async with running_as(standalone(client_processes=count, **settings)) as server:
        assert len(io_workers(os.getpid())) == count
        yield server


def test_record_splitter_handles_any_split() -> None:
    records = [(1, DATA, 3, b"abc"), (2**40, TAKEN, 70_000, b""), (1, DATA, 0, b""), (3, LOST, 0, b"")]
    stream = b"".join(HEADER.pack(number, kind, size) + data for number, kind, size, data in records)
    for at in range(len(stream)):
        splitter = RecordSplitter()
        assert splitter.feed(stream[:at]) + splitter.feed(stream[at:]) == records


async def test_requests_are_answered_in_order() -> None:
    async with served_by_workers(2) as server:
        first, second = await server.client(), await server.client()
        await first.send(
            create(1, "/a", b"1") + set_data(2, "/a", b"2") + get_data(3, "/a") + exists(4, "/none") + PING
        )
        assert [await first.reply(), await first.reply()] == [(1, 0), (2, 0)]
        answer = await first.frame()
        assert answer is not None
        assert answer[20:21] == b"2"
        assert [await first.reply(), await first.reply()] == [(4, -101), (-2, 0)]
        await second.send(exists(1, "/a"))
        assert await second.reply() == (1, 0)


async def test_watch_event_precedes_reply_showing_change() -> None:
    async with served_by_workers(2) as server:
        watching, changing = await server.client(), await server.client()
        await changing.send(create(1, "/a", b"1"))
        assert await changing.reply() == (1, 0)
        await watching.send(exists(1, "/a", watch=True))
        assert await watching.reply() == (1, 0)
        await changing.send(set_data(2, "/a", b"2"))
        assert await changing.reply() == (2, 0)
        await watching.send(get_data(2, "/a"))
        assert [await watching.reply(), await watching.reply()] == [(-1, 0), (2, 0)]


async def with_large_node(server: Server) -> AsyncRaw:
    """Return a client with a small receive buffer that has written ``/large``."""
    client = await server.stranger(receive_buffer=1 << 16)
    await client.handshake()
    await client.send(create(1, "/large") + set_data(2, "/large", bytes(LARGE)))
    assert [await client.reply(), await client.reply()] == [(1, 0), (2, 0)]
    return client


@pytest.mark.slow
async def test_slow_reader_does_not_block_other_clients() -> None:
    async with served_by_workers(1, limits=Limits(client_outbox_bytes_max=1 << 20)) as server:
        slow = await with_large_node(server)
        await slow.send(b"".join(get_data(xid, "/large") for xid in range(30)))
        other = await server.client()
        for _ in range(5):
            await other.assert_alive()
        for xid in range(30):
            answer = await slow.frame()
            assert answer is not None
            assert (struct.unpack_from(">i", answer)[0], len(answer) > LARGE) == (xid, True)
        await slow.assert_alive()


async def test_words_and_limits_include_worker_connections() -> None:
    async with served_by_workers(1, limits=Limits(connections_per_ip_max=3)) as server:
        clients = [await server.client(), await server.client()]
        assert await server.word("ruok") == "imok"
        assert await server.figure("num_alive_connections") == 3  # with who asks
        assert (await server.word("cons")).count(f"sid={clients[0].session:#x}") == 1
        clients.append(await server.client())
        late = await server.stranger()
        assert await late.rest() == b""
        assert [reason[:20] for reason in server.reasons()] == ["too many connections"]
        await clients[0].stream.aclose()
        with trio.fail_after(5):
            while (await server.word("ruok")) != "imok":
                await trio.sleep(0.01)


async def test_word_is_answered_after_half_close() -> None:
    async with served_by_workers(1) as server:
        asking = await server.stranger()
        await asking.send(b"ruok")
        await asking.stream.send_eof()
        assert await asking.rest() == b"imok"


@pytest.mark.slow
async def test_stalled_closing_client_is_disconnected_after_timeout() -> None:
    limits = Limits(client_stuck_ms=300, client_outbox_bytes_max=1 << 26, client_outbox_bytes_cut=1 << 27)
    async with served_by_workers(1, limits=limits) as server:
        slow = await with_large_node(server)
        [front] = io_workers(os.getpid())
        files = Path(f"/proc/{front}/fd")
        holds = len(list(files.iterdir()))
        await slow.send(b"".join(get_data(xid, "/large") for xid in range(20)) + request(20, -11))
        with trio.fail_after(14):
            while len(list(files.iterdir())) == holds:
                await trio.sleep(0.05)


@pytest.mark.slow
async def test_killed_worker_drops_connections_but_keeps_sessions() -> None:
    async with served_by_workers(1) as server:
        client = await server.client()
        await client.send(request(1, 1, _ephemeral("/mine")))
        assert await client.reply() == (1, 0)
        [front] = io_workers(os.getpid())
        os.kill(front, signal.SIGKILL)
        assert await client.rest() == b""
        again = await server.stranger()
        await again.handshake(connect_frame(session=client.session, password=client.password))
        assert again.session == client.session
        await again.send(exists(1, "/mine"))
        assert await again.reply() == (1, 0)
        with trio.fail_after(WITHIN_S):
            while io_workers(os.getpid()) in ([], [front]):
                await trio.sleep(0.05)
        assert [event.reason for event in server.seen if isinstance(event, FrontEnded)] == ["exit code -9"]
        await (await server.client()).assert_alive()


@pytest.mark.slow
async def test_killed_worker_closes_backpressured_connection() -> None:
    """Requests that were received but held back are lost with the connection."""
    async with served_by_workers(1, limits=Limits(client_outbox_bytes_max=1 << 16)) as server:
        slow = await with_large_node(server)
        [connection] = await server.connections()
        with trio.fail_after(WITHIN_S):
            while not connection.sock.received:
                await slow.send(get_data(3, "/large"))
                await trio.sleep(0.01)
            [front] = io_workers(os.getpid())
            os.kill(front, signal.SIGKILL)
            while connection.fd >= 0:
                await trio.sleep(0.01)


@pytest.mark.slow
async def test_workers_survive_role_change() -> None:
    async with quorum(client_processes=1, keep_connections=False) as ensemble:
        leader, home = ensemble.leader, ensemble.peers[ensemble.followers[0]]
        client = await home.client()
        await client.send(create(1, "/a"))
        assert await client.reply() == (1, 0)
        before = set(io_workers(os.getpid()))
        await ensemble.end(leader)
        assert await client.rest() == b""
        with trio.fail_after(WITHIN_S):
            while not ensemble.all_serve():
                await trio.sleep(0.01)
        again = await home.stranger()
        await again.handshake(connect_frame(session=client.session, password=client.password))
        await again.send(exists(1, "/a"))
        assert (again.session, await again.reply()) == (client.session, (1, 0))
        assert len(before) == 3
        with trio.fail_after(WITHIN_S):
            while len(before & set(io_workers(os.getpid()))) > 2:  # The one of the leader ends by itself.
                await trio.sleep(0.01)
        assert len(before & set(io_workers(os.getpid()))) == 2


async def test_only_silent_session_expires() -> None:
    async with served_by_workers(1, tick_time_ms=100) as server:
        silent, pinging = await server.stranger(), await server.client()
        await silent.handshake(connect_frame(200))
        await silent.send(request(1, 1, _ephemeral("/silent")))
        assert await silent.reply() == (1, 0)
        answer = (0, 0)
        with trio.fail_after(10):
            while answer[1] == 0:
                await trio.sleep(0.05)
                await pinging.send(exists(1, "/silent"))
                answer = await pinging.reply() or (0, 0)
        assert answer == (1, -101)
        assert await silent.rest() == b""
        await pinging.assert_alive()


def _ephemeral(path: str) -> bytes:
    return create(0, path)[12:-4] + struct.pack(">i", 1)


@contextmanager
def process_with_fronts(folder: Path, count: int, *before: str) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Yield a serving server process with ``count`` I/O workers, and its port. ``before`` is a prefix for its
    command.
    """
    [port] = free_ports(1)
    config = folder / "zoo.cfg"
    config.write_text(
        f"dataDir={folder}/data\nclientPort={port}\nclientPortAddress=127.0.0.1\nmaxClientCnxns=0\n"
        f"trioquorum.client_processes={count}\n"
    )
    with subprocess.Popen([*before, sys.executable, "-m", "trioquorum", "serve", "--config", str(config)]) as peer:
        try:
            wait_until("it serves", lambda: four_letter(port, "ruok") == "imok")
            assert len(io_workers(peer.pid)) == count
            yield peer, port
        finally:
            peer.kill()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.slow
def test_workers_exit_with_peer(tmp_path: Path, number: signal.Signals) -> None:
    with process_with_fronts(tmp_path, 2) as (peer, port):
        beside = io_workers(peer.pid)
        with Raw(port) as client:
            client.handshake()
            peer.send_signal(number)
            assert client.rest() == b""
        wait_until("they are gone", lambda: not any(map(_runs, beside)))


@pytest.mark.slow
def test_peer_serves_clients_when_workers_run_out_of_descriptors(tmp_path: Path) -> None:
    files_max = 128
    with (
        process_with_fronts(tmp_path, 1, "sh", "-c", f'ulimit -n {files_max}; exec "$@"', "sh") as (_, port),
        ExitStack() as stack,
    ):
        for _ in range(files_max + 10):
            stack.enter_context(Raw(port)).handshake()


def _runs(pid: int) -> bool:
    """Return whether a process is running; an orphan that has exited may remain as a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False
