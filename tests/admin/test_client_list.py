"""The page's list of client connections, from a real server. Access follows the rule for the command `cons`."""

import pytest

from tests.admin.servers import server
from trioquorum.admin.client_list import CLIENTS_HIDDEN_REASON, PATHS_MAX, list_clients
from trioquorum.admin.feed import Problem
from trioquorum.client import connect_tcp
from trioquorum.server.client_ports import ClientPorts

pytestmark = pytest.mark.realtime


@pytest.fixture
def shared(monkeypatch):
    """Capture the state that the server's client ports share."""
    found = []
    run = ClientPorts.run

    async def noted(ports):
        found.append(ports._shared)
        await run(ports)

    monkeypatch.setattr(ClientPorts, "run", noted)
    return found


async def test_client_list_includes_addresses_and_ephemerals(tmp_path, shared):
    assert list_clients(None, "").clients == []
    async with server(tmp_path) as (hosts, _), connect_tcp(hosts) as one, connect_tcp(hosts) as other:
        await one.create("/one", ephemeral=True)
        for at in range(PATHS_MAX + 1):
            await other.create(f"/other-{at}", ephemeral=True)
        listing = list_clients(shared[-1], "127.0.0.1")
        assert [(each.ephemerals, each.paths) for each in listing.clients] == [(1, ["/one"]), (PATHS_MAX + 1, [])]
        assert all(each.address.startswith("127.0.0.1:") for each in listing.clients)
        assert listing.left_out == 0
        assert list_clients(shared[-1], "10.0.0.1") == Problem(what="clients", reason=CLIENTS_HIDDEN_REASON)
