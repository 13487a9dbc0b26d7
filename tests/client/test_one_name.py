"""If the connect string has only one host name, each address of that name counts as a server."""

import itertools
import socket
import threading
import time

import anyio
import pytest
import trio

from tests.client.kit import BACKENDS
from tests.kit.certificates import Authority
from tests.kit.relays import SilenceableRelay
from tests.kit.samples import sample
from tests.server.tls.tls_server import serving
from trioquorum.client import blocking, connect_tcp
from trioquorum.client.connecting import servers
from trioquorum.client.connector import use_members
from trioquorum.client.recipes import Lock
from trioquorum.config.security import TlsSettings

pytestmark = pytest.mark.realtime

NAME = "ensemble.test"
V4 = [f"192.0.2.{each}" for each in range(1, 31)]
V6 = [f"2001:db8::{each}" for each in range(1, 4)]
LONG_MS = 600_000


class Network:
    """Resolves ``NAME`` and ``localhost`` to ``addresses``, each of which leads to one server's ``port`` on loopback.

    An address in ``ports`` leads to another port instead. One in ``refusing`` or ``dropping`` accepts no connection.
    """

    def __init__(self, monkeypatch):
        self.addresses, self.port, self.lookup_s = [], 0, 0
        self.ports, self.refusing, self.dropping = {}, set(), set()
        self.tried, self.lookups = [], 0
        self._getaddrinfo, self._connect_tcp = socket.getaddrinfo, anyio.connect_tcp
        monkeypatch.setattr(socket, "getaddrinfo", self._resolve)
        monkeypatch.setattr(anyio, "connect_tcp", self._connect)

    def _resolve(self, host, *args, **options):
        if host not in (NAME, "localhost") or threading.current_thread().name != "trioquorum DNS":
            return self._getaddrinfo(host, *args, **options)
        self.lookups += 1
        time.sleep(self.lookup_s)
        return [(0, socket.SOCK_STREAM, 0, "", (each, 0)) for each in self.addresses]

    async def _connect(self, address, _):
        self.tried.append(address)
        if address in self.dropping:
            await anyio.sleep_forever()
        if address in self.refusing or address not in (*V4, *V6):
            raise ConnectionRefusedError
        return await self._connect_tcp("127.0.0.1", self.ports.get(address, self.port))


@pytest.fixture
def network(monkeypatch, server):
    network = Network(monkeypatch)
    network.port = server.port
    return network


