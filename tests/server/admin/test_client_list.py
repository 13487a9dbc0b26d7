"""The page's list of client connections, from a real server. Access follows the rule for the command `cons`."""

import msgspec
import pytest

from tests.server.admin.servers import server
from trioquorum.client import connect_tcp
from trioquorum.server.admin import client_list
from trioquorum.server.admin.client_list import CLIENTS_HIDDEN_REASON, PATHS_MAX, list_clients
from trioquorum.server.admin.feed import Problem
from trioquorum.server.client_port.client_ports import ClientPorts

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
        (found,) = list_clients(shared[-1], "127.0.0.1", f"/OTHER-{PATHS_MAX}").clients
        assert (found.ephemerals, found.paths) == (PATHS_MAX + 1, [f"/other-{PATHS_MAX}"])
        assert list_clients(shared[-1], "10.0.0.1") == Problem(what="clients", reason=CLIENTS_HIDDEN_REASON)


async def test_search_finds_a_client_beyond_the_limit_but_only_by_visible_text(tmp_path, shared, monkeypatch):
    monkeypatch.setattr(client_list, "CLIENTS_MAX", 1)
    async with server(tmp_path) as (hosts, _), connect_tcp(hosts) as first:
        await first.create("/first", ephemeral=True)
        async with connect_tcp(hosts) as second:
            await second.create("/Second", ephemeral=True)
            state = shared[-1].clients()[-1]
            state.auth.append(("sasl", "bob"))

            def search(text):
                listing = list_clients(shared[-1], "127.0.0.1", text)
                return [each.session for each in listing.clients], listing.left_out, listing.unmatched

            found, missing = ([state.session], 1, 1), ([], 2, 2)
            assert search("")[1:] == search("127.0.0.1")[1:] == (1, 0)
            texts = (f"{state.session:#X}", state.address, "sasl:bob", "/sec")
            assert [search(text) for text in (*texts, "absent")] == [found] * 4 + [missing]
            shared[-1].config = msgspec.structs.replace(shared[-1].config, four_letter_words=frozenset({"cons"}))
            assert [search(text) for text in texts] == [found, found, missing, missing]
