"""Frame delivery to callbacks: by the poller if the link supports it, and otherwise by a task."""

import contextlib
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.kit.launcher import WITHIN_S
from tests.kit.tls_sessions import sessions
from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.server.peer.links.tls_link import TlsLink
from trioquorum.system.net.tls_handshake import tls_handshake
from trioquorum.transport import Address, Link, PolledLink, Transport, deliver
from trioquorum_transports.framed_socket import FRAMES_PER_ROUND
from trioquorum_transports.memory import MemoryTransport
from trioquorum_transports.tcp import TcpLink, TcpTransport
from trioquorum_transports.websocket import WebSocketTransport

pytestmark = pytest.mark.realtime

ADDRESSES = {
    "tcp": Address("tcp", "127.0.0.1"),
    "memory": Address("memory", "here"),
    "ws": Address("ws", "127.0.0.1"),
    "tcp+tls": Address("tcp", "127.0.0.1"),
}
FRAME_BYTES_MAX = 1 << 20


@asynccontextmanager
async def linked(scheme: str) -> AsyncIterator[tuple[Link, Link]]:
    makes: dict[str, Callable[[], Transport]]
    makes = {"tcp": TcpTransport, "memory": MemoryTransport, "ws": WebSocketTransport}
    transport = makes[scheme.removesuffix("+tls")]()
    listener = await transport.listen(ADDRESSES[scheme], frame_bytes_max=FRAME_BYTES_MAX)
    link = await transport.connect(listener.address, frame_bytes_max=FRAME_BYTES_MAX)
    other = await listener.accept()
    try:
        yield await encrypted(link, other) if scheme.endswith("+tls") else (link, other)
    finally:
        with trio.CancelScope(shield=True):
            await link.aclose()
            await other.aclose()
            await listener.aclose()


async def encrypted(link, other):
    """Run a TLS handshake over both ends of a link, and return the encrypted ends."""
    dialling, accepting = sessions()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(tls_handshake, other, accepting)
        await tls_handshake(link, dialling, initiates=True)
    return (
        TlsLink(link, dialling, FRAME_BYTES_MAX, dialled=True),
        TlsLink(other, accepting, FRAME_BYTES_MAX, dialled=False),
    )


class Taker:
    """A receiver that accepts frames until it gets a stop frame."""

    def __init__(self) -> None:
        self.said: list[bytes] = []

    def take(self, frame: bytes) -> bool:
        if frame == b"bad":
            raise PeerProtocolError("a bad frame")
        self.said.append(frame)
        return frame != b"stop"

    def flush(self) -> None:
        if self.said and self.said[-1] != b"--":
            self.said.append(b"--")

    @property
    def frames(self) -> list[bytes]:
        return [frame for frame in self.said if frame != b"--"]


def test_only_tcp_is_polled() -> None:
    left, right = socket.socketpair()
    with left, right:
        assert isinstance(TcpLink(left, "tcp://there", 100), PolledLink)
    assert not hasattr(MemoryTransport, "deliver")


@pytest.mark.parametrize("scheme", ADDRESSES)
async def test_frames_are_delivered_in_order_until_callback_stops(scheme: str) -> None:
    async with linked(scheme) as (link, other):
        taker = Taker()
        sent = [b"one", b"", bytes(300_000), b"stop", b"two", b"stop", b"three"]
        with trio.fail_after(WITHIN_S):
            async with trio.open_nursery() as nursery:

                async def send() -> None:
                    for frame in sent:
                        await other.send(frame)

                nursery.start_soon(send)
                await deliver(link, taker.take, taker.flush)
                assert taker.frames == sent[:4]
                assert taker.said[-1] == b"--"
                await deliver(link, taker.take, taker.flush)
                assert taker.frames == sent[:6]
                assert await link.receive() == b"three"


@pytest.mark.parametrize("scheme", ADDRESSES)
async def test_callback_exception_ends_delivery_after_flush(scheme: str) -> None:
    async with linked(scheme) as (link, other):
        taker = Taker()
        for frame in (b"one", b"bad", b"two"):
            await other.send(frame)
        with trio.fail_after(WITHIN_S):
            with pytest.raises(PeerProtocolError, match="a bad frame"):
                await deliver(link, taker.take, taker.flush)
            assert taker.frames == [b"one"]
            assert taker.said[-1] == b"--"
            assert await link.receive() == b"two"


@pytest.mark.parametrize("scheme", ADDRESSES)
async def test_flush_exception_ends_delivery(scheme: str) -> None:
    def flush() -> None:
        raise ValueError("flush")

    async with linked(scheme) as (link, other):
        taker = Taker()
        await other.send(b"one")
        with trio.fail_after(WITHIN_S), pytest.raises(ValueError, match="flush"):
            await deliver(link, taker.take, flush)
        assert taker.frames == [b"one"]


@pytest.mark.parametrize("scheme", ADDRESSES)
async def test_cancelled_delivery_loses_no_frame(scheme: str) -> None:
    async with linked(scheme) as (link, other):
        taker = Taker()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(deliver, link, taker.take, taker.flush)
            await wait_all_tasks_blocked()
            await other.send(b"one")
            while not taker.said:
                await trio.sleep(0.001)
            nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await other.send(b"two")
                await trio.sleep(0.01)
        assert taker.frames == [b"one"]
        with trio.fail_after(WITHIN_S):
            assert await link.receive() == b"two"


@pytest.mark.parametrize("scheme", ADDRESSES)
async def test_link_closed_is_raised_after_last_frame(scheme: str) -> None:
    async with linked(scheme) as (link, other):
        taker = Taker()
        for number in range(3):
            await other.send(b"%d" % number)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(other.aclose)
            with trio.fail_after(WITHIN_S), pytest.raises(LinkClosed):
                await deliver(link, taker.take, taker.flush)
        assert taker.frames == [b"0", b"1", b"2"]


