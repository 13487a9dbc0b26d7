"""Real servers with admin ports: a standalone one in this process, and an ensemble of three processes."""

import json
from contextlib import AsyncExitStack, asynccontextmanager
from http.client import HTTPConnection
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import trio
from msgspec import structs

from tests.kit.launcher import free_ports
from tests.kit.processes import Ensemble
from trioquorum.config import standalone
from trioquorum.events import ClientsListening, Events
from trioquorum.server.admin.server import serve as run_server
from trioquorum.server.admin.settings import AdminSettings
from trioquorum.transport import Address

ROOT = {"Authorization": "digest super:secret"}


@asynccontextmanager
async def server(tmp_path, **settings_more):
    """Yield a standalone server's client address, and a function that sends requests to its admin port."""
    (port,) = free_ports(1)
    settings = AdminSettings(host="127.0.0.1", port=port, hosts=frozenset({"127.0.0.1"}))
    listening, addresses = trio.Event(), []

    def read(event):
        if isinstance(event, ClientsListening) and event.address.startswith("tcp"):
            addresses.append(Address.parse(event.address))
            listening.set()

    def ask(path, headers):
        try:
            with urlopen(Request(f"http://127.0.0.1:{port}{path}", headers=headers), timeout=20) as answer:
                return answer.read()
        except HTTPError as refusal:
            refusals.enter_context(refusal)  # The caller may still read its body.
            raise

    async with AsyncExitStack() as refusals, trio.open_nursery() as nursery:
        config = structs.replace(standalone(tmp_path, Address("tcp", "127.0.0.1", 0)), **settings_more)
        nursery.start_soon(run_server, config, Events(read), settings)
        with trio.fail_after(20):
            await listening.wait()
        yield f"127.0.0.1:{addresses[0].port}", lambda path, headers={}: trio.to_thread.run_sync(ask, path, headers)
        nursery.cancel_scope.cancel()


class Administered(Ensemble):
    """Three peers with admin ports."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, tick_time_ms=500)
        self.admin = dict(zip(self.ids, free_ports(3), strict=True))
        text = self.config.read_text()
        for i in self.ids:
            text = text.replace(f"id = {i}\n", f'id = {i}\nadmin = "http://127.0.0.1:{self.admin[i]}"\n')
        self.config.write_text(text)

    def ask(
        self, i: int, method: str, path: str, said: object = None, headers: dict[str, str] | None = None
    ) -> tuple[int, dict[str, str], bytes]:
        """Send a request to the admin port of peer ``i``; return the status, headers and body."""
        connection = HTTPConnection("127.0.0.1", self.admin[i], timeout=20)
        body = said if said is None or isinstance(said, bytes) else json.dumps(said)
        connection.request(method, path, body, headers or {})
        answer = connection.getresponse()
        found = answer.status, {name.lower(): text for name, text in answer.getheaders()}, answer.read()
        connection.close()
        return found
