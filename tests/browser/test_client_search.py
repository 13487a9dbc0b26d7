"""The page finds a client that is not among those which a server lists at first."""

from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

from bench.harness import wire
from tests.kit.launcher import WITHIN_S, Server, free_ports, peer_table, serve_command
from trioquorum.server.admin.client_list import CLIENTS_MAX
from trioquorum.system.platforms.processes import raise_open_file_limit

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

ROWS_MAX = 200


@pytest.mark.daily
@pytest.mark.parametrize("count", [CLIENTS_MAX + 20, pytest.param(5000, marks=pytest.mark.nightly)])
def test_search_finds_the_last_of_many_clients(blank, tmp_path, count):
    raise_open_file_limit()
    client, quorum, election, admin = free_ports(4)
    ports = {"client": client, "quorum": quorum, "election": election}
    peer = peer_table(1, admin=f"http://127.0.0.1:{admin}", **{k: f"tcp://127.0.0.1:{v}" for k, v in ports.items()})
    (tmp_path / "peers.toml").write_text(f"[limits]\nconnections_per_ip_max = 0\n{peer}", "utf-8")
    server, page = Server(tmp_path / "log", client), blank.page
    server.launch(serve_command("--id", 1, "--peers", tmp_path / "peers.toml", "--data-dir", tmp_path / "data"))
    with ExitStack() as stack:
        stack.callback(server.kill)
        server.wait_serving()
        page.goto(f"http://127.0.0.1:{admin}/")
        blank.leader()
        for _ in range(count):
            sock, session = wire.open_session(client, 40_000, WITHIN_S)
            stack.enter_context(sock)
        blank.tab("clients")
        search, rows = page.get_by_label("Find a client"), page.locator(".clients tbody tr")
        status = page.get_by_text("clients, as they are now")
        expect(status).to_have_text(
            f"{ROWS_MAX} of {count} clients, as they are now; {count - ROWS_MAX} are not listed"
        )
        first = rows.first.element_handle()
        with wire.open_session(client, 40_000, WITHIN_S)[0]:
            expect(status).to_contain_text(f"of {count + 1} clients")
        assert first.evaluate("(row) => row.isConnected"), "a refresh has rebuilt the rows"
        search.press_sequentially(f"{session.id:#x}")
        expect(status).to_have_text(f"1 of {count} clients, as they are now")
        expect(rows).to_contain_text(f"127.0.0.1:{sock.getsockname()[1]}")
        search.fill("x" * 5000)
        expect(status).to_have_text(f"0 of {count} clients, as they are now")
        search.fill("")
        expect(rows).to_have_count(ROWS_MAX)
        assert not blank.problems
