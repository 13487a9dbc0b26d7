"""The commands of the admin port, ``restore`` among them, and /live, /ready and /metrics."""

import gzip
import json
import socket
import threading
import time
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from urllib.error import HTTPError

import pytest
import trio
from kazoo.client import KazooClient
from typer.testing import CliRunner

from tests.kit.launcher import WITHIN_S, Zookeeper, free_ports, wait_until
from tests.kit.processes import tree_of
from tests.server.admin.servers import ROOT, Administered, server
from trioquorum.cli import app
from trioquorum.client import connect_tcp
from trioquorum.client.transaction import OPEN_ACL
from trioquorum.config import standalone
from trioquorum.server.admin import commands
from trioquorum.server.admin.commands import ALIASES, Commands
from trioquorum.server.admin.http import Head
from trioquorum.server.admin.settings import AdminLimits
from trioquorum.server.storage.offline.snapshots import load
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.tools.monitor import admin_client
from trioquorum.transport import Address
from trioquorum.tree.data_tree import DataTree

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# ``/commands``: the fields that Apache ZooKeeper 3.8.0 has, with what is true here; /live, /ready and /metrics.

JAVA = {
    "configuration": "client_port data_dir data_log_dir tick_time max_client_cnxns min_session_timeout"
    " max_session_timeout server_id client_port_listen_backlog",
    "connection_stat_reset": "",
    "connections": "connections secure_connections",
    "dirs": "datadir_size logdir_size",
    "dump": "expiry_time_to_session_ids session_id_to_ephemeral_paths",
    "environment": "zookeeper.version host.name os.name os.arch os.version user.name user.home user.dir",
    "get_trace_mask": "tracemask",
    "hash": "digests",
    "initial_configuration": "initial_configuration",
    "is_read_only": "read_only",
    "last_snapshot": "zxid timestamp",
    "leader": "is_leader leader_id",
    "monitor": "version server_state avg_latency num_alive_connections outstanding_requests znode_count watch_count",
    "observer_connection_stat_reset": "",
    "observers": "synced_observers observers",
    "ruok": "",
    "server_stats": "version read_only server_stats node_count",
    "set_trace_mask?traceMask=306": "tracemask",
    "stat_reset": "",
    "stats": "version read_only server_stats node_count connections secure_connections",
    "system_properties": "",
    "voting_view": "current_config",
    "watch_summary": "num_connections num_paths num_total_watches",
    "watches": "session_id_to_watched_paths",
    "watches_by_path": "path_to_session_ids",
    "zabstate": "myid is_leader voting last_zxid zab_epoch zab_counter zabstate",
}
CONNECTION = (
    "remote_socket_address interest_ops outstanding_requests packets_received packets_sent session_id last_operation"
    " established session_timeout last_cxid last_zxid last_response_time last_latency min_latency avg_latency"
    " max_latency"
)


async def test_command_responses_have_zookeeper_fields(tmp_path, monkeypatch):
    # On a slow machine, the client's own watch on /zookeeper/config would appear among the watches.
    monkeypatch.setattr("trioquorum.client.connector.FIRST_CHECK_S", 3600.0)
    async with server(tmp_path) as (hosts, ask), connect_tcp(hosts) as client:
        await client.create("/mine", b"", ephemeral=True)
        await client.get("/mine", watch=lambda event: None)
        assert set(JAVA) - {"set_trace_mask?traceMask=306"} < set(json.loads(await ask("/commands"))["commands"])
        responses = {name: json.loads(await ask(f"/commands/{name}")) for name in JAVA}
        for name, fields in JAVA.items():
            assert set(fields.split()) <= set(responses[name]), name
            assert (responses[name]["command"], responses[name]["error"]) == (name.partition("?")[0], None)
        session = client.session if isinstance(client.session, int) else client.session[0]
        (connection,) = responses["connections"]["connections"]  # and not the admin port, which asks
        assert len(responses["stats"]["connections"]) == responses["monitor"]["num_alive_connections"] == 1
        assert set(connection) == set(CONNECTION.split())
        assert connection["session_id"] == session
        assert responses["dump"]["session_id_to_ephemeral_paths"] == {str(session): ["/mine"]}
        assert [session] in responses["dump"]["expiry_time_to_session_ids"].values()
        assert responses["watches"]["session_id_to_watched_paths"] == {str(session): ["/mine"]}
        assert responses["watches_by_path"]["path_to_session_ids"] == {"/mine": [session]}
        assert responses["watch_summary"]["num_total_watches"] == 1
        assert responses["set_trace_mask?traceMask=306"]["tracemask"] == 306
        assert responses["server_stats"]["server_stats"]["server_state"] == "standalone"
        assert responses["system_properties"]["tick_time_ms"] == 2000


