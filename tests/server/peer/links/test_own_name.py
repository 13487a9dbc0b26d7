"""A port binds a public address of the machine's own host name only if the hosts file or DNS lists it.

The system's resolver is simulated, because it needs root to install. The DNS server is real, on loopback.
"""

import socket
import threading
from contextlib import suppress
from itertools import product

import dns.message
import dns.rcode
import dns.rdatatype
import dns.resolver
import dns.rrset
import pytest
import trio
from typer.testing import CliRunner

from tests.kit.launcher import peer_table
from tests.server.peer.links.situations import LINK_LOCAL, PRIVATE, PUBLIC, SITUATIONS, Machine
from trioquorum.cli import app
from trioquorum.system.net import own_name
from trioquorum.system.net.own_name import resolve_for_listening

pytestmark = pytest.mark.realtime

FLOATING, PUBLIC_V6, BEHIND_NAT, VPN = "198.51.100.7", "2001:db8::1", "192.168.1.5", "100.64.0.1"
PUBLIC_ADDRESSES = {PUBLIC, FLOATING, PUBLIC_V6, "192.0.2.1"}
ANSWERS = {tuple(answer) for each in SITUATIONS.values() for answer in (each.start, each.later)} | {
    (PRIVATE, FLOATING),
    (PUBLIC, FLOATING),
    (PRIVATE, PUBLIC, PUBLIC_V6, LINK_LOCAL),
    (PUBLIC, BEHIND_NAT, VPN, "fd00::1"),
}
"""The system resolver's answers for the own name, in every situation of the rule for gained addresses."""


class DnsServer:
    """Answers with ``records`` for every name: NXDOMAIN if there are none, and SERVFAIL while they are None."""

    def __init__(self, listener):
        self.records, self._listener = [], listener

    def serve(self):
        with suppress(OSError):
            while data := (received := self._listener.recvfrom(512))[0]:
                self._listener.sendto(self._answer(dns.message.from_wire(data)).to_wire(), received[1])

    def _answer(self, query):
        response, (question,) = dns.message.make_response(query), query.question
        if not self.records:
            response.set_rcode(dns.rcode.SERVFAIL if self.records is None else dns.rcode.NXDOMAIN)
        elif found := [ip for ip in self.records if (":" in ip) == (question.rdtype == dns.rdatatype.AAAA)]:
            response.answer.append(dns.rrset.from_text(question.name, 0, "IN", question.rdtype, *found))
        return response


@pytest.fixture
def dns_server(monkeypatch, tmp_path):
    """Make this machine zoo1, behind systemd-resolved's stub, whose upstream is the returned server."""
    (tmp_path / "upstream").write_text("nameserver 127.0.0.1\n")
    (tmp_path / "stub").write_text(f"nameserver {own_name.RESOLVED_STUB}\n")
    monkeypatch.setattr(own_name, "RESOLVED_UPSTREAM_FILE", str(tmp_path / "upstream"))
    monkeypatch.setattr(own_name, "HOSTS_FILE", str(tmp_path / "hosts"))
    monkeypatch.setattr(socket, "gethostname", lambda: "zoo1")
    with socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.bind(("127.0.0.1", 0))

        class Resolver(dns.resolver.Resolver):
            def __init__(self, file=str(tmp_path / "stub")):
                super().__init__(configure=False)
                self.read_resolv_conf(file)
                self.port = listener.getsockname()[1]

        monkeypatch.setattr(dns.resolver, "Resolver", Resolver)
        server = DnsServer(listener)
        (thread := threading.Thread(target=server.serve, daemon=True)).start()
        yield server
        listener.sendto(b"", listener.getsockname())
        thread.join()


async def list_bindable(answer, host="zoo1"):
    machine = Machine(list(answer))
    machine.answers[host] = list(answer)
    trio.socket.set_custom_hostname_resolver(machine)
    return [place[1][0] for place in await resolve_for_listening(host, 2888)]


