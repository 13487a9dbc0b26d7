"""TCP-specific cases: arbitrary segmentation, inbound connections that send no valid frames, and socket errors."""

import errno
import socket
import struct
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.kit.launcher import WITHIN_S
from trioquorum.errors import ConfigError, ConnectFailed, LinkClosed, PeerProtocolError
from trioquorum.system.net import dialing
from trioquorum.transport import Address
from trioquorum_transports import tcp
from trioquorum_transports.tcp import TcpLink, TcpListener, TcpTransport

pytestmark = pytest.mark.realtime

LOOPBACK = Address("tcp", "127.0.0.1")


def framed(*frames: bytes) -> bytes:
    return b"".join(len(frame).to_bytes(4, "big") + frame for frame in frames)


@pytest.fixture
async def raw() -> AsyncIterator[tuple[trio.SocketStream, TcpLink]]:
    """Yield a raw client socket and the link that was accepted from it."""
    listener = await TcpTransport().listen(LOOPBACK, frame_bytes_max=100)
    caller = await trio.open_tcp_stream("127.0.0.1", listener.address.port)
    link = await listener.accept()
    await listener.aclose()
    yield caller, link
    await caller.aclose()
    await link.aclose()


async def test_frame_sent_byte_by_byte_is_reassembled(raw: tuple[trio.SocketStream, TcpLink]) -> None:
    caller, link = raw
    received: list[bytes] = []

    async def receive_two() -> None:
        received.extend([await link.receive(), await link.receive()])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(receive_two)
        for byte in framed(b"hello", b"world"):
            await wait_all_tasks_blocked()
            await caller.send_all(bytes([byte]))
    assert received == [b"hello", b"world"]


async def test_oversized_length_is_rejected_before_payload(raw: tuple[trio.SocketStream, TcpLink]) -> None:
    caller, link = raw
    await caller.send_all(framed(b"fine") + b"\xff\xff\xff\xff")
    assert await link.receive() == b"fine"
    with pytest.raises(PeerProtocolError, match="4294967295"):
        await link.receive()
    assert await caller.receive_some() == b""


async def test_foreign_protocol_is_rejected(raw: tuple[trio.SocketStream, TcpLink]) -> None:
    caller, link = raw
    await caller.send_all(b"GET / HTTP/1.1\r\n\r\n")
    with pytest.raises(PeerProtocolError):
        await link.receive()


@pytest.mark.parametrize("cut", [1, 4, 5, 103])
async def test_partial_frame_is_never_delivered(raw: tuple[trio.SocketStream, TcpLink], cut: int) -> None:
    caller, link = raw
    await caller.send_all(framed(b"whole") + framed(bytes(100))[:cut])
    await caller.send_eof()
    assert await link.receive() == b"whole"
    with pytest.raises(LinkClosed, match="inside a frame"):
        await link.receive()


async def test_reset_raises_link_closed_with_reason(raw: tuple[trio.SocketStream, TcpLink]) -> None:
    caller, link = raw
    await caller.send_all(framed(b"last words"))
    assert await link.receive() == b"last words"
    caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    await caller.aclose()
    with pytest.raises(LinkClosed, match="reset"):
        await link.receive()
    with pytest.raises(LinkClosed):
        await link.send(b"")


async def test_send_cancelled_mid_frame_closes_link() -> None:
    listener = await TcpTransport().listen(LOOPBACK, frame_bytes_max=64 << 20)
    dialled = await TcpTransport().connect(listener.address, frame_bytes_max=64 << 20)
    accepted = await listener.accept()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(dialled.send, bytes(64 << 20))
        await wait_all_tasks_blocked(0.01)
        nursery.cancel_scope.cancel()
    with pytest.raises(LinkClosed, match="half-way"):
        await dialled.send(b"")
    with pytest.raises(LinkClosed, match="half-way"):
        await dialled.receive()
    with trio.fail_after(WITHIN_S), pytest.raises(LinkClosed):
        await accepted.receive()
    for end in (listener, dialled, accepted):
        await end.aclose()


