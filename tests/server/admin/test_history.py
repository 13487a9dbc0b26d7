"""Znode history on the admin port of a running ensemble: it is complete, respects ACLs and stays up to date."""

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from kazoo.security import make_acl, make_digest_acl
from typer.testing import CliRunner

from tests.kit.launcher import WITHIN_S, free_ports, mode, wait_until
from tests.server.admin.servers import ROOT, Administered
from trioquorum.cli import app
from trioquorum.tools.monitor import admin_client
from trioquorum.tree.acl import digest_id

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

ANN = {"Authorization": "digest ann:x"}


@pytest.fixture(scope="module")
def ensemble(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Administered]:
    with Administered(tmp_path_factory.mktemp("history")) as found:
        text = found.config.read_text()
        super_digest = f'super_digest = "{digest_id(b"super:secret")}"'
        found.config.write_text(text.replace("[ensemble]", f"[ensemble]\n{super_digest}"))
        found.start().wait_serving()
        client = found.client(1)
        client.add_auth("digest", "ann:x")
        client.create("/app", b"blue")
        client.set("/app", b"green")
        client.create("/app/secret", b"1", acl=[make_digest_acl("ann", "x", all=True)])
        client.set("/app/secret", b"2")
        client.create("/app/opened", b"hidden", acl=[make_digest_acl("ann", "x", all=True)])
        client.set_acls("/app/opened", [make_acl("world", "anyone", all=True)])
        client.set("/app/opened", b"seen")
        client.create("/app/closed", b"was open")
        client.set_acls("/app/closed", [make_digest_acl("ann", "x", all=True)])
        client.stop()
        client.close()
        yield found


def lines(body: bytes) -> list[dict[str, Any]]:
    return [json.loads(line) for line in body.splitlines() if line]


def fetch_entries(
    ensemble: Administered, i: int, query: str, headers: dict[str, str] | None = None
) -> list[dict[str, Any]]:
    status, _, body = ensemble.ask(i, "GET", f"/commands/{query}", headers=headers)
    assert status == 200, body
    *found, rest = lines(body)
    assert rest["notes"] == []
    return found


@pytest.mark.daily
def test_every_peer_reports_all_changes(ensemble: Administered) -> None:
    for i in ensemble.ids:
        wait_until("it has all", lambda i=i: len(fetch_entries(ensemble, i, "history?path=/app")) == 2)
        changes = fetch_entries(ensemble, i, "history?path=/app")
        assert [(each["change"], each["diff"][1:]) for each in changes] == [
            ("changed", ["-blue", "+green"]),
            ("created", ["+blue"]),
        ]


def test_history_includes_client_address_and_identity(ensemble: Administered) -> None:
    (changed, _) = fetch_entries(ensemble, 1, "history?path=/app", ROOT)
    assert changed["client"].startswith("127.0.0.1:")
    (who,) = changed["identities"]
    assert who == "digest:ann:x"


@pytest.mark.sampled(2)
@pytest.mark.parametrize("query", ["history?path={}", "tree?path={}&at=0s"])
@pytest.mark.parametrize(("then", "now"), [("r", "r"), ("ra", "r"), ("r", "ra"), ("ra", "ra")])
@pytest.mark.long
def test_password_hashes_require_past_and_current_admin_permission(ensemble, query, then, now) -> None:
    path, hashed = f"/hash-{query[0]}-{then}-{now}", digest_id(b"ann:x")
    acls = [
        [make_digest_acl("ann", "x", all=True), make_acl("world", "anyone", read=True, admin="a" in perms)]
        for perms in (then, now)
    ]
    client = ensemble.client(1)
    client.add_auth("digest", "ann:x")
    _, stat = client.create(path, acl=acls[0], include_data=True)
    client.set_acls(path, acls[1])
    client.stop()
    client.close()
    query = query.format(path).replace("0s", hex(stat.czxid))
    oldest = fetch_entries(ensemble, 1, query)[-1]
    visible = then == now == "ra"
    assert oldest["acl"][0] == (f"digest:{hashed}:rwcda" if visible else "digest:ann:x:rwcda")
    assert oldest.get("acl_masked", False) is not visible
    assert fetch_entries(ensemble, 1, query, ANN)[-1]["acl"][0] == f"digest:{hashed}:rwcda"


