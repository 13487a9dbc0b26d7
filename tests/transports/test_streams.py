"""The rules of ``StreamLink`` and ``StreamListener`` that the conformance tests do not cover."""

from contextlib import aclosing

import pytest
import trio
from trio.testing import memory_stream_pair

from tests.transports.plug_ins import QueueListener, SocketTransport, socket_streams, tls_contexts
from trioquorum.errors import LinkClosed
from trioquorum.transport import Address
from trioquorum_transports.streams import CLOSE_TIMEOUT_S, StreamLink, StreamListener
from trioquorum_transports.tcp import TcpTransport

ADDRESS = Address("stream", "127.0.0.1", 7)


@pytest.mark.realtime
async def test_framing_is_that_of_tcp():
    async with (
        aclosing(await SocketTransport().listen(Address("stream", "127.0.0.1"), frame_bytes_max=9)) as listener,
        aclosing(await TcpTransport().connect(listener.address, frame_bytes_max=9)) as dialled,
        aclosing(await listener.accept()) as accepted,
    ):
        await dialled.send(b"there")
        await accepted.send(b"back")
        assert (await accepted.receive(), await dialled.receive()) == (b"there", b"back")
        assert accepted.remote == f"stream://{dialled.source}"


@pytest.mark.realtime
async def test_link_over_tls_stream():
    (near, far), (server_tls, client_tls) = socket_streams(), tls_contexts()
    dialled = StreamLink(trio.SSLStream(near, client_tls, server_hostname="127.0.0.1"), ADDRESS, frame_bytes_max=9)
    accepted = StreamLink(trio.SSLStream(far, server_tls, server_side=True), ADDRESS, frame_bytes_max=9)
    async with aclosing(dialled), aclosing(accepted), trio.open_nursery() as nursery:
        nursery.start_soon(dialled.send, b"secret")
        assert await accepted.receive() == b"secret"
        nursery.start_soon(dialled.aclose)
        with pytest.raises(LinkClosed):
            await accepted.receive()


async def test_stream_without_an_ip_address_is_not_taken_for_a_local_one():
    queue = QueueListener(lambda: None)
    queue.offer(memory_stream_pair()[0])
    link = await StreamListener(queue, ADDRESS, frame_bytes_max=9).accept()
    assert link.remote == "stream://unknown:7"


async def test_close_is_bounded_if_the_stream_hangs(autojump_clock):
    stream, _ = memory_stream_pair()
    stream.send_stream.aclose = trio.sleep_forever
    await StreamLink(stream, ADDRESS, frame_bytes_max=9).aclose()
    assert trio.current_time() == CLOSE_TIMEOUT_S