# The addresses of the name when the holder connects, and the new ones if they change.
CHANGES = {
    "3": (V4[:3], None),
    "5": (V4[:5], None),
    "1 to 3": (V4[:1], V4[:3]),
    "2 to 5": (V4[:2], V4[:5]),
    "5 to 3": (V4[:5], V4[:3]),
    "all replaced": (V4[:3], V4[5:8]),
    "1 replaced by 3": (V4[:1], V4[5:8]),
}
CASES = itertools.product(CHANGES, ["frozen", "cut off"], ["plain", "tls"], [*BACKENDS, "threads"])
IN_CI = [
    ("3", "frozen", "tls", "threads"),
    ("1 to 3", "frozen", "plain", "trio"),
    ("5", "cut off", "plain", "asyncio"),
]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("change", "fault", "security", "kind"), sample(CASES, long=IN_CI))
async def test_holder_keeps_its_lock_when_a_minority_fails(network, tmp_path, change, fault, security, kind):
    before, after = CHANGES[change]
    ca = Authority(tmp_path)
    options = {"tls": ca.client() if security == "tls" else None}

    def fail_minority():
        """Fail the holder's server, and as many of the current addresses as a quorum allows."""
        network.addresses, own = after or before, network.tried[0]
        minority = sorted(network.addresses, key=lambda each: each != own)[: len(network.addresses) // 2]
        failed = {own, *minority, *(set(before) - set(network.addresses))}
        network.ports = dict.fromkeys(failed, relay_port)
        network.dropping = failed if fault == "cut off" else set()
        relay.silence()

    async def hold():
        async with connect_tcp(NAME, **options) as client, Lock(client, "/lock") as handle:
            fail_minority()
            await client.retry(client.sync, "/")
            assert not handle.lost, "too slow"

    def hold_in_thread():
        with blocking.Client(NAME, **options) as client, blocking.Lock(client, "/lock") as handle:
            fail_minority()
            client.retry(client.sync, "/")
            assert not handle.lost, "too slow"

    files = {"key_file": str(ca.issue("server.pem", NAME)), "trust_file": str(ca.file)}
    async with serving(TlsSettings(**files, client_auth="none", port_unification=True), schemes=("tcp",)) as server:
        network.addresses, network.port = before, server.ports["tcp"]
        with SilenceableRelay(network.port) as relay:
            relay_port = int(relay.hosts.partition(":")[2])
            network.ports = dict.fromkeys(before, relay_port)
            await trio.to_thread.run_sync(
                hold_in_thread if kind == "threads" else lambda: anyio.run(hold, backend=kind)
            )


@pytest.mark.daily
@pytest.mark.parametrize(("lookup_s", "probe_delay_s"), [(0, 0.5), (1.2, 0.5), (0, 600)])
async def test_new_client_leaves_a_frozen_server(network, monkeypatch, lookup_s, probe_delay_s):
    monkeypatch.setattr("trioquorum.client.connecting.attempts.PROBE_DELAY_S", probe_delay_s)
    monkeypatch.setattr("secrets.SystemRandom.shuffle", lambda _, addresses: addresses.sort())
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        network.addresses, network.ports, network.lookup_s = V4[:3], {V4[0]: frozen.getsockname()[1]}, lookup_s
        async with connect_tcp(NAME, session_timeout_ms=LONG_MS):
            assert (network.tried[0], network.tried[-1] != V4[0]) == (V4[0], True)


class BalancedPorts(dict):
    """Leads only the first connection to an address to its port, as a load balancer with one frozen backend can."""

    get = dict.pop


@pytest.mark.daily
@pytest.mark.parametrize("backend", sample(BACKENDS, long=1))
async def test_tls_client_leaves_a_frozen_server_behind_a_load_balancer(network, monkeypatch, tmp_path, backend):
    monkeypatch.setattr("secrets.SystemRandom.shuffle", lambda _, addresses: addresses.sort())
    ca = Authority(tmp_path)

    async def connect():
        async with connect_tcp(NAME, tls=ca.client(), session_timeout_ms=LONG_MS) as client:
            await client.sync("/")

    files = {"key_file": str(ca.issue("server.pem", NAME)), "trust_file": str(ca.file)}
    async with serving(TlsSettings(**files, client_auth="none", port_unification=True), schemes=("tcp",)) as server:
        with socket.create_server(("127.0.0.1", 0)) as frozen:
            network.addresses, network.port = V4[:3], server.ports["tcp"]
            network.ports = BalancedPorts({V4[0]: frozen.getsockname()[1]})
            await trio.to_thread.run_sync(lambda: anyio.run(connect, backend=backend))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "addresses", "expected"),
    [
        (NAME, V4[:2], V4[:2]),
        (NAME, [*V6[:2], *V4[:2]], V6[:2]),
        (NAME, [V4[0], V6[0], V4[0]], V4[:1]),
        ("localhost", V4[:2], V4[:1]),
        (f"{NAME}:1,{NAME}:2", V4[:2], V4[:1]),
    ],
)
async def test_addresses_that_clients_try_first(network, hosts, addresses, expected):
    network.addresses, first = addresses, set()
    for count in range(1, 100):
        network.tried.clear()
        async with connect_tcp(hosts):
            first.add(network.tried[0])
        if count >= 10 and len(first) >= len(expected):
            break
    assert first == set(expected)


