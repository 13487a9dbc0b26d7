"""A session resumes at a host's last addresses while DNS is slow or fails, and still follows what DNS answers."""

import errno
import socket
import threading
import time
from collections import Counter
from contextlib import nullcontext

import anyio
import pytest

import trioquorum
from tests.client.kit import BACKENDS
from tests.kit.launcher import WITHIN_S, free_ports
from trioquorum.client import State, connect_tcp
from trioquorum.client.connecting import attempts, dns_srv, host_addresses, probes, servers
from trioquorum.client.connecting.servers import Server
from trioquorum.client.connector import use_members
from trioquorum.client.recipes import Lock
from trioquorum.errors import ConnectFailed, LinkClosed
from trioquorum.testing import ZooKeeper

pytestmark = pytest.mark.realtime

HERE, ELSEWHERE = "127.0.0.1", "127.0.0.2"

ERRORS = {name: (socket.gaierror, getattr(socket, name)) for name in dir(socket) if name.startswith("EAI_")}
ERRORS["EAI_SYSTEM"] = OSError, errno.EMFILE  # Python reports this one as the underlying error.
FAULTS = ["hangs", "EAI_AGAIN", "EAI_NONAME"]


class Dns:
    """Resolves every name under ``.test`` to ``address``, unless it has a fault: "hangs", or a key of ``ERRORS``."""

    def __init__(self):
        self.address, self.fault, self.answered, self.released = HERE, None, Counter(), threading.Event()
        self._getaddrinfo = socket.getaddrinfo

    def __call__(self, host, *args, **options):
        name = host.decode() if isinstance(host, bytes) else host or ""
        if not name.endswith(".test"):
            return self._getaddrinfo(host, *args, **options)
        if self.fault == "hangs":
            self.released.wait()
        if (fault := self.fault) in ERRORS:
            error_type, code = ERRORS[fault]
            raise error_type(code, fault)
        found = self._getaddrinfo(self.address, *args, **options)
        self.answered[name] += threading.current_thread().name == "trioquorum DNS"
        return found