async def test_send_cancelled_before_first_byte_keeps_link() -> None:
    left, right = socket.socketpair()
    left.setblocking(False)
    sender, receiver = TcpLink(left, "tcp://sender", 1000), TcpLink(right, "tcp://receiver", 1000)
    filler = framed(bytes(96))
    count = 0
    while True:
        try:
            assert left.send(filler) == len(filler)
        except BlockingIOError:
            break
        count += 1
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sender.send, b"never")
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    for _ in range(count):
        assert await receiver.receive() == bytes(96)
    await sender.send(b"again")
    assert await receiver.receive() == b"again"
    await sender.aclose()
    await receiver.aclose()


class DribblingSocket(socket.socket):
    """A socket that sends three bytes at a time, and would block on every other call."""

    full = False

    def sendmsg(self, buffers: Any, *_: Any) -> int:
        self.full = not self.full
        if self.full:
            raise BlockingIOError
        return self.send(b"".join(buffers)[:3])


async def test_short_writes_deliver_complete_frame() -> None:
    left, right = socket.socketpair()
    sender = TcpLink(DribblingSocket(fileno=left.detach()), "tcp://sender", 1000)
    receiver = TcpLink(right, "tcp://receiver", 1000)
    for frame in (b"", b"a", b"ab", bytes(range(100))):
        await sender.send(frame)
        assert await receiver.receive() == frame
    await sender.aclose()
    await receiver.aclose()


async def test_socket_options(monkeypatch: pytest.MonkeyPatch) -> None:
    connected: list[socket.socket] = []
    initialise = TcpLink.__init__

    def remember(self: TcpLink, sock: socket.socket, *rest: Any) -> None:
        connected.append(sock)
        initialise(self, sock, *rest)

    monkeypatch.setattr(TcpLink, "__init__", remember)
    listener = await TcpTransport().listen(LOOPBACK, frame_bytes_max=100)
    dialled = await TcpTransport().connect(listener.address, frame_bytes_max=100)
    accepted = await listener.accept()
    assert len(connected) == 2
    for sock in connected:
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert sock.gettimeout() == 0
    for end in (listener, dialled, accepted):
        await end.aclose()


class FlakySocket(socket.socket):
    """A listening socket whose first accepts fail."""

    def __init__(self, failures: list[int]) -> None:
        super().__init__(socket.AF_INET, socket.SOCK_STREAM)
        self.failures = failures
        self.setblocking(False)
        self.bind(("127.0.0.1", 0))
        self.listen()

    def accept(self) -> tuple[socket.socket, Any]:
        if self.failures:
            raise OSError(self.failures.pop(0), "as the test wants")
        return super().accept()


@pytest.mark.parametrize(
    "failures", [[errno.EMFILE], [errno.ENFILE, errno.ENOBUFS], [errno.ECONNABORTED, errno.EPROTO]]
)
async def test_accept_retries_transient_errors(failures: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "ACCEPT_BACKOFF_S", 0.001)
    listener = TcpListener([FlakySocket(failures)], "127.0.0.1", 100)
    dialled = await TcpTransport().connect(listener.address, frame_bytes_max=100)
    with trio.fail_after(WITHIN_S):
        accepted = await listener.accept()
    assert failures == []
    for end in (listener, dialled, accepted):
        await end.aclose()


async def test_accept_fails_on_permanent_error() -> None:
    listener = TcpListener([FlakySocket([errno.EINVAL])], "127.0.0.1", 100)
    with pytest.raises(LinkClosed, match="as the test wants"):
        await listener.accept()
    await listener.aclose()


