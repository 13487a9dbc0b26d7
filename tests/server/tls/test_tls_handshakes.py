"""Client handshakes get a bounded share of the event loop, and unmodified kazoo works over TLS."""

import socket
import ssl
from collections import Counter

import pytest
import trio
from kazoo.client import KazooClient

from tests.kit.certificates import Authority
from tests.kit.raw_clients import PING, AsyncRaw, connect_frame
from tests.server.tls.tls_server import serving, settings
from trioquorum.server.client_port import tls_clients as tls_clients
from trioquorum.server.client_port.tls_clients import STEPS_PER_TURN, TlsAcceptor
from trioquorum.system.net.tls_session import TlsSession

pytestmark = pytest.mark.realtime


@pytest.fixture
def ca(tmp_path):
    return Authority(tmp_path)


class TurnCounter(trio.abc.Instrument):
    turns = 0

    def before_io_wait(self, timeout):
        self.turns += 1


async def test_handshake_burst_is_spread_over_loop_iterations(ca):
    hello = TlsSession(permissive(), server_side=False)
    hello.continue_handshake(b"")
    data, counter, answered = hello.take_output(), TurnCounter(), Counter()
    trio.lowlevel.add_instrument(counter)
    async with serving(settings(ca, client_auth="none")) as server:
        waiting = [socket.create_connection(("127.0.0.1", server.ports["tls"])) for _ in range(40)]
        for sock in waiting:
            sock.sendall(data)

        async def await_server_hello(sock):
            with sock:
                await trio.lowlevel.wait_readable(sock)
                answered[counter.turns] += 1
                assert sock.recv(1) == b"\x16"

        async with trio.open_nursery() as nursery:
            for sock in waiting:
                nursery.start_soon(await_server_hello, sock)
    assert answered.total() == 40
    assert max(answered.values()) <= STEPS_PER_TURN


def permissive():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


async def test_time_in_the_handshake_queue_does_not_count_against_the_timeout(autojump_clock):
    acceptor = TlsAcceptor(None, None, serving=True, plain_too=False)
    finished = []

    async def handshake():
        with trio.move_on_after(5) as timeout:
            async with acceptor._step(timeout):
                await trio.sleep(10)
            await trio.sleep(4)
            finished.append(trio.current_time())
            await trio.sleep(2)
        assert timeout.cancelled_caught

    async with trio.open_nursery() as nursery:
        for _ in range(3 * STEPS_PER_TURN):
            nursery.start_soon(handshake)
    assert len(finished) == 3 * STEPS_PER_TURN
    assert max(finished) - min(finished) == 20


async def test_requests_sent_with_the_end_of_the_handshake_are_answered(ca):
    async with serving(settings(ca, client_auth="none")) as server:
        stream, session = await server.silent(), TlsSession(permissive(), server_side=False)
        data = b""
        while not session.continue_handshake(data):
            await stream.send_all(session.take_output())
            data = await stream.receive_some()
        await stream.send_all(session.take_output() + session.encrypt(connect_frame() + PING))
        replies = b""
        with trio.fail_after(10):
            while (-2).to_bytes(4, signed=True) not in replies[40:]:
                replies += session.decrypt(await stream.receive_some())


async def test_kazoo_does_not_stall_on_pipelined_replies(ca):
    """With two frames in one record, kazoo would get the second one only with its next ping, after 13 s."""

    def use(port):
        client = KazooClient(f"127.0.0.1:{port}", timeout=40, use_ssl=True, ca=str(ca.file), verify_certs=False)
        client.start(30)
        try:
            client.create("/a", bytes(200_000))
            client.get("/a", watch=lambda event: None)
            client.set_async("/a", b"1").get(timeout=10)
            for reply in [client.get_async("/a") for _ in range(20)]:
                assert reply.get(timeout=10)[0] == b"1"
        finally:
            client.stop()
            client.close()

    async with serving(settings(ca, client_auth="none")) as server:
        await trio.to_thread.run_sync(use, server.ports["tls"])


@pytest.mark.parametrize("unified", [False, True])
async def test_non_serving_peer_limits_handshakes_and_answers_words(ca, monkeypatch, unified):
    scheme = "tcp" if unified else "tls"
    monkeypatch.setattr(tls_clients, "NOT_SERVING_PER_S", 0.01)  # One handshake uses up the budget for 100 s.
    monkeypatch.setattr(
        "trioquorum.server.client_port.tls_clients.TlsAcceptor",
        lambda *args, serving, plain_too: TlsAcceptor(*args, serving=False, plain_too=plain_too),
    )
    async with serving(settings(ca, client_auth="none", port_unification=unified), schemes=(scheme,)) as server:
        probe = await server.stranger(ca.client(), scheme)
        await probe.send(b"ruok")
        assert await probe.rest() == b"imok"
        with pytest.raises(trio.BrokenResourceError):
            await server.stranger(ca.client(), scheme)
        assert server.reasons() == ["this peer is not serving"]
        if unified:
            plain = AsyncRaw(await server.silent(scheme))
            await plain.send(b"ruok")
            assert await plain.rest() == b"imok"