def command(ensemble: Administered, *arguments: str) -> list[dict[str, Any]]:
    ran = CliRunner().invoke(app, ["history", *arguments, "--json"])
    assert ran.exit_code == 0, ran.output
    return [said for said in lines(ran.stdout.encode()) if "path" in said]


def all_named(changes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return ``changes`` if each names its client, else an empty list. A busy peer may report its clients too late."""
    return changes if all(each.get("client", "").startswith("127.0.0.1:") for each in changes) else []


@pytest.mark.daily
def test_history_merges_client_info_from_all_peers(ensemble: Administered, tmp_path: Path) -> None:
    for i in ensemble.ids:
        client = ensemble.client(i)
        client.add_auth("digest", f"user{i}:x")
        client.ensure_path("/turns")
        client.create(f"/turns/{i}")
        client.stop()
        client.close()
    (tmp_path / "auth").write_text("digest:super:secret")
    for first in ensemble.ids:
        urls = [f"http://127.0.0.1:{ensemble.admin[i]}" for i in (first, *(set(ensemble.ids) - {first}))]
        asked = [word for url in urls for word in ("--admin", url)]
        wait_until("it has all", lambda asked=asked: len(command(ensemble, "/turns", "--below", *asked[:2])) == 4)
        said = ("/turns", "--below", "--auth-file", str(tmp_path / "auth"), *asked)
        found = wait_until("all are named", lambda said=said: all_named(command(ensemble, *said)))
        who = {each["path"]: each["identities"][0].rsplit(":", 1)[0] for each in found}
        assert who == {"/turns": "digest:user1", **{f"/turns/{i}": f"digest:user{i}" for i in ensemble.ids}}
        alone = command(ensemble, "/turns", "--below", *asked[:2])
        assert {each["path"] for each in alone if "client" in each} >= {f"/turns/{first}"}
        assert len([each for each in alone if "client" in each]) < 4


def test_later_login_is_not_credited_with_earlier_writes(ensemble: Administered) -> None:
    client = ensemble.client(2)
    client.create("/credited")
    for user in ("ann", "bob"):
        client.add_auth("digest", f"{user}:x")
        client.set("/credited", user.encode())
    client.stop()
    client.close()

    def list_writers(order: tuple[int, ...]) -> list[list[str]]:
        asked = [word for i in order for word in ("--admin", f"http://127.0.0.1:{ensemble.admin[i]}")]
        return [sorted(each.get("identities", [])) for each in all_named(command(ensemble, "/credited", *asked))]

    expected = [["digest:ann:x", "digest:bob:x"], ["digest:ann:x"], []]
    for order in ((2,), (1, 2)):  # Only peer 2 knows the session.
        wait_until("each write has its writer", lambda order=order: list_writers(order) == expected)


@pytest.mark.daily
def test_hung_peer_does_not_block_history(ensemble: Administered, monkeypatch: pytest.MonkeyPatch) -> None:
    clients = [ensemble.client(2), ensemble.client(3)]
    clients[0].create("/unheld")
    clients[1].retry(clients[1].set, "/unheld", b"1")
    monkeypatch.setattr(admin_client, "HISTORY_TIMEOUT_S", None)  # Who waits for the silent one does so for ever.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        urls = [f"http://127.0.0.1:{port}" for port in (silent.getsockname()[1], ensemble.admin[2], ensemble.admin[3])]
        asked = [word for url in urls for word in ("--admin", url)]
        wait_until("it has all", lambda: len(command(ensemble, "/unheld", *asked[2:4])) == 2)
        wait_until("both are named", lambda: all_named(command(ensemble, "/unheld", *asked)))
    for client in clients:
        client.stop()
        client.close()


def test_clients_command_has_same_access_rules_as_cons(tmp_path: Path) -> None:
    port, admin = free_ports(2)
    lines = f"clientPort={port}\ndataDir={tmp_path}\nadmin.serverPort={admin}\nadmin.serverAddress=127.0.0.1\n"
    (tmp_path / "zoo.cfg").write_text(
        f"{lines}4lw.commands.whitelist=srvr\nDigestAuthenticationProvider.superDigest={digest_id(b'super:secret')}\n"
    )
    serve = [sys.executable, "-m", "trioquorum", "serve", "--config", str(tmp_path / "zoo.cfg")]
    with subprocess.Popen(serve, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            wait_until("it serves", lambda: mode(port) == "standalone")
            for headers, status in (({}, 403), (ROOT, 200)):
                connection = HTTPConnection("127.0.0.1", admin, timeout=WITHIN_S)
                connection.request("GET", "/commands/clients?sessions=0x1", headers=headers)
                answer = connection.getresponse()
                assert (answer.status, "clients" in json.loads(answer.read())) == (status, status == 200)
                connection.close()
        finally:
            server.terminate()


def test_history_is_filtered_by_past_and_current_acls(ensemble: Administered) -> None:
    query = "history?path=/app&below=1"
    assert {each["path"] for each in fetch_entries(ensemble, 1, query)} == {"/app", "/app/opened"}
    opened = [each for each in fetch_entries(ensemble, 1, query) if each["path"] == "/app/opened"]
    assert [each["diff"][1:] for each in opened] == [["-hidden", "+seen"]]
    for may in (ROOT, ANN):
        assert len(fetch_entries(ensemble, 1, query, may)) == 9
    status, _, body = ensemble.ask(1, "GET", "/commands/history?path=/app/secret")
    assert (status, json.loads(body)["error"]) == (403, "not allowed to read /app/secret")


def test_past_tree_is_filtered_by_acls(ensemble: Administered) -> None:
    zxid = fetch_entries(ensemble, 1, "history?path=/app/closed", ROOT)[-1]["zxid"]
    query = f"tree?path=/app&at={zxid}"
    assert [each["path"] for each in fetch_entries(ensemble, 1, query)] == ["/app", "/app/opened"]
    found = fetch_entries(ensemble, 1, query, ANN)
    assert {each["path"]: each["data"] for each in found} == {
        "/app": "green",
        "/app/closed": "was open",
        "/app/opened": "seen",
        "/app/secret": "2",
    }


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("query", "status"),
    [
        ("history?path=app", 400),
        ("history?path=/&last=x", 400),
        ("tree?path=/&at=then", 400),
        ("tree?at=0x0", 200),
        *(
            (query, 400)
            for query in ("tree?at=", "tree?time=1h", "tree?at=1h&at=2h", "history?at=1h", "history?below=off")
        ),
    ],
)
def test_invalid_queries_are_rejected(ensemble: Administered, query: str, status: int) -> None:
    assert ensemble.ask(1, "GET", f"/commands/{query}")[0] == status


def test_cross_site_history_request_is_forbidden(ensemble: Administered) -> None:
    assert ensemble.ask(1, "GET", "/commands/history", headers={"Sec-Fetch-Site": "cross-site"})[0] == 403


@pytest.mark.daily
def test_history_follow_survives_leader_change(ensemble: Administered, tmp_path: Path) -> None:
    follower = ensemble.followers()[0]
    url = f"http://127.0.0.1:{ensemble.admin[follower]}"
    command = [sys.executable, "-m", "trioquorum", "history", "/live", "--below", "--follow", "--json", "--admin", url]
    client = ensemble.client(follower)
    output = tmp_path / "followed"
    with output.open("wb") as opened, subprocess.Popen(command, stdout=opened) as following:
        try:
            wait_until("it follows", lambda: b"seen_from" in output.read_bytes())
            client.create("/live", b"1")
            wait_until("the change is told", lambda: b"/live" in output.read_bytes())
            ran = CliRunner().invoke(app, ["handover", "--peers", str(ensemble.config), "--to", str(follower)])
            assert ran.exit_code == 0, ran.output
            ensemble.wait_serving()
            client.retry(client.set, "/live", b"2")
            wait_until("the next is told", lambda: output.read_bytes().count(b'"path":"/live"') == 2)
        finally:
            following.terminate()
            client.stop()
            client.close()