@pytest.fixture
def resolves_to(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function that makes every host name resolve to the given addresses."""

    def resolve_to(*hosts: str) -> None:
        async def getaddrinfo(_host: str, port: int, **_hints: Any) -> list[Any]:
            await trio.lowlevel.checkpoint()
            families = [socket.AF_INET6 if ":" in host else socket.AF_INET for host in hosts]
            return [
                (family, socket.SOCK_STREAM, 6, "", (host, port) if family == socket.AF_INET else (host, port, 0, 0))
                for family, host in zip(families, hosts, strict=True)
            ]

        monkeypatch.setattr(trio.socket, "getaddrinfo", getaddrinfo)

    return resolve_to


async def test_listen_binds_every_address_of_hostname(resolves_to: Callable[..., None]) -> None:
    resolves_to("127.0.0.1", "127.0.0.2")
    listener = await TcpTransport().listen(Address("tcp", "both"), frame_bytes_max=100)
    assert listener.address.host == "both"
    for host in ("127.0.0.1", "127.0.0.2"):
        resolves_to(host)
        dialled = await TcpTransport().connect(listener.address, frame_bytes_max=100)
        accepted = await listener.accept()
        await dialled.send(host.encode())
        assert await accepted.receive() == host.encode()
        await dialled.aclose()
        await accepted.aclose()
    await listener.aclose()


async def test_listen_skips_non_local_addresses(resolves_to: Callable[..., None]) -> None:
    resolves_to("203.0.113.1", "127.0.0.1")
    listener = await TcpTransport().listen(LOOPBACK, frame_bytes_max=100)
    await listener.aclose()
    resolves_to("203.0.113.1")
    with pytest.raises(OSError, match="assign"):
        await TcpTransport().listen(LOOPBACK, frame_bytes_max=100)


async def test_connect_tries_every_address_of_hostname(resolves_to: Callable[..., None]) -> None:
    resolves_to("127.0.0.1")
    listener = await TcpTransport().listen(LOOPBACK, frame_bytes_max=100)
    resolves_to("127.0.0.2", "127.0.0.1")
    dialled = await TcpTransport().connect(listener.address, frame_bytes_max=100)
    await dialled.aclose()
    await listener.aclose()
    with pytest.raises(ConnectFailed, match=r"127\.0\.0\.2 .*refused, 127\.0\.0\.1 .*refused"):
        await TcpTransport().connect(listener.address, frame_bytes_max=100)


async def test_connect_falls_back_after_unresponsive_address(
    resolves_to: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialing, "NEXT_ADDRESS_DELAY_S", 0.001)
    resolves_to("127.0.0.1")
    listener = await TcpTransport().listen(LOOPBACK, frame_bytes_max=100)
    connect = dialing._connect

    async def silent_at_first(family: socket.AddressFamily, name: tuple[Any, ...]) -> socket.socket:
        if name[0] == "127.0.0.2":
            await trio.sleep_forever()
        return await connect(family, name)

    monkeypatch.setattr(dialing, "_connect", silent_at_first)
    resolves_to("127.0.0.2", "127.0.0.1")
    dialled = await TcpTransport().connect(listener.address, frame_bytes_max=100)
    await dialled.aclose()
    await listener.aclose()


async def test_ipv6() -> None:
    try:
        listener = await TcpTransport().listen(Address("tcp", "::1"), frame_bytes_max=100)
    except OSError:
        pytest.skip("not applicable: this machine has no IPv6")
    dialled = await TcpTransport().connect(listener.address, frame_bytes_max=100)
    accepted = await listener.accept()
    assert dialled.remote == f"tcp://[::1]:{listener.address.port}"
    assert accepted.remote.startswith("tcp://[::1]:")
    for end in (listener, dialled, accepted):
        await end.aclose()


@pytest.mark.parametrize("failure", [socket.gaierror(socket.EAI_NONAME, "unknown"), UnicodeError("too long")])
async def test_unresolvable_name_fails_connect_and_listen(failure: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    async def getaddrinfo(*_: Any, **_hints: Any) -> None:
        await trio.lowlevel.checkpoint()
        raise failure

    monkeypatch.setattr(trio.socket, "getaddrinfo", getaddrinfo)
    with pytest.raises(ConnectFailed, match=str(failure.args[-1])):
        await TcpTransport().connect(LOOPBACK, frame_bytes_max=100)
    with pytest.raises(OSError, match=str(failure.args[-1])):
        await TcpTransport().listen(LOOPBACK, frame_bytes_max=100)


async def test_self_connect_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    class BoundToTarget(socket.socket):
        """A socket that binds to the port that it dials, as the kernel's choice of an ephemeral port may do."""

        def connect_ex(self, name: Any) -> int:
            self.bind(name)
            return super().connect_ex(name)

    listener = await TcpTransport().listen(LOOPBACK, frame_bytes_max=100)
    await listener.aclose()
    monkeypatch.setattr(socket, "socket", BoundToTarget)
    with pytest.raises(ConnectFailed, match="refused"):
        await TcpTransport().connect(listener.address, frame_bytes_max=100)


async def test_send_nowait_preserves_order_across_partial_writes() -> None:
    listener = await TcpTransport().listen(LOOPBACK, frame_bytes_max=1 << 20)
    link = await TcpTransport().connect(listener.address, frame_bytes_max=1 << 20)
    other = await listener.accept()
    frames = [bytes([number % 256]) * (1 << 16) for number in range(200)]
    taken = 0
    while taken < len(frames):
        taken += 1
        left = link.send_nowait(frames[taken - 1])
        if left != 0:
            break
    assert 0 < taken < len(frames)
    assert left is not None
    assert 0 < left < len(frames[0]) + 4
    assert link.send_nowait(frames[taken]) is None
    received: list[bytes] = []

    async def receive() -> None:
        received.extend([await other.receive() for _ in range(taken + 2)])

    async with trio.open_nursery() as nursery:
        with trio.move_on_after(0.01):
            await link.send_rest()
        nursery.start_soon(receive)
        await link.send(frames[taken])
        assert link.send_nowait(frames[taken + 1]) is not None
        await link.send_rest()
    assert received == frames[: taken + 2]
    await other.aclose()
    with pytest.raises(LinkClosed):
        await link.receive()
    assert link.send_nowait(b"nobody") is None
    await link.aclose()
    await listener.aclose()


async def test_send_nowait_declines_oversized_frame_and_closed_link() -> None:
    listener = await TcpTransport().listen(LOOPBACK, frame_bytes_max=10)
    link = await TcpTransport().connect(listener.address, frame_bytes_max=10)
    assert link.send_nowait(bytes(11)) is None
    assert link.send_nowait(bytes(10)) == 0
    await link.aclose()
    assert link.send_nowait(b"late") is None
    await listener.aclose()


async def test_multi_address_connect_uses_first_reachable() -> None:
    listener = await TcpTransport().listen(
        Address("tcp", "127.0.0.1", 0, others=(("127.0.0.2", 0),)), frame_bytes_max=100
    )
    first, second = listener.places
    with socket.create_server(("127.0.0.3", 0)) as closed:
        nobody = closed.getsockname()[1]
    for text, reached in (
        (f"tcp://127.0.0.1:{first.port}|127.0.0.2:{second.port}", first),
        (f"tcp://127.0.0.3:{nobody}|127.0.0.2:{second.port}", second),
        (f"tcp://no.such.name.invalid:1|127.0.0.2:{second.port}", second),
    ):
        assert str(Address.parse(text)) == text
        link = await TcpTransport().connect(Address.parse(text), frame_bytes_max=100)
        assert link.remote == str(reached)
        accepted = await listener.accept()
        await link.send(b"hello")
        assert await accepted.receive() == b"hello"
        await link.aclose()
        await accepted.aclose()
    with pytest.raises(ConnectFailed, match=r"127\.0\.0\.3"):
        await TcpTransport().connect(Address.parse(f"tcp://127.0.0.3:{nobody}|127.0.0.3:{nobody}"), frame_bytes_max=9)
    await listener.aclose()


@pytest.mark.parametrize("text", ["ws://a:1|b:2", "tcp://a:1|", "tcp://a:1|b", "|tcp://a:1"])
def test_malformed_multi_address_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError):
        Address.parse(text)


@pytest.mark.parametrize("sockets", [1, 2])
@pytest.mark.parametrize("turns", range(5))
async def test_listener_may_close_at_any_step_of_accept(sockets, turns):
    async def accept(listener):
        with pytest.raises(LinkClosed):
            await listener.accept()

    for _ in range(10):  # Trio runs the tasks of one turn in a random order.
        listener = TcpListener([(await tcp.listening_sockets(LOOPBACK))[0] for _ in range(sockets)], LOOPBACK.host, 100)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept, listener)
            for _ in range(turns):
                await trio.lowlevel.checkpoint()
            await listener.aclose()
