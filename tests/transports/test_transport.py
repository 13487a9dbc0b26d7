"""The transport interface: lookup by scheme, and listening on all addresses."""

import socket
from contextlib import aclosing
from importlib.resources import files

import pytest
import trio

from tests.kit.launcher import free_ports
from trioquorum.transport import Address, Transports
from trioquorum_transports.memory import MemoryNetwork


@pytest.mark.parametrize(("given", "bound"), [("p1", "0.0.0.0"), ("::1", "::")])
async def test_listen_on_all_addresses_keeps_port(given: str, bound: str) -> None:
    inner = Transports(memory=MemoryNetwork().transport("p1"))
    transport = inner.on_all_addresses()["memory"]
    listener = await transport.listen(Address("memory", given, 7), frame_bytes_max=100)
    assert listener.address == Address("memory", bound, 7)
    link = await transport.connect(listener.address, frame_bytes_max=100)
    await link.send(b"hello")
    accepted = await listener.accept()
    assert await accepted.receive() == b"hello"
    for end in (link, accepted, listener):
        await end.aclose()


class NameServer:
    """Resolves every name to ``ips``. Without any, the lookup fails, and with None it never ends."""

    def __init__(self, ips):
        self.ips = ips
        self.queries = 0
        trio.socket.set_custom_hostname_resolver(self)  # until the end of the run

    async def getaddrinfo(self, _host, port, *_):
        self.queries += 1
        if self.ips is None:
            await trio.sleep_forever()
        if not self.ips:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [
            (socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port)) for ip in self.ips
        ]


async def find_open_families(scheme, host):
    """Listen on all addresses as the peer ``host``, and return the IP versions on which the port is open."""
    (port,) = free_ports(1)
    transport, versions = Transports().on_all_addresses()[scheme], []
    async with aclosing(await transport.listen(Address(scheme, host, port), frame_bytes_max=100)):
        for version, family, ip in ((4, socket.AF_INET, "127.0.0.1"), (6, socket.AF_INET6, "::1")):
            with socket.socket(family) as probe:
                if probe.connect_ex((ip, port)) == 0:
                    versions.append(version)
    return versions


@pytest.mark.sampled(7)
@pytest.mark.realtime
@pytest.mark.parametrize("scheme", ["tcp", "ws"])
@pytest.mark.parametrize(
    ("host", "ips", "versions"),
    [
        ("192.0.2.1", [], [4]),
        ("2001:db8::1", [], [6]),
        ("zk1", ["192.0.2.1"], [4]),
        ("zk1", ["2001:db8::1", "192.0.2.1"], [4]),
        ("zk1", ["2001:db8::1"], [4, 6]),
        ("zk1", [], [4, 6]),
        pytest.param("zk1", None, [4, 6], marks=pytest.mark.slow),
    ],
)
async def test_name_opens_ipv6_unless_it_has_an_ipv4_address(scheme, host, ips, versions):
    NameServer(ips)
    assert await find_open_families(scheme, host) == versions


@pytest.mark.realtime
async def test_dns_outage_neither_delays_a_later_bind_nor_opens_ipv6():
    server = NameServer(["192.0.2.1"])
    await find_open_families("tcp", "zk1")
    server.ips = None
    assert await find_open_families("tcp", "zk1") == [4]
    assert server.queries == 1


async def test_unanswered_lookup_of_the_own_name_delays_only_the_first_bind(autojump_clock):
    """A server binds its election port when it starts, and its quorum port each time that it is elected."""
    NameServer(None)
    transport, delays = Transports(tcp=MemoryNetwork().transport("zk1")).on_all_addresses()["tcp"], []
    for port in (3888, 2888, 2888):
        began = trio.current_time()
        async with aclosing(await transport.listen(Address("tcp", "zk1", port), frame_bytes_max=100)):
            delays.append(trio.current_time() - began)
    assert delays == [1, 0, 0]


@pytest.mark.parametrize("package", ["trioquorum", "trioquorum_transports"])
def test_package_is_marked_as_typed(package):
    """Without the marker of PEP 561, a user's type checker rejects imports from the package."""
    assert (files(package) / "py.typed").is_file()
