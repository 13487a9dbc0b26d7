"""An outbox sends its frames in order, whether directly in ``put`` or from the sender task."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from trioquorum.errors import LinkClosed
from trioquorum.limits import Limits
from trioquorum.server.peer.links.frame_queue import OVERFLOW_REASON
from trioquorum.server.peer.links.java import JavaLink
from trioquorum.server.peer.links.outbox import LinkOutbox
from trioquorum.transport import Address, Link, Transport
from trioquorum.wire.java import FromMaster
from trioquorum.wire.quorum import PacketType, QuorumPacket, encode_jute, encode_packets
from trioquorum_transports.memory import MemoryTransport
from trioquorum_transports.tcp import TcpLink, TcpTransport

pytestmark = pytest.mark.realtime

ADDRESSES = {"tcp": Address("tcp", "127.0.0.1"), "memory": Address("memory", "here")}


@asynccontextmanager
async def linked(scheme: str, limits: Limits) -> AsyncIterator[tuple[LinkOutbox, trio.Nursery, Link, Link]]:
    transport: Transport = TcpTransport() if scheme == "tcp" else MemoryTransport()
    listener = await transport.listen(ADDRESSES[scheme], frame_bytes_max=1 << 20)
    link = await transport.connect(listener.address, frame_bytes_max=1 << 20)
    other = await listener.accept()
    async with trio.open_nursery() as nursery:
        yield LinkOutbox(limits), nursery, link, other
        nursery.cancel_scope.cancel()
    await link.aclose()
    await other.aclose()
    await listener.aclose()


@pytest.mark.parametrize("scheme", ADDRESSES)
async def test_frame_order_is_preserved_on_direct_and_queued_sends(scheme: str) -> None:
    async with linked(scheme, Limits()) as (outbox, nursery, link, other):
        sent: list[bytes] = []

        def put(size: int) -> None:
            frame = len(sent).to_bytes(4) + bytes(size)
            sent.append(frame)
            outbox.put(frame)

        for _ in range(3):
            put(10)
        nursery.start_soon(outbox.send_to, link)
        await wait_all_tasks_blocked()
        assert not len(outbox)
        for size in (10, 300_000, 10, 900_000, 10, 900_000, 900_000, 10, 900_000, 10):
            put(size)
        for number in range(5):
            assert await other.receive() == sent[number]
            put(10)
        for frame in sent[5:]:
            assert await other.receive() == frame
        put(10)
        assert await other.receive() == sent[-1]


async def test_idle_outbox_sends_directly_from_put() -> None:
    async with linked("tcp", Limits()) as (outbox, nursery, link, other):
        assert isinstance(link, TcpLink)
        assert isinstance(other, TcpLink)
        nursery.start_soon(outbox.send_to, link)
        await wait_all_tasks_blocked()
        outbox.put(b"at once")
        # No task had a turn since: the kernel has it.
        assert other._framed.receive_some() > 0
        assert list(other._framed.frames) == [b"at once"]


async def test_frames_to_java_peer_are_coalesced(monkeypatch: pytest.MonkeyPatch) -> None:
    async with linked("tcp", Limits()) as (outbox, nursery, link, _):
        assert isinstance(link, TcpLink)
        written: list[bytes] = []

        async def write(data: bytes) -> None:
            await trio.lowlevel.checkpoint()
            written.append(data)

        monkeypatch.setattr(link, "write", write)
        packets = [QuorumPacket(PacketType.SYNC, zxid) for zxid in range(5)]
        for packet in packets:
            outbox.put(encode_packets([packet]))
        nursery.start_soon(outbox.send_to, JavaLink(link, FromMaster(1 << 20)))
        await wait_all_tasks_blocked()
        assert written == [b"".join(map(encode_jute, packets))]


async def test_outbox_overflow_closes_link() -> None:
    async with linked("tcp", Limits(learner_queue_packets_max=3)) as (outbox, nursery, link, other):
        del other
        failed: list[str] = []

        async def send() -> None:
            try:
                await outbox.send_to(link)
            except LinkClosed as error:
                failed.append(str(error))

        nursery.start_soon(send)
        await wait_all_tasks_blocked()
        for _ in range(40):
            outbox.put(bytes(1 << 20))
        await wait_all_tasks_blocked()
        assert failed == [OVERFLOW_REASON]