async def test_errors_are_json_with_http_error_status(tmp_path):
    async with server(tmp_path) as (_, ask):
        with pytest.raises(HTTPError) as caught:
            await ask("/commands/nonsense")
        assert (caught.value.code, json.loads(caught.value.read())) == (
            404,
            {"command": "nonsense", "error": "Unknown command: nonsense"},
        )
        with pytest.raises(HTTPError) as caught:
            await ask("/commands/stmk?traceMask=x")
        response = json.loads(caught.value.read())
        assert response["error"] == "set_trace_mask requires ?traceMask= with a 64-bit integer, not 'x'"


async def test_mutating_commands_reject_unexpected_parameters(tmp_path):
    async with server(tmp_path) as (_, ask):
        for command in ("srst?dry_run=1", "crst?session=1", "stmk?traceMask=1&traceMask=2", "stmk?traceMask=1&x="):
            with pytest.raises(HTTPError) as caught:
                await ask(f"/commands/{command}")
            assert (caught.value.code, b"unexpected parameter" in caught.value.read()) == (400, True)


@pytest.mark.parametrize("command", ["stat_reset", "crst", "set_trace_mask?traceMask=1"])
async def test_cross_site_reset_commands_are_forbidden(tmp_path, command):
    name = command.partition("?")[0]
    named = ALIASES.get(name, name)
    async with server(tmp_path) as (_, ask):
        for site in ("none", "same-origin"):
            assert json.loads(await ask(f"/commands/{command}", {"Sec-Fetch-Site": site}))["error"] is None
        for site in ("cross-site", "same-site"):
            with pytest.raises(HTTPError) as refused:
                await ask(f"/commands/{command}", {"Sec-Fetch-Site": site})
            assert (refused.value.code, json.loads(refused.value.read())["command"]) == (403, named)
        await ask("/commands/monitor", {"Sec-Fetch-Site": "cross-site"})


async def test_large_responses_are_built_off_the_event_loop(tmp_path, monkeypatch):
    beside = []

    class Answers(dict):
        def items(self):
            beside.append(trio.lowlevel.in_trio_run())
            return super().items()

    def fields(said):
        beside.append(trio.lowlevel.in_trio_run())
        return {"connections": Answers(said=said)}

    monkeypatch.setattr(commands, "COMMANDS", {"connections": ("cons", fields)})
    async with server(tmp_path) as (_, ask):
        await ask("/commands/connections")
    assert beside == [False, False]


async def test_health_probes_and_metrics_endpoints(tmp_path):
    async with server(tmp_path) as (hosts, ask), connect_tcp(hosts) as client:
        await client.create("/a", b"")
        assert await ask("/live") == b"live\n"
        assert await ask("/ready") == b"ready: standalone\n"
        lines = (await ask("/metrics")).decode().splitlines()
        assert "# TYPE packets_received counter" in lines
        assert "# TYPE znode_count gauge" in lines
        assert "# HELP znode_count Znodes" in lines
        assert "# TYPE process_cpu_seconds_total counter" in lines
        assert "# TYPE trioquorum_feed_events counter" in lines
        assert "# TYPE trioquorum_pages gauge" in lines
        assert "num_alive_connections 1" in lines
        assert "# TYPE fsynctime summary" in lines