@pytest.mark.parametrize("scheme", ADDRESSES)
async def test_local_close_ends_delivery(scheme: str) -> None:
    async with linked(scheme) as (link, _):
        taker = Taker()
        ended: list[str] = []

        async def run() -> None:
            with pytest.raises(LinkClosed):
                await deliver(link, taker.take, taker.flush)
            ended.append("closed")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            await wait_all_tasks_blocked()
            with trio.fail_after(WITHIN_S):
                await link.aclose()
        assert ended == ["closed"]
        with pytest.raises(LinkClosed):
            await deliver(link, taker.take, taker.flush)


async def test_oversized_frame_is_rejected_after_earlier_frames() -> None:
    left, right = socket.socketpair()
    link, taker = TcpLink(left, "tcp://there", 100), Taker()
    right.sendall(b"\0\0\0\1a\0\1\0\0")
    with trio.fail_after(WITHIN_S), pytest.raises(PeerProtocolError, match="65536 bytes was announced"):
        await link.deliver(taker.take, taker.flush)
    assert taker.frames == [b"a"]
    assert left.fileno() < 0
    right.close()


async def test_stopped_delivery_applies_backpressure() -> None:
    """While no frames are consumed, the kernel's buffers fill up and the sender has to wait."""
    async with linked("tcp") as (link, other):
        taker = Taker()
        await other.send(b"stop")
        await deliver(link, taker.take, taker.flush)
        with trio.move_on_after(0.2) as patience:
            for _ in range(100):
                await other.send(bytes(FRAME_BYTES_MAX))
        assert patience.cancelled_caught
        assert taker.frames == [b"stop"]


async def test_flooding_link_does_not_starve_others() -> None:
    async with linked("tcp") as (flood, flooding), linked("tcp") as (calm, calling):
        seen: list[str] = []
        at = -1

        def take_flood(_: bytes) -> bool:
            nonlocal at
            seen.append("flood")
            if len(seen) == 500:
                at = len(seen)
                assert isinstance(calling, TcpLink)
                assert calling.send_nowait(b"call") == 0
            return True

        def take_call(_: bytes) -> bool:
            seen.append("call")
            return False

        async def send() -> None:
            with contextlib.suppress(LinkClosed):
                while True:
                    await flooding.send(b"x")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            nursery.start_soon(deliver, flood, take_flood, lambda: None)
            with trio.fail_after(WITHIN_S):
                await deliver(calm, take_call, lambda: None)
            nursery.cancel_scope.cancel()
    assert at > 0
    assert seen.index("call") - at <= 2 * FRAMES_PER_ROUND


async def test_cancellation_stops_delivery_mid_burst() -> None:
    async with linked("tcp") as (link, other), linked("tcp") as (driver, _):
        scope = trio.CancelScope()
        taken: list[Any] = []

        def take(frame: bytes) -> bool:
            taken.append(frame)
            scope.cancel()
            return True

        async def run() -> None:
            with scope:
                await deliver(link, take, lambda: None)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(deliver, driver, Taker().take, lambda: None)
            await wait_all_tasks_blocked()
            nursery.start_soon(run)
            await wait_all_tasks_blocked()
            assert isinstance(other, TcpLink)
            for frame in (b"one", b"two", b"three"):
                assert other.send_nowait(frame) == 0
            await wait_all_tasks_blocked(0.01)
            nursery.cancel_scope.cancel()
        assert taken == [b"one"]
        assert await link.receive() == b"two"


async def test_tls_frames_survive_full_send_buffer() -> None:
    async with linked("tcp+tls") as (link, other):
        sent, left = [], 0
        while not left:
            sent.append(b"%08d" % len(sent) * 10_000)
            left = link.send_nowait(sent[-1])
            assert left is not None
        assert link.send_nowait(b"refused while a remainder is unsent") is None
        taker = Taker()
        with trio.fail_after(WITHIN_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(deliver, other, taker.take, taker.flush)
                await link.send(b"after the remainder")
                await link.send(b"stop")
        assert taker.frames == [*sent, b"after the remainder", b"stop"]


async def test_oversized_tls_frame_is_rejected_after_earlier_frames() -> None:
    async with linked("tcp+tls") as (link, other):
        taker = Taker()
        await other.write(b"\0\0\0\1a" + (FRAME_BYTES_MAX + 1).to_bytes(4))
        with trio.fail_after(WITHIN_S), pytest.raises(PeerProtocolError):
            await deliver(link, taker.take, taker.flush)
        assert taker.frames == [b"a"]


@pytest.mark.parametrize("dialled_sends", [False, True])
async def test_websocket_frames_are_sent_without_a_turn_and_delivered_in_one_task_step(dialled_sends: bool) -> None:
    received, steps = [], []

    class StepCounter(trio.abc.Instrument):
        def before_task_step(self, task):
            steps.append(task.name)

    async with linked("ws") as ends, trio.open_nursery() as nursery:
        sender, receiver = ends if dialled_sends else reversed(ends)
        nursery.start_soon(deliver, receiver, lambda frame: not received.append(frame), list, name="receiver")
        await wait_all_tasks_blocked()
        trio.lowlevel.add_instrument(StepCounter())
        for count in range(1, 21):
            assert sender.send_nowait(b"frame") == 0
            while len(received) < count:
                await trio.sleep(0.001)
        assert steps.count("receiver") <= len(received)
        nursery.cancel_scope.cancel()