@pytest.fixture
def dns(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", fake := Dns())
    monkeypatch.setattr(servers, "FIRST_REFRESH_S", 0.01)
    yield fake
    fake.released.set()


async def wait_until(condition):
    with anyio.fail_after(WITHIN_S):
        while not condition():  # noqa: ASYNC110 - other threads change the condition
            await anyio.sleep(0.01)


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("source", ["connect string", "SRV records", "member list", "set_hosts"])
def test_session_resumes_at_every_server_without_dns(server, dns, monkeypatch, source, fault, backend):
    listed = [("a.test", server.port), ("b.test", server.port)]
    hosts = ",".join(f"{host}:{port}" for host, port in listed)
    monkeypatch.setattr(dns_srv, "resolve_srv", lambda _: listed)

    async def main():
        async with connect_tcp("dns-srv://all.test" if source == "SRV records" else hosts) as client:
            session, dialer, used = client.session, client.shared_session.dialer, set()
            await wait_until(lambda: len(dns.answered) == 2)
            dns.fault = fault
            if source == "set_hosts":
                client.set_hosts(hosts)
            elif source == "member list":
                use_members(client.shared_session, [*listed, (HERE, server.port)])
            with anyio.fail_after(WITHIN_S):
                while not used >= {"a.test", "b.test"}:
                    dialer.disconnect("the test moves the session")
                    await client.retry(client.exists, "/")
                    used.add(dialer.server.host)
            assert client.session == session

    anyio.run(main, backend=backend)


@pytest.mark.parametrize("error", ERRORS)
async def test_no_resolver_error_erases_the_last_addresses(dns, monkeypatch, error):
    monkeypatch.setattr(host_addresses, "REFRESH_TIMEOUT_S", 20)
    host = host_addresses.HostAddresses("a.test")
    await host.resolve()
    dns.fault = error
    for _ in range(2):
        addresses, guard = await host.resolve()
        assert (addresses, guard is None) == ([HERE], False)


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("lookup", ["fast", "slow"])
def test_attempt_follows_the_answer_of_its_lookup(server, dns, monkeypatch, lookup, backend):
    connect_address, tried = anyio.connect_tcp, []

    async def connect_unless_old(host, port):
        tried.append(host)
        if host == HERE:
            dns.fault = None
            dns.released.set()
            await anyio.sleep_forever()
        return await connect_address(HERE, port)

    async def main():
        dial = Server("a.test", server.port)
        await (await dial()).aclose()
        monkeypatch.setattr(anyio, "connect_tcp", connect_unless_old)
        monkeypatch.setattr(host_addresses, "REFRESH_TIMEOUT_S", 20 if lookup == "fast" else 0)
        dns.address, dns.fault = ELSEWHERE, None if lookup == "fast" else "hangs"
        if lookup == "slow":
            with pytest.raises(LinkClosed, match="address has changed"):
                await dial()
        await (await dial()).aclose()

    anyio.run(main, backend=backend)
    assert tried == [HERE] * (lookup == "slow") + [ELSEWHERE]


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("fault", ["EAI_AGAIN", "EAI_NONAME"])
@pytest.mark.parametrize("dns_fails_again", [False, True])
def test_attempt_restarts_when_its_host_returns(server, dns, monkeypatch, dns_fails_again, fault, backend):
    async def lose_syn(*_):
        dns.fault = None
        await anyio.sleep_forever()

    async def main():
        dial = Server("a.test", server.port)
        await (await dial()).aclose()
        dns.fault = fault
        with monkeypatch.context() as patch, anyio.fail_after(20):
            patch.setattr(anyio, "connect_tcp", lose_syn)
            with pytest.raises(probes.LINK_ERRORS, match="resolves again"):
                await dial()
        dns.fault = fault if dns_fails_again else None
        await (await dial()).aclose()

    monkeypatch.setattr(host_addresses, "REFRESH_TIMEOUT_S", 20)
    monkeypatch.setattr(host_addresses, "RETRY_DELAY_S", 0.01)
    anyio.run(main, backend=backend)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("backend", BACKENDS)
def test_intermittent_dns_aborts_one_attempt_per_outage(server, dns, monkeypatch, backend):
    """Each attempt begins with a failed lookup, and lasts until a repeated lookup has succeeded."""
    connect_address, aborted = anyio.connect_tcp, []

    async def connect_slowly(host, port):
        answers, dns.fault = dns.answered["a.test"], None
        try:
            await wait_until(lambda: dns.answered["a.test"] > answers)
            await anyio.sleep(0.1 if aborted else 20)
        except anyio.get_cancelled_exc_class():
            aborted.append(host)
            dns.fault = "EAI_AGAIN"
            raise
        return await connect_address(host, port)

    async def main():
        async with connect_tcp(f"a.test:{server.port}") as client:
            monkeypatch.setattr(anyio, "connect_tcp", connect_slowly)
            for _ in range(2):
                await anyio.sleep(0.1)  # A connection that lasts for FIRST_REFRESH_S ends the outage.
                dns.fault = "EAI_AGAIN"
                client.shared_session.dialer.disconnect("the test begins an outage")
                await wait_until(lambda: aborted and (client.state.connected or len(aborted) > 1))
                assert aborted == [HERE]
                aborted.clear()

    monkeypatch.setattr(host_addresses, "REFRESH_TIMEOUT_S", 20)
    monkeypatch.setattr(host_addresses, "RETRY_DELAY_S", 0.01)
    anyio.run(main, backend=backend)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("fault", FAULTS)
async def test_new_session_is_not_opened_at_an_old_address(server, dns, fault):
    dial = Server("a.test", server.port)
    await (await dial()).aclose()
    dns.fault = fault
    with pytest.raises(ConnectFailed):
        await trioquorum.client.connect(dial, connect_timeout_ms=400).start()


async def test_next_attempt_uses_a_background_lookup_that_the_last_attempt_waited_for(dns):
    host, dns.fault, earlier = host_addresses.HostAddresses("a.test"), "hangs", set(threading.enumerate())
    host.refresh()
    with anyio.move_on_after(0):
        await host.resolve()
    dns.released.set()
    await wait_until(lambda: all(each in earlier or each.name != "trioquorum DNS" for each in threading.enumerate()))
    host.require_lookup()
    assert (await host.resolve(), dns.answered["a.test"]) == (([HERE], None), 1)


async def test_addresses_are_refreshed_while_the_client_is_connected(server, dns, monkeypatch):
    monkeypatch.setattr(host_addresses, "REFRESH_AGE_S", 0)
    async with connect_tcp(f"a.test:{server.port}"):
        await wait_until(lambda: dns.answered["a.test"] >= 3)


@pytest.mark.daily
async def test_embedded_client_resolves_the_other_members_in_advance(dns, tmp_path):
    members = [f"{name}.test:{port}" for name, port in zip("abc", free_ports(3), strict=True)]
    options = {"secret": "s" * 32, "found_with_all": False}
    first, second = (trioquorum.cluster(members[at], members, tmp_path / str(at), **options) for at in (0, 1))
    async with first, second:
        await wait_until(lambda: dns.answered["a.test"] and dns.answered["b.test"])


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("successor", ["ensemble", "silent"])
def test_session_survives_the_reuse_of_an_old_address(server, dns, monkeypatch, successor, fault, backend):
    connect_address, ports, reached = anyio.connect_tcp, {HERE: server.port, ELSEWHERE: server.port}, []

    async def connect_by_table(host, _):
        stream = await connect_address(HERE, ports[host])
        reached.append(host)
        return stream

    async def main():
        async with connect_tcp("a.test") as client:
            session, shared = client.session, client.shared_session
            shared.dialer.server.refresh_addresses()
            shared.core.last_zxid = 0  # The other ensemble answers only a client that is not ahead of it.
            ports[HERE] = other.port if successor == "ensemble" else silent.getsockname()[1]
            dns.address, dns.fault = ELSEWHERE, fault
            shared.dialer.disconnect("the server has moved")
            await wait_until(lambda: len(reached) == 2)
            await anyio.sleep(0.2)
            dns.fault = None
            dns.released.set()
            await client.retry(client.exists, "/")
            assert (client.session, reached[-1]) == (session, ELSEWHERE)

    with ZooKeeper() as other, socket.create_server((HERE, 0)) as silent:
        monkeypatch.setattr(anyio, "connect_tcp", connect_by_table)
        anyio.run(main, backend=backend)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "successor",
    ["refusal", "older ensemble", "newer ensemble"]
    + [pytest.param(name, marks=pytest.mark.slow) for name in ("black hole", "silent server")],
)
async def test_holder_keeps_its_lock_if_it_tries_a_deleted_host_first(server, dns, monkeypatch, successor):
    connect_address, tried = anyio.connect_tcp, []

    async def connect_to_successor(host, port):
        if port != deleted.port:
            return await connect_address(host, server.port)
        tried.append(host)
        if successor == "black hole":
            await anyio.sleep_forever()
        return await connect_address(host, {"refusal": port, "silent server": silent_port}.get(successor, other.port))

    with ZooKeeper() as other, socket.create_server((HERE, 0)) as silent:
        deleted, silent_port = Server("a.test", *free_ports(1)), silent.getsockname()[1]
        async with connect_tcp(f"b.test:{server.port}") as client, Lock(client, "/deleted-host"):
            session, shared = client.session, client.shared_session
            shared.dialer.set_dials([deleted, shared.dialer.server, Server("c.test", server.port)])
            await wait_until(lambda: len(dns.answered) == 3)
            if successor == "newer ensemble":
                shared.core.last_zxid = 0
            monkeypatch.setattr(anyio, "connect_tcp", connect_to_successor)
            dns.fault = "EAI_NONAME"
            shared.dialer.disconnect("the host was deleted")
            assert await client.retry(client.get_children, "/deleted-host")
            assert (client.session, tried[0]) == (session, HERE)