@pytest.mark.slow
@pytest.mark.parametrize(("ip", "refused"), [("192.0.2.1", True), ("::1", False), ("", False)])
async def test_dump_without_token_is_restricted_to_local_clients(ip, refused):
    class Asked(Exception):
        """Raised by the stub to show that a request would have reached the peer."""

    class Peer:
        @property
        def clients(self):
            raise Asked

    asked = Commands(AdminLimits(), Peer(), standalone(None, Address("tcp", "127.0.0.1")))
    head = Head(method="GET", path="/commands/dump", headers={}, ip=ip)
    if refused:
        error = json.loads((await asked.command(head)).body)["error"]
        assert error.startswith("dump is not executed because it is not in the whitelist.")
    else:
        with pytest.raises(Asked):
            await asked.command(head)


# Commands that do something: the leadership, clients' connections, snapshots; who may, and how often.


@pytest.fixture(scope="module")
def ensemble(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Administered]:
    with Administered(tmp_path_factory.mktemp("care")) as found:
        found.start().wait_serving()
        yield found


@pytest.mark.slow
def test_handover_command_transfers_leadership(ensemble: Administered) -> None:
    successor = ensemble.followers()[0]
    ran = CliRunner().invoke(app, ["handover", "--peers", str(ensemble.config), "--to", str(successor)])
    assert (ran.exit_code, ran.output) == (0, f"peer {successor} leads\n")
    wait_until("the successor leads", lambda: ensemble.modes().get(successor) == "leader")
    ensemble.wait_serving()
    refused = CliRunner().invoke(app, ["handover", "--peers", str(ensemble.config), "--to", "9"])
    assert refused.exit_code == 1
    assert "peer 9 cannot take over leadership" in refused.output
    assert "does not lead" not in refused.output
    again = CliRunner().invoke(app, ["handover", "--peers", str(ensemble.config), "--to", str(successor)])
    assert (again.exit_code, again.output) == (0, f"peer {successor} leads\n")


@pytest.mark.slow
def test_handover_command_leaves_no_request_in_flight(ensemble: Administered, monkeypatch) -> None:
    """A request that ended with the process could abort a TLS handshake, which raises an alert."""
    fetch_term, in_flight = admin_client._fetch_term, set()
    old_leader, successor = ensemble.leader(), ensemble.followers()[0]

    def fetch_slowly_from_old_leader(url, credentials):
        in_flight.add(url)
        time.sleep(1.5 if url.endswith(f":{ensemble.admin[old_leader]}") else 0)
        term = fetch_term(url, credentials)
        in_flight.remove(url)
        return term

    monkeypatch.setattr(admin_client, "_fetch_term", fetch_slowly_from_old_leader)
    ran = CliRunner().invoke(app, ["handover", "--peers", str(ensemble.config), "--to", str(successor)])
    assert (ran.exit_code, in_flight) == (0, set())
    ensemble.wait_serving()


@pytest.mark.slow
def test_handover_command_does_not_wait_for_the_lookup_of_another_peer(ensemble: Administered, monkeypatch) -> None:
    getaddrinfo, released, ended = socket.getaddrinfo, threading.Event(), threading.Event()

    def resolve(host, *arguments, **options):
        if host != "hangs.test":
            return getaddrinfo(host, *arguments, **options)
        released.wait(20)
        ended.set()
        raise socket.gaierror(socket.EAI_AGAIN, "no response")

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    urls = ["--admin", f"http://127.0.0.1:{ensemble.admin[ensemble.leader()]}", "--admin", "http://hangs.test:1"]
    ran = CliRunner().invoke(app, ["handover", *urls, "--to", str(ensemble.followers()[0])])
    has_waited = ended.is_set()
    released.set()
    assert ran.exit_code == 0, ran.output
    assert not has_waited, "too slow"
    ensemble.wait_serving()