async def test_every_server_is_reached_over_the_second_family(network):
    network.addresses, network.refusing = [*V6, *V4[:3]], set(V6)
    async with connect_tcp(NAME) as client:
        with anyio.fail_after(20):
            while not set(network.tried) >= set(V4[:3]):
                client.shared_session.dialer.disconnect("the test moves the session")
                await client.retry(client.exists, "/")
        assert network.tried[0] in V6


@pytest.mark.slow
async def test_short_attempts_reach_the_second_family_while_the_first_is_dropped(network):
    dropped = [f"2001:db8::{each}" for each in range(1, 6)]
    network.addresses, network.dropping = [*dropped, *V4[:5]], set(dropped)
    async with connect_tcp(NAME, session_timeout_ms=5000, connect_timeout_ms=20_000) as client:
        assert await client.exists("/")


@pytest.mark.slow
async def test_many_addresses_leave_time_for_a_slow_link(network, monkeypatch):
    connect = anyio.connect_tcp

    async def connect_slowly(address, port):
        await anyio.sleep(0.5)
        return await connect(address, port)

    monkeypatch.setattr(anyio, "connect_tcp", connect_slowly)
    network.addresses = V4
    async with connect_tcp(NAME) as client:
        assert await client.exists("/")


async def test_server_with_unreachable_networks_is_reached_in_one_attempt(network, caplog):
    network.addresses, network.refusing, network.dropping = V4[:3], {V4[0]}, {V4[1]}
    for _ in range(3):
        async with connect_tcp(NAME, session_timeout_ms=LONG_MS, connect_timeout_ms=LONG_MS):
            assert "Refused" not in caplog.text


async def test_attempt_needs_only_one_lookup(network, monkeypatch):
    monkeypatch.setattr("trioquorum.client.connecting.attempts.PROBE_DELAY_S", 600)
    monkeypatch.setattr(servers, "FIRST_REFRESH_S", 600)
    network.addresses = V4[:3]
    async with connect_tcp(NAME) as client:
        dialer = client.shared_session.dialer
        dialer.server.refresh_addresses()
        dialer.disconnect("the test moves the session")
        await client.retry(client.exists, "/")
        assert (network.lookups, len(set(network.tried))) == (2, 2)


async def test_name_follows_the_member_list_with_all_its_addresses(network):
    network.addresses = V4[:3]
    async with connect_tcp(NAME) as client:
        dialer = client.shared_session.dialer
        use_members(client.shared_session, [dialer.remote])
        assert [each.host for each in dialer.dials] == ["127.0.0.1", NAME, NAME, NAME]
        assert dialer._plan_attempt(0).slice_s == 5  # The name counts once beside the member list.


@pytest.mark.parametrize("hosts", [NAME, f"{NAME},{V4[9]}"])
async def test_set_hosts_keeps_the_connection_to_a_name_that_stays(network, hosts):
    network.addresses = V4[:3]
    async with connect_tcp(NAME) as client:
        client.set_hosts(hosts)
        assert not client.shared_session.dialer.attempt.cancel_called


async def test_set_hosts_ends_the_wait_for_the_first_lookup(network):
    network.lookup_s = 30
    async with connect_tcp(NAME, session_timeout_ms=LONG_MS, wait=False) as client:
        await anyio.wait_all_tasks_blocked()
        assert client.failure == f"{NAME}:2181: timed out waiting for a response"
        client.set_hosts(V4[0])
        with anyio.fail_after(20):
            assert await client.exists("/")


@pytest.mark.slow
async def test_failure_names_every_address(network):
    network.addresses, network.refusing = [*V4[:2], V6[0]], {*V4, *V6}
    async with connect_tcp(NAME, wait=False) as client:
        with anyio.fail_after(20):
            while "Refused" not in client.failure:  # noqa: ASYNC110 - there is no event for a failure
                await anyio.sleep(0.01)
        assert all(each in client.failure for each in network.addresses)
