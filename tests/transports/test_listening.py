"""Every kind of port treats the addresses of a host name alike."""

import errno
import socket
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from itertools import product

import pytest
import trio

from tests.kit.launcher import free_ports
from trioquorum.server.admin.port import AdminPort
from trioquorum.server.admin.settings import AdminSettings
from trioquorum.server.client_port.addresses import bind_socket
from trioquorum.transport import Address, Transports

pytestmark = pytest.mark.realtime

NAME = "stack_zk1"
LOCAL = "127.0.0.1"
ABSENT_4, ABSENT_6 = "192.0.2.1", "2001:db8::1"
"""Addresses for documentation, which no machine has. They are only bound, never dialled."""


@asynccontextmanager
async def client_port(host, port):
    with bind_socket(host, port) as sock:
        sock.listen()
        yield sock.getsockname()[1]


@asynccontextmanager
async def peer_port(scheme, host, port):
    listener = await Transports()[scheme].listen(Address(scheme, host, port), frame_bytes_max=100)
    try:
        yield listener.address.port
    finally:
        await listener.aclose()


@asynccontextmanager
async def admin_port(host, port):
    admin = AdminPort(AdminSettings(host=host, port=port), open_paths={}, paths={}, endpoints={})
    async with trio.open_nursery() as nursery:
        yield Address.parse(await nursery.start(admin.run)).port
        nursery.cancel_scope.cancel()


PORTS = {"client": client_port, "tcp": partial(peer_port, "tcp"), "ws": partial(peer_port, "ws"), "admin": admin_port}
every_port = pytest.mark.parametrize("open_port", PORTS.values(), ids=PORTS)


@pytest.fixture
def addresses(monkeypatch):
    """The list of addresses to which ``NAME`` resolves."""
    found, resolve = [], socket.getaddrinfo

    def getaddrinfo(host, port, family=0, kind=0, proto=0, flags=0, **hints):
        hosts = found if host in (NAME, NAME.encode()) and not flags & socket.AI_NUMERICHOST else [host]
        return [it for each in hosts for it in resolve(each, port, family, hints.get("type", kind), proto, flags)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return found


async def failure(open_port, host, port=0):
    with pytest.RaisesGroup(OSError, allow_unwrapped=True) as raised:
        async with open_port(host, port):
            pass
    return getattr(raised.value, "exceptions", [raised.value])[0]


@every_port
@pytest.mark.parametrize(
    "ips", [each for each in product((LOCAL, ABSENT_4, ABSENT_6), repeat=2) if LOCAL in each], ids="+".join
)
async def test_port_opens_if_one_address_is_available(open_port, ips, addresses):
    addresses += ips
    async with open_port(NAME, 0) as port:
        await (await trio.open_tcp_stream(LOCAL, port)).aclose()


@every_port
async def test_port_fails_if_no_address_is_available(open_port, addresses):
    addresses += (ABSENT_4, ABSENT_6)
    assert (await failure(open_port, NAME)).errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)


@every_port
async def test_address_in_use_is_not_skipped(open_port, addresses):
    addresses += (ABSENT_4, LOCAL)
    with ExitStack() as stack:
        taken = stack.enter_context(socket.create_server((LOCAL, 0))).getsockname()[1]
        assert (await failure(open_port, NAME, taken)).errno == errno.EADDRINUSE


@every_port
async def test_name_that_cannot_be_encoded_does_not_resolve(open_port):
    assert (await failure(open_port, "ü" * 70)).errno == socket.EAI_NONAME


@pytest.mark.parametrize("second_host", [LOCAL, "localhost"])
async def test_each_address_of_a_peer_keeps_its_port(second_host):
    first, second = free_ports(2)
    address = Address.parse(f"tcp://{LOCAL}:{first}|{second_host}:{second}")
    listener = await Transports()["tcp"].listen(address, frame_bytes_max=100)
    try:
        for port in (first, second):
            await (await trio.open_tcp_stream(LOCAL, port)).aclose()
    finally:
        await listener.aclose()