def test_shed_connections_requires_root_permissions(ensemble: Administered) -> None:
    path = "/commands/shed_connections"
    client = ensemble.client(1)
    try:
        assert ensemble.ask(1, "GET", path)[0] in (404, 405)
        assert ensemble.ask(1, "POST", path, {"percentage": 100})[0] == 401
        assert ensemble.ask(1, "POST", path, {"percentage": 101}, ROOT)[0] == 400
        assert ensemble.ask(1, "POST", path, {}, ROOT)[0] == 400
        assert ensemble.ask(1, "POST", f"{path}?percentage=0", {"percentage": 100}, ROOT)[0] == 400
        session = client.client_id
        status, _, body = ensemble.ask(1, "POST", path, {"percentage": 100}, ROOT)
        assert (status, json.loads(body)["connections_shed"]) == (200, 1)
        client.retry(client.exists, "/")
        assert client.client_id == session, "its session goes on"
    finally:
        client.stop()
        client.close()


@pytest.mark.daily
def test_snapshot_command_is_authenticated_and_rate_limited(ensemble: Administered, tmp_path: Path) -> None:
    assert ensemble.ask(2, "GET", "/commands/snapshot")[0] == 401
    status, headers, body = ensemble.ask(2, "GET", "/commands/snapshot", headers=ROOT)
    assert (status, headers["snapshot_size"]) == (200, str(len(body)))
    file = tmp_path / f"snapshot.{headers['last_zxid'].removeprefix('0x')}"
    file.write_bytes(body)
    tree = load(file)
    assert "/zookeeper" in (tree[0] if isinstance(tree, tuple) else tree).nodes
    assert ensemble.ask(2, "GET", "/commands/snap", headers=ROOT)[0] == 429


@pytest.mark.long
def test_non_serving_peer_returns_503(tmp_path: Path) -> None:
    with Administered(tmp_path) as lonely:
        lonely.start(1)
        wait_until("the port is there", lambda: _reached(lonely, "/live") == 200)
        wait_until("the peer answers", lambda: _reached(lonely, "/commands/ruok") == 200)
        status, _, body = lonely.ask(1, "GET", "/commands/monitor")
        assert status == 503
        assert json.loads(body) == {
            "command": "monitor",
            "error": "This ZooKeeper instance is not currently serving requests",
        }


def _reached(ensemble: Administered, path: str) -> int:
    try:
        return ensemble.ask(1, "GET", path)[0]
    except OSError:
        return 0


# ----------------------------------------------------------------------------------------------------------------------
# ``/commands/restore``: a snapshot that is sent takes the place of everything, at all peers or at none.

RESTORE = "/commands/restore"


def connected(port: int) -> KazooClient:
    client = KazooClient(hosts=f"127.0.0.1:{port}", timeout=10)
    client.start(30)
    return client


@pytest.mark.daily
def test_restore_reverts_ensemble_to_snapshot(tmp_path: Path) -> None:
    with Administered(tmp_path) as ensemble:
        ensemble.start().wait_serving()
        leader = ensemble.leader()
        client = ensemble.client(leader)
        client.create("/kept", b"1")
        client.create("/kept/child-", sequence=True)
        before = tree_of(client)
        status, _, snapshot = ensemble.ask(leader, "GET", "/commands/snapshot", headers=ROOT)
        assert status == 200
        client.set("/kept", b"2")
        client.create("/later")
        client.stop()
        client.close()

        follower = ensemble.followers()[0]
        assert ensemble.ask(leader, "POST", RESTORE, snapshot)[0] == 401
        status, _, body = ensemble.ask(follower, "POST", RESTORE, snapshot, ROOT)
        assert status == 409
        assert f"to peer {leader}" in json.loads(body)["error"]
        status, _, body = ensemble.ask(leader, "POST", RESTORE, snapshot, ROOT)
        assert (status, json.loads(body)["error"]) == (200, None)
        assert ensemble.leader() == leader
        assert ensemble.ask(leader, "POST", RESTORE, snapshot, ROOT)[0] == 429

        ensemble.wait_serving()
        for i in ensemble.ids:
            client = ensemble.client(i)
            client.sync("/")
            assert tree_of(client) == before
            client.stop()
            client.close()
        client = ensemble.client(follower)
        assert client.create("/kept/child-", sequence=True) == "/kept/child-0000000001"
        after = tree_of(client)
        client.stop()
        client.close()
        ensemble.wait_equal()

        # And so it stays, whoever remembers it.
        for i in ensemble.ids:
            ensemble.kill(i)
        ensemble.start().wait_serving()
        for i in ensemble.ids:
            client = ensemble.client(i)
            client.sync("/")
            assert tree_of(client) == after
            client.stop()
            client.close()


