"""Connecting by host name, and the failure that a client reports when no server accepts it."""

import asyncio
import itertools
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

from tests.client.kit import BACKENDS, memory_pair, run
from tests.kit.certificates import Authority
from tests.kit.launcher import WITHIN_S
from tests.server.tls.tls_server import serving as serving_tls, settings
from trioquorum.client import ConnectFailed, connect, connect_tcp
from trioquorum.client.connecting import resolver
from trioquorum.client.connecting.probes import closing
from trioquorum.client.connecting.servers import Server

NAME = "zookeeper.test"


@pytest.fixture
def resolve_with(monkeypatch):
    """Return a function that installs another one as the source of the addresses of ``NAME``."""
    getaddrinfo = socket.getaddrinfo

    def install(addresses):
        def resolve(host, *args, **options):
            hosts = addresses() if host in (NAME, NAME.encode()) else [host]
            return [found for each in hosts for found in getaddrinfo(each, *args, **options)]

        monkeypatch.setattr(socket, "getaddrinfo", resolve)

    return install


@pytest.mark.realtime
@pytest.mark.parametrize("backend", BACKENDS)
def test_connecting_does_not_wait_for_the_programs_thread_pools(server, backend):
    finished = threading.Event()

    async def main():
        if backend == "asyncio":
            asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
            asyncio.get_running_loop().run_in_executor(None, finished.wait)
        limiter = anyio.to_thread.current_default_thread_limiter()
        limiter.total_tokens = 1
        try:
            async with limiter, connect_tcp(f"localhost:{server.port}") as client:
                assert await client.exists("/")
        finally:
            finished.set()

    anyio.run(main, backend=backend)


@pytest.mark.sampled(1)
@pytest.mark.realtime
@pytest.mark.parametrize("backend", BACKENDS)
def test_lookup_may_take_longer_than_an_attempt(server, resolve_with, backend):
    resolve_with(lambda: time.sleep(0.5) or ["127.0.0.1"])

    async def main():
        async with connect_tcp(f"{NAME}:{server.port}", session_timeout_ms=300) as client:
            assert await client.exists("/")

    anyio.run(main, backend=backend)


@pytest.mark.realtime
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("first", ["refuses", "is silent"])
def test_next_address_of_a_host_is_tried(server, resolve_with, monkeypatch, backend, first):
    resolve_with(lambda: ["127.0.0.2", "127.0.0.1"])
    connect_address = anyio.connect_tcp

    async def connect_or_fail(host, port):
        if host == "127.0.0.1":
            return await connect_address(host, port)
        await anyio.sleep(0 if first == "refuses" else 1000)
        raise ConnectionRefusedError

    async def main():
        async with connect_tcp(f"{NAME}:{server.port}") as client:
            assert await client.exists("/")

    monkeypatch.setattr(anyio, "connect_tcp", connect_or_fail)
    anyio.run(main, backend=backend)


@pytest.mark.realtime
async def test_certificate_is_verified_against_the_name(tmp_path, resolve_with):
    resolve_with(lambda: ["127.0.0.1"])
    ca = Authority(tmp_path)
    async with serving_tls(settings(ca, client_auth="none")) as server:
        async with closing(await Server("127.0.0.1", server.ports["tls"], ca.client())()):
            pass
        with pytest.raises(ssl.SSLCertVerificationError, match=NAME):
            await Server(NAME, server.ports["tls"], ca.client())()


@pytest.mark.realtime
async def test_invalid_host_name_is_a_connection_failure():
    with pytest.raises(OSError, match="invalid host name"):
        await Server("a..test", 2181)()


@pytest.mark.realtime
async def test_unused_lookup_result_expires(monkeypatch):
    lookup = resolver.Lookup(itertools.count().__next__)
    lookup.start().result(WITHIN_S)
    assert await lookup.result() == 0
    lookup.start().result(WITHIN_S)
    monkeypatch.setattr(resolver, "RESULT_AGE_MAX_S", -1)
    assert await lookup.result() == 2


async def is_down():
    await anyio.lowlevel.checkpoint()
    raise ConnectionRefusedError("down")


async def is_silent():
    await anyio.sleep_forever()


async def has_no_quorum():
    ours, theirs = memory_pair()
    await theirs.aclose()
    return ours


async def has_an_untrusted_certificate():
    await anyio.lowlevel.checkpoint()
    raise ssl.SSLCertVerificationError("untrusted")


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
@pytest.mark.parametrize(("dial", "text"), [(has_no_quorum, "no quorum"), (has_an_untrusted_certificate, "untrusted")])
def test_failure_describes_the_server_that_responded(order, dial, text):
    async def main():
        with pytest.raises(ConnectFailed, match=text):
            await connect(*((is_down, is_silent, dial)[each] for each in order)).start()

    run("trio", main)


@pytest.mark.parametrize("late_timers", [0, 1, 4])
async def test_probes_wait_until_a_timer_fires_on_time(late_timers, autojump_clock):
    probes = []

    async def reference():
        probes.append(anyio.current_time())
        await is_down()

    async with connect(is_silent, reference, wait=False):
        for _ in range(late_timers):
            await anyio.sleep(0.4)
            autojump_clock.jump(0.3)
        await anyio.sleep(0.6)
        assert probes == pytest.approx([0.7 * late_timers + 0.5])


def test_failure_forgets_the_response_of_a_server_that_has_gone_down():
    async def main():
        behaviour = has_no_quorum
        async with connect(lambda: behaviour(), is_down, wait=False) as client:  # noqa: PLW0108
            await anyio.sleep(5)
            assert "no quorum" in client.failure
            behaviour = is_down
            await anyio.sleep(5)
            assert "down" in client.failure

    run("trio", main)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.realtime
@pytest.mark.parametrize("scheme", ["tls", "tcp"])
@pytest.mark.parametrize("addresses", [2, 3, 5])
async def test_frozen_tls_server_is_left_without_further_handshakes(tmp_path, addresses, scheme):
    """An attempt may be late because its link is congested, and further handshakes would make it time out."""
    ca = Authority(tmp_path)
    tls, long_ms = ca.client(), 600_000
    async with serving_tls(settings(ca, client_auth="none", port_unification=True), schemes=(scheme,)) as server:
        with socket.create_server(("127.0.0.1", 0)) as frozen, anyio.fail_after(60):
            ports = [frozen.getsockname()[1], *[server.ports[scheme]] * (addresses - 1)]
            dials = [Server("127.0.0.1", port, tls) for port in ports]
            async with connect(*dials, session_timeout_ms=long_ms, connect_timeout_ms=long_ms):
                assert tls.session_stats()["connect"] == 2
        assert server.reasons() == []