@pytest.mark.daily
@pytest.mark.parametrize("fault", FAULTS)
async def test_older_ensemble_at_an_old_address_is_not_taken_for_data_loss(server, dns, monkeypatch, fault):
    connect_address = anyio.connect_tcp
    monkeypatch.setattr(probes, "RESET_AFTER_TIMEOUTS", 0)
    with ZooKeeper() as other:
        async with connect_tcp(f"a.test:{server.port}") as client:
            session, dialer = client.session, client.shared_session.dialer
            await client.create("/newer-", sequence=True, ephemeral=True)
            dialer.server.refresh_addresses()
            monkeypatch.setattr(anyio, "connect_tcp", lambda host, _: connect_address(host, other.port))
            dns.fault = fault
            dialer.disconnect("the server has moved")
            await wait_until(lambda: "older data" in dialer.failure)
            monkeypatch.setattr(anyio, "connect_tcp", connect_address)
            dns.fault = None
            dns.released.set()
            await client.retry(client.exists, "/")
            assert client.session == session


@pytest.mark.slow
async def test_expiry_is_noticed_although_every_lookup_is_slow(server, dns, monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *args, **options: time.sleep(0.2) or dns(*args, **options))
    async with connect_tcp(f"a.test:{server.port}") as client:
        session, shared = client.session, client.shared_session
        shared.dialer.server.refresh_addresses()
        shared.core.password = bytes(16)  # The server answers as for an expired session.
        shared.dialer.disconnect("the test moves the session")
        await wait_until(lambda: client.session not in (0, session))