@pytest.mark.long
def test_offline_peer_syncs_restored_tree_on_rejoin(tmp_path: Path) -> None:
    with Administered(tmp_path) as ensemble:
        ensemble.start().wait_serving()
        leader, away = ensemble.leader(), ensemble.followers()[0]
        client = ensemble.client(leader)
        client.create("/kept")
        snapshot = ensemble.ask(leader, "GET", "/commands/snapshot", headers=ROOT)[2]
        client.create("/later")
        ensemble.wait_equal()
        client.stop()
        client.close()
        ensemble.kill(away)
        assert ensemble.ask(leader, "POST", RESTORE, snapshot, ROOT)[0] == 200
        ensemble.start(away).wait_serving()
        client = ensemble.client(away)
        client.sync("/")
        assert set(client.get_children("/")) == {"kept", "zookeeper"}
        client.stop()
        client.close()


class Alone(Zookeeper):
    """A standalone server with an admin port."""

    def __init__(self, folder: Path, *lines: str) -> None:
        port, self.admin = free_ports(2)
        super().__init__("ours", folder, port, [f"admin.serverPort={self.admin}", *lines])

    def ask(self, method: str, path: str, body: bytes | None = None, **headers: str) -> tuple[int, bytes]:
        connection = HTTPConnection("127.0.0.1", self.admin, timeout=WITHIN_S)
        connection.request(method, path, body, ROOT | headers)
        answer = connection.getresponse()
        found = answer.status, answer.read()
        connection.close()
        return found


@pytest.mark.slow
def test_standalone_restore_accepts_foreign_snapshot_and_rejects_corrupt_one(tmp_path: Path) -> None:
    server = Alone(tmp_path / "alone", "admin.rateLimiterIntervalInMS=0")
    server.start()
    try:
        server.wait_serving()
        client = connected(server.port)
        client.create("/kept", b"1")
        before = tree_of(client)
        status, snapshot = server.ask("GET", "/commands/snapshot")
        assert status == 200
        client.create("/later")
        for damaged in (b"", snapshot[:-1], snapshot[:99] + bytes([snapshot[99] ^ 1]) + snapshot[100:], b"{}"):
            status, body = server.ask("POST", RESTORE, damaged)
            assert status == 400, body
            assert client.exists("/later"), "nothing was changed"
        # What an ensemble has written whose epochs went further.
        tree = DataTree()
        tree.create("/foreign", b"x", OPEN_ACL, 0, -1, 0x700000005, 1)
        tree.last_zxid = 0x700000005
        foreign = b"".join(snapshot_chunks(tree, tree.last_zxid, 1 << 20))
        client.stop()
        client.close()
        for sent, paths in ((gzip.compress(foreign), {"/", "/foreign"}), (snapshot, set(before))):
            status, body = server.ask("POST", RESTORE, sent)
            assert status == 200, body
            client = connected(server.port)
            assert set(tree_of(client)) == paths
            _, stat = client.create("/new", include_data=True)
            assert all(client.exists(path).mzxid < stat.czxid for path in paths), "history goes on, whatever came"
            client.delete("/new")
            client.stop()
            client.close()
        server.kill()
        server.start()
        server.wait_serving()
        client = connected(server.port)
        assert client.get("/kept")[0] == b"1"
        assert set(tree_of(client)) == set(before)
        client.stop()
        client.close()
    finally:
        server.stop()


@pytest.mark.slow
def test_rejected_large_upload_receives_error_response(tmp_path: Path) -> None:
    server = Alone(tmp_path / "alone", "admin.restore.enabled=false")
    server.start()
    try:
        server.wait_serving()
        for expect in ("", "100-continue"):  # This client does not wait for that.
            status, body = server.ask("POST", RESTORE, bytes(3 << 20), Expect=expect)
            assert status == 503
            assert "admin.restore.enabled=false" in json.loads(body)["error"]
    finally:
        server.stop()
