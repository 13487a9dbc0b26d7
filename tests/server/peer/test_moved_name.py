"""A running server follows its own host name to new addresses, and never closes its first listener."""

import socket
import sys
import time
from unittest.mock import Mock

import pytest
import trio

import trioquorum
from tests.kit.certificates import Authority
from tests.kit.launcher import free_ports, peer_table, wait_until
from trioquorum.client import blocking
from trioquorum.config import load_peers_toml
from trioquorum.server.peer.links.binding import PortBinding
from trioquorum.transport import Address

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.skipif(sys.platform == "darwin", reason="127.0.0.2 is not a loopback address there"),
]

OLD, NEW, FOREIGN = "127.0.0.2", "127.0.0.3", "192.0.2.1"


class Dns:
    """Resolves ``own.test`` to ``addresses`` and ``other.test`` to ``others``, or fails if there are none."""

    def __init__(self, monkeypatch):
        self.addresses, self.lookups, self._getaddrinfo = [OLD], 0, socket.getaddrinfo
        self.others = ["127.0.0.1"]
        monkeypatch.setattr(socket, "getaddrinfo", self._resolve)

    def _resolve(self, host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        hosts = [host]
        if host in ("own.test", b"own.test") and not flags & socket.AI_NUMERICHOST:
            self.lookups += 1
            if not (hosts := self.addresses):
                raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        if host in ("other.test", b"other.test") and not flags & socket.AI_NUMERICHOST and not (hosts := self.others):
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [found for each in hosts for found in self._getaddrinfo(each, port, family, type, proto, flags)]

    def change(self, *addresses):
        """Change the addresses, and wait until the server has had time to act on them."""
        self.addresses, before = list(addresses), self.lookups
        wait_until("the server resolves its name", lambda: self.lookups > before + 5)


def accepts(ip, port):
    with socket.socket() as connection:
        return connection.connect_ex((ip, port)) == 0


@pytest.fixture
def dns(monkeypatch):
    monkeypatch.setattr("trioquorum.server.peer.quorum_peer.NAME_CHECK_LOOKING_S", 0.01, raising=False)
    monkeypatch.setattr("trioquorum.server.peer.quorum_peer.NAME_CHECK_SERVING_S", 0.01, raising=False)
    return Dns(monkeypatch)


def create_server(folder, scheme="tcp", tables="", other_host="127.0.0.1", **other_keys):
    """Return a server whose only other peer is down, and its election and client port."""
    quorum, election, client, *others = free_ports(5)
    own = {"quorum": f"{scheme}://own.test:{quorum}", "election": f"{scheme}://own.test:{election}"}
    other = {key: f"{scheme}://{other_host}:{port}" for key, port in zip(own, others, strict=True)}
    file = folder / "peers.toml"
    peers = peer_table(1, **own, client=f"tcp://own.test:{client}") + peer_table(2, **other, **other_keys)
    file.write_text(tables + peers)
    return trioquorum.Server(load_peers_toml(file, 1, folder / "data")), election, client


@pytest.mark.parametrize("kind", ["tcp", "tls", "ws", "tcp+ws"])
def test_ports_follow_the_own_name(tmp_path, dns, kind):
    ca = Authority(tmp_path)
    tls = f"[peer_tls]\nkey_file = '{ca.issue('peer.pem', 'own.test')}'\ntrust_file = '{ca.file}'\n"
    server, election, client = create_server(tmp_path, "tcp", tls) if kind == "tls" else create_server(tmp_path, kind)
    with server:
        wait_until("the election port is open", lambda: accepts(OLD, election))
        dns.addresses = [FOREIGN, NEW]
        wait_until("both ports have followed", lambda: accepts(NEW, election) and accepts(NEW, client))
        for ip in (OLD, NEW):
            with socket.create_connection((ip, client), 20) as connection:
                connection.sendall(b"srvr")
                assert b"not currently serving" in connection.recv(1000)
        assert accepts(OLD, election)
    assert not any(accepts(ip, port) for ip in (OLD, NEW) for port in (election, client))


@pytest.mark.parametrize("addresses", [(), (FOREIGN,), (NEW,)], ids=["outage", "foreign", "in use"])
def test_listeners_stay_if_the_name_cannot_be_bound(tmp_path, dns, caplog, addresses):
    server, election, client = create_server(tmp_path)
    with server:
        wait_until("the election port is open", lambda: accepts(OLD, election))
        with socket.create_server((NEW, election)), socket.create_server((NEW, client)):
            dns.change(*addresses)
            assert (accepts(OLD, election), accepts(OLD, client)) == (True, True)
            if addresses:
                wait_until("the cause is logged", lambda: f"now resolves to tcp://{addresses[-1]}" in caplog.text)
            assert caplog.text.count("now resolves to") == bool(addresses)
        dns.addresses = [NEW]
        wait_until("both ports have followed", lambda: accepts(NEW, election) and accepts(NEW, client))


@pytest.mark.slow
def test_server_with_a_leader_follows_only_a_name_that_has_moved(tmp_path, dns):
    server, election, client = create_server(tmp_path, tables="[ensemble]\nfounding_wait_ms = 0\n", role="observer")
    with server:
        with blocking.Client(f"{OLD}:{client}", connect_timeout_ms=30_000):
            dns.change(OLD, NEW)
        assert (accepts(NEW, election), accepts(NEW, client)) == (False, False)
        dns.addresses = [NEW]
        wait_until("both ports have followed", lambda: accepts(NEW, election) and accepts(NEW, client))


def test_server_without_a_leader_ignores_gained_addresses_and_closes_added_listeners(tmp_path, dns):
    server, election, client = create_server(tmp_path)
    with server:
        wait_until("the election port is open", lambda: accepts(OLD, election))
        dns.change(OLD, NEW)
        assert (accepts(NEW, election), accepts(NEW, client)) == (False, False)
        dns.addresses = [NEW]
        wait_until("both ports have followed", lambda: accepts(NEW, election) and accepts(NEW, client))
        dns.addresses = [OLD]
        wait_until("both ports have returned", lambda: not (accepts(NEW, election) or accepts(NEW, client)))
        assert (accepts(OLD, election), accepts(OLD, client)) == (True, True)


def test_server_without_a_leader_binds_a_gained_address_unless_other_names_fail(tmp_path, dns, caplog):
    tables = "[ensemble]\ntick_time_ms = 20\n"
    server, election, client = create_server(tmp_path, tables=tables, other_host="other.test")
    with server:
        wait_until("the election port is open", lambda: accepts(OLD, election))
        dns.others = []
        dns.change(OLD)
        dns.addresses = [OLD, NEW]
        wait_until("the remedy is logged", lambda: "restart this server" in caplog.text)
        dns.change(OLD, NEW)
        assert (accepts(NEW, election), caplog.text.count(f"does not listen on {NEW}")) == (False, 1)
        dns.others = ["127.0.0.1"]
        wait_until("the gained address is bound", lambda: accepts(NEW, election))
        assert not accepts(NEW, client)
        dns.addresses = [OLD]
        wait_until("the lost address is released", lambda: not accepts(NEW, election))


@pytest.mark.slow
@pytest.mark.parametrize("other_keys", [{}, {"role": "observer"}], ids=["during its first tick", "with a leader"])
def test_gained_address_stays_closed_although_dns_works(tmp_path, dns, caplog, other_keys):
    tables = f"[ensemble]\ntick_time_ms = {500 if other_keys else 60_000}\n"
    server, election, _ = create_server(tmp_path, tables=tables, other_host="other.test", **other_keys)
    with server:
        wait_until("the election port is open", lambda: accepts(OLD, election))
        time.sleep(0.6 if other_keys else 0)
        dns.change(OLD, NEW)
        assert (accepts(NEW, election), "does not listen" in caplog.text) == (False, False)


def test_stale_answer_with_a_former_address_closes_no_listener(tmp_path, dns, monkeypatch):
    server, election, client = create_server(tmp_path)
    with server:
        wait_until("the election port is open", lambda: accepts(OLD, election))
        for module in ("server.peer.links.binding", "server.client_port.client_ports"):
            monkeypatch.setattr(f"trioquorum.{module}.is_local", lambda place: place[1][0] != OLD, raising=False)
        dns.addresses = [NEW]
        wait_until("both ports have followed", lambda: accepts(NEW, election) and accepts(NEW, client))
        dns.change(OLD)
        assert (accepts(NEW, election), accepts(NEW, client)) == (True, True)


async def refresh_binding(monkeypatch, bound, resolved):
    """Return the hosts that a port which is ``bound`` to these addresses adds for the ``resolved`` socket addresses."""
    added = []

    async def resolve(*_):
        await trio.lowlevel.checkpoint()
        return [(socket.AF_INET6 if ":" in each[0] else socket.AF_INET, each) for each in resolved]

    async def listen(address):
        await trio.lowlevel.checkpoint()
        added.append(address.host)
        return Mock(places=[Address("tcp", address.host.partition("%")[0], 1)])

    async def serve(*_):
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr("trioquorum.server.peer.links.binding.resolve_for_listening", resolve)
    binding = PortBinding(listen, Address("tcp", "own.test", 1), serve)
    binding.adopt(Mock(places=[Address("tcp", each, 1) for each in bound]))
    async with trio.open_nursery() as nursery:
        await binding.refresh(nursery)
    return added


async def test_link_local_address_is_bound_with_its_interface(monkeypatch):
    assert await refresh_binding(monkeypatch, [OLD], [(OLD, 1), ("fe80::1", 1, 0, 7)]) == ["fe80::1%7"]
