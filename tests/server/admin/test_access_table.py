"""Who may use the admin port: every kind of caller, for every route in the code."""

import json

import pytest
import trio
from trio_websocket import ConnectionClosed, ConnectionRejected

from tests.kit.certificates import Authority, subject
from tests.server.admin.secured import TOKEN, create_in_session, login_protocols, secured_server
from trioquorum.client import connect_tcp
from trioquorum.config import standalone
from trioquorum.config.security import AuthSettings, TlsSettings
from trioquorum.events import Events
from trioquorum.server.admin import commands
from trioquorum.server.admin.server import Admin
from trioquorum.server.admin.settings import AdminSettings
from trioquorum.server.peer.run import Surroundings
from trioquorum.wire.records import Acl, Perm

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

USERS = {"root": "pässword, 1", "named": "second", "plain": "third"}

# The callers of each access level, from the lowest to the highest: (token, login, name of the certificate)
CALLERS = {
    "without the token": [("", "", ""), ("a-wrong-token", f"sasl root:{USERS['root']}", "boss")],
    "with the token": [
        (TOKEN, "", ""),
        (TOKEN, "digest made:up", ""),
        (TOKEN, "sasl root:wrong", ""),
        (TOKEN, "sasl nobody:", ""),
        (TOKEN, "x509 CN=boss", ""),
    ],
    "with a login": [(TOKEN, "sasl plain:third", ""), (TOKEN, "", "worker")],
    "with a privileged login": [
        (TOKEN, f"sasl root:{USERS['root']}", ""),
        (TOKEN, "sasl named:second", ""),
        (TOKEN, "", "boss"),
    ],
}

# The routes that each level adds to those of the lower levels. ``/commands/NAME`` stands for all other commands.
ROUTES = {
    "without the token": "/ /live /ready /peers.json",
    "with the token": "/metrics /feed /top /commands /commands/handover /commands/NAME",
    "with a login": "/client /subtree /history /commands/history /commands/tree /commands/clients",
    "with a privileged login": (
        "/commands/snapshot /commands/snap /commands/restore /commands/rest /commands/shed_connections /commands/shed"
    ),
}

# These requests are invalid, so an authorized caller gets status 400 without starting a worker or changing anything.
INVALID = dict.fromkeys(("/commands/history", "/commands/tree"), "?path=relative")
INVALID |= dict.fromkeys(("/commands/snapshot", "/commands/snap", "/commands/restore", "/commands/rest"), "?x=1")
INVALID |= dict.fromkeys(("/commands/shed_connections", "/commands/shed", "/commands/handover"), "?x=1")
INVALID |= dict.fromkeys(("/commands/set_trace_mask", "/commands/stmk"), "?x=1")
FIRST_MESSAGES = {"/history": {"want": "clients"}, "/subtree": {"do": "export", "path": "/zookeeper/quota"}}


def list_routes(folder):
    """Return {route: "GET", "POST" or its WebSocket subprotocol}, and the routes that ``ROUTES`` may leave unnamed."""
    port = Admin(standalone(folder), Events(), AdminSettings(host="127.0.0.1", port=1), Surroundings()).port
    names = (*commands.COMMANDS, *commands.STATE_COMMANDS, *commands.METRIC_COMMANDS, *commands.ALIASES, "tasks", "top")
    others = {f"/commands/{name}" for name in (*names, "")}
    routes = dict.fromkeys(("/", *port._open_paths, *port._paths, *others), "GET")
    routes |= dict.fromkeys((*port._post_handlers, *port._uploads), "POST")
    return routes | {path: endpoint.subprotocol for path, endpoint in port._endpoints.items()}, others


async def may_request(server, route, method, token, login, tls):
    header = ", ".join(filter(None, (token and f"Bearer {token}", login)))
    path, body = route + INVALID.get(route, ""), b"{}" if method == "POST" else None
    status, text = await server.request(path, {"Authorization": header}, body, tls=tls)
    assert status in (400 if route in INVALID else 200, 401, 403), (route, status, text)
    return status not in (401, 403)


async def may_converse(server, route, protocol, token, login, tls):
    try:
        async with server.websocket(route, protocol, f"token.{token}", *login_protocols(login), tls=tls) as socket:
            if route == "/client":
                return await create_in_session(socket, "/made") == 0
            if route in FIRST_MESSAGES:
                await socket.send_message(json.dumps(FIRST_MESSAGES[route]).encode())
            return not (await socket.get_message()).startswith(b'{"error"')
    except ExceptionGroup as group:
        if group.split((ConnectionRejected, ConnectionClosed))[1]:
            raise
        return False


@pytest.mark.sampled(2)
@pytest.mark.parametrize("level", CALLERS)
async def test_each_level(tmp_path, level):
    (routes, others), rank = list_routes(tmp_path), list(CALLERS).index
    is_allowed = {route: rank(needed) <= rank(level) for needed, listed in ROUTES.items() for route in listed.split()}
    assert set(routes) - others == set(is_allowed) - {"/commands/NAME"}
    expected = {route: is_allowed.get(route, is_allowed["/commands/NAME"]) for route in routes}

    ca = Authority(tmp_path)
    files = {name: ca.issue(f"{name}.pem", common_name=name) for name in ("server", "boss", "worker")}
    auth = AuthSettings(
        required_schemes=frozenset(("sasl", "x509")),
        sasl_users=USERS,
        sasl_super_users=frozenset(("root",)),
        x509_super_user=subject(files["boss"]),
    )
    tls = TlsSettings(key_file=str(files["server"]), trust_file=str(ca.file))
    async with secured_server(tmp_path, ca.client(), token=TOKEN, auth=auth, tls=tls) as server:
        async with connect_tcp(server.hosts, sasl=("plain", "third")) as client:
            await client.set_acl("/", [Acl(Perm.ALL, "world", "anyone"), Acl(Perm.ALL, "sasl", "named")])
        for token, login, name in CALLERS[level]:
            context, found = ca.client(files.get(name)), {}
            for route, kind in routes.items():
                attempt = may_request if kind in ("GET", "POST") else may_converse
                with trio.fail_after(30):
                    found[route] = await attempt(server, route, kind, token, login, context)
            assert found == expected, (token, login, name)