@pytest.mark.daily
@pytest.mark.parametrize("slower_than_s", [host_addresses.REFRESH_TIMEOUT_S, attempts.PROBE_TIMEOUT_S])
async def test_data_loss_is_noticed_although_every_lookup_is_slow(server, dns, monkeypatch, slower_than_s):
    def resolve_slowly(host, *args, **options):
        time.sleep(slower_than_s + 0.1 if host in ("a.test", b"a.test") else 0)
        return dns(host, *args, **options)

    monkeypatch.setattr(probes, "RESET_AFTER_TIMEOUTS", 0)
    async with connect_tcp(f"a.test:{server.port}", session_timeout_ms=4000) as client:
        session, shared = client.session, client.shared_session
        shared.dialer.server.refresh_addresses()
        monkeypatch.setattr(socket, "getaddrinfo", resolve_slowly)
        shared.core.last_zxid = 1 << 60  # The server refuses the client, as it does after a restore.
        shared.dialer.disconnect("the test moves the session")
        await wait_until(lambda: client.session not in (0, session))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("owner", ["the same ensemble", "another ensemble"])
def test_client_leaves_a_withdrawn_address_once_the_new_one_answers(server, dns, monkeypatch, owner, backend):
    monkeypatch.setattr("trioquorum.client.connecting.dialer.ORIGIN_POLL_S", 0.01)
    monkeypatch.setattr(host_addresses, "REFRESH_AGE_S", 0.01)
    connect_address, ports, refused = anyio.connect_tcp, {HERE: server.port}, []

    async def connect_if_moved(host, _port):
        if host not in ports:
            refused.append(host)
            raise ConnectionRefusedError
        return await connect_address(HERE, ports[host])

    async def main(new_port):
        states = []
        async with connect_tcp(f"a.test:{server.port}", on_state=states.append) as client:
            session, dns.address = client.session, ELSEWHERE
            await wait_until(lambda: len(refused) >= 3)
            assert states == [State.CONNECTED]
            ports[ELSEWHERE] = new_port
            await wait_until(lambda: len(states) > 1 and client.state is State.CONNECTED)
            assert (client.session == session) == (owner == "the same ensemble")
            await anyio.sleep(0.1)
            assert states.count(State.CONNECTED) == 2

    monkeypatch.setattr(anyio, "connect_tcp", connect_if_moved)
    with nullcontext(server) if owner == "the same ensemble" else ZooKeeper() as moved:
        anyio.run(main, moved.port, backend=backend)
