"""A real server in this process with an admin port, and requests to that port with any credentials."""

import ssl
import struct
from contextlib import asynccontextmanager, closing
from http.client import HTTPConnection, HTTPSConnection

import trio
from msgspec import structs
from trio_websocket import wrap_client_stream

from tests.kit.launcher import free_ports
from trioquorum.config import standalone
from trioquorum.events import Audited, ClientsListening, Events
from trioquorum.server.admin.server import serve
from trioquorum.server.admin.settings import build_admin_settings
from trioquorum.transport import Address
from trioquorum.wire.records import Acl, CreateFlag, CreateRequest, Op, Perm

TOKEN = "a-long-enough-token"


class SecuredServer:
    """``tls`` is the context with which requests are sent by default, or ``None`` for plain HTTP."""

    def __init__(self, port: int, tls: ssl.SSLContext | None) -> None:
        self.port = port
        self.tls = tls
        self.hosts = ""
        self.events = []

    @property
    def audited(self):
        lines = [each.line for each in self.events if isinstance(each, Audited)]
        return [dict(field.split("=", 1) for field in line.split("\t")) for line in lines]

    async def request(self, path, headers=(), body=None, *, tls=None, host="127.0.0.1"):
        """Send a GET, or with a body a POST. Return the status and the body of the response."""
        tls = tls or self.tls

        def send():
            more = {"context": tls} if tls else {}
            with closing((HTTPSConnection if tls else HTTPConnection)(host, self.port, timeout=30, **more)) as link:
                encoded = {
                    name: value.encode() if isinstance(value, str) else value for name, value in dict(headers).items()
                }
                link.request("GET" if body is None else "POST", path, body, encoded)
                response = link.getresponse()
                return response.status, response.read()

        return await trio.to_thread.run_sync(send)

    @asynccontextmanager
    async def websocket(self, path, *subprotocols, tls=None):
        async with await trio.open_tcp_stream("127.0.0.1", self.port) as stream, trio.open_nursery() as nursery:
            if tls := tls or self.tls:
                stream = trio.SSLStream(stream, tls, server_hostname="127.0.0.1", https_compatible=True)
            yield await wrap_client_stream(nursery, stream, f"127.0.0.1:{self.port}", path, subprotocols=subprotocols)
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def secured_server(folder, trusting=None, *, token="", host="127.0.0.1", **settings):
    """Run a standalone server. With ``trusting``, a client's TLS context, its admin port has an https:// address."""
    (port,) = free_ports(1)
    server, listening = SecuredServer(port, trusting), trio.Event()

    def read(event):
        server.events.append(event)
        if isinstance(event, ClientsListening) and event.address.startswith(first_scheme):
            server.hosts = f"127.0.0.1:{Address.parse(event.address).port}"
            listening.set()

    config = structs.replace(standalone(folder / "data", Address("tcp", "127.0.0.1", 0)), **settings)
    first_scheme = config.client_addresses[0].scheme
    admin = build_admin_settings(config, url=f"{'https' if trusting else 'http'}://{host}:{port}", token=token)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve, config, Events(read), admin)  # noqa: ASYNC113 - the next line waits
        with trio.fail_after(30):
            await listening.wait()
        yield server
        nursery.cancel_scope.cancel()


def login_protocols(*logins):
    """Return the subprotocols with which the web page offers its logins."""
    return [f"login.{login.encode().hex()}" for login in dict.fromkeys(("", *logins))]


async def create_in_session(socket, path):
    """Open a session on a ``/client`` WebSocket, create a znode, and return the error code of the reply."""
    await socket.send_message(struct.pack(">iqiqi16s", 0, 0, 30_000, 0, 16, b""))
    await socket.get_message()
    request = CreateRequest(path, b"", [Acl(Perm.ALL, "world", "anyone")], CreateFlag.PERSISTENT_SEQUENTIAL)
    await socket.send_message(struct.pack(">ii", 1, Op.CREATE) + request.encode())
    return struct.unpack_from(">iqi", await socket.get_message())[2]