@pytest.mark.parametrize("answer", sorted(ANSWERS), ids=",".join)
def test_public_address_needs_a_record(dns_server, tmp_path, answer):
    public = [ip for ip in answer if ip in PUBLIC_ADDRESSES]
    for in_hosts, in_dns in product(([], public[:1]), (None, [], [PRIVATE], public[-1:])):
        lines = [f"{ip} ZOO1.example.org zoo1" for ip in in_hosts] + [f"{ip} other # zoo1" for ip in public]
        (tmp_path / "hosts").write_text("\n".join(lines))
        dns_server.records = in_dns
        unlisted = {*public, LINK_LOCAL} - {*in_hosts, *(in_dns or ())}
        if expected := [ip for ip in answer if ip not in unlisted]:
            assert trio.run(list_bindable, answer) == expected, (in_hosts, in_dns)
        else:
            with pytest.raises(OSError, match="add the line `ADDRESS zoo1`"):
                trio.run(list_bindable, answer)


@pytest.mark.parametrize(("host", "is_own"), [("ZOO1.", True), ("zoo1.local", True), ("zoo1.example.org", False)])
async def test_only_the_own_name_is_filtered(dns_server, host, is_own):
    assert await list_bindable([PRIVATE, PUBLIC], host) == [PRIVATE, PUBLIC][: 2 - is_own]


STANDALONE = "dataDir=.\nclientPort=2181\n"
ENSEMBLE = "dataDir=.\ninitLimit=5\nsyncLimit=2\nstandaloneEnabled=false\n"
METRICS = "metricsProvider.className=org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider\n"
PEER = {"quorum": "tcp://10.0.0.1:2888", "election": "tcp://10.0.0.1:3888"}
NAMED_PORTS = {
    "quorum": (peer_table(1, **PEER | {"quorum": "tcp://zoo1:2888"}), "fails"),
    "election": (peer_table(1, **PEER | {"election": "tcp://zoo1:3888"}), "fails"),
    "observer master": (peer_table(1, **PEER, observer_master="tcp://zoo1:2191"), "fails"),
    "client": (peer_table(1, **PEER, client="tcp://zoo1:2181"), "fails"),
    "client of a server line": (f"{ENSEMBLE}server.1=10.0.0.1:2888:3888;zoo1:2181", "fails"),
    "standalone": (f"{STANDALONE}clientPortAddress=zoo1", "fails"),
    "admin": (peer_table(1, **PEER, admin="http://zoo1:8081"), "warns"),
    "admin of a zoo.cfg": (f"{STANDALONE}admin.serverPort=8080\nadmin.serverAddress=zoo1", "warns"),
    "metrics": (f"{STANDALONE}{METRICS}metricsProvider.httpHost=zoo1", "warns"),
    "all addresses": (f"{ENSEMBLE}quorumListenOnAllIPs=true\nserver.1=zoo1:2888:3888;2181", "passes"),
}
"""A configuration that names the machine in one port, and what ``check`` does if that name's address is unlisted."""


@pytest.mark.sampled(10)
@pytest.mark.parametrize("record", ["unlisted", "listed", "unresolved"])
@pytest.mark.parametrize("kind", NAMED_PORTS)
def test_check_reports_a_name_with_only_an_unlisted_address(kind, record, dns_server, tmp_path, monkeypatch):
    def resolve(host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        is_own = host in ("zoo1", b"zoo1") and not flags & socket.AI_NUMERICHOST
        if is_own and record == "unresolved":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return getaddrinfo(PUBLIC if is_own else host, port, family, type, proto, flags)

    getaddrinfo = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    dns_server.records = [PUBLIC] if record == "listed" else []
    text, outcome = NAMED_PORTS[kind]
    (file := tmp_path / "configuration").write_text(text)
    result = CliRunner().invoke(app, ["check", str(file), "--id", "1"])
    outcome = outcome if record == "unlisted" else "passes"
    assert result.exit_code == (2 if outcome == "fails" else 0), result.stderr
    assert ("add the line `ADDRESS zoo1`" in result.stderr) == (outcome != "passes")


async def test_listed_address_outlasts_an_outage_but_not_its_record(dns_server):
    for dns_server.records, expected in (([PUBLIC], [PRIVATE, PUBLIC]), (None, [PRIVATE, PUBLIC]), ([], [PRIVATE])):
        assert await list_bindable([PRIVATE, PUBLIC]) == expected
