"""A local caller without a login sees only the znode names that it could list, on the client and the admin port."""

import msgspec
import pytest
import trio

from tests.server.admin.scene import frames
from tests.server.admin.secured import TOKEN, secured_server
from trioquorum.client import Acl, Perm, connect_tcp
from trioquorum.config.security import AuthSettings
from trioquorum.server.admin.feed import Clients
from trioquorum.tools.monitor.status import query_four_letter_word
from trioquorum.transport import Address

pytestmark = pytest.mark.realtime

USERS = {"sasl_users": {"billing": "b"}}
WORDS = ("dump", "wchc", "wchp")
OPEN, OWNER = Acl(Perm.ALL, "world", "anyone"), Acl(Perm.ALL, "sasl", "billing")
PARENTS = {"public": [OPEN], "by-address": [OWNER, Acl(Perm.READ, "ip", "127.0.0.1")], "private": [OWNER]}
LISTABLE = {"public", "by-address"}

# The settings, the admin token, and the parents below which the client port and the admin port show names
CASES = {
    "ACLs": ({"auth": AuthSettings(**USERS)}, "", LISTABLE, LISTABLE),
    "no ACLs": ({"auth": AuthSettings(skip_acl=True, **USERS)}, "", {*PARENTS}, {*PARENTS}),
    "required login": ({"auth": AuthSettings(required_schemes=frozenset(["sasl"]), **USERS)}, "", set(), set()),
    "token": ({"auth": AuthSettings(**USERS)}, TOKEN, LISTABLE, {*PARENTS}),
    "listed words": (
        {"auth": AuthSettings(**USERS), "four_letter_words": frozenset((*WORDS, "cons"))},
        "",
        {*PARENTS},
        {*PARENTS},
    ),
}


def find_shown(text):
    return {parent for parent in PARENTS if f"/{parent}/open/name" in text}


async def list_on_page(server):
    async with server.websocket("/feed", "trioquorum.feed") as feed:
        await feed.send_message(msgspec.msgpack.encode({"ask": "clients"}))
        with trio.fail_after(30):
            while not (found := [each for each in await frames(feed) if isinstance(each, Clients)]):
                pass
    return repr(found)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
async def test_only_listable_names_are_shown(tmp_path, case):
    settings, token, on_client_port, on_admin_port = CASES[case]
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    async with (
        secured_server(tmp_path, token=token, **settings) as server,
        connect_tcp(server.hosts, sasl=("billing", "b")) as client,
    ):
        for parent, acl in PARENTS.items():
            await client.create(f"/{parent}", acl=acl)
            await client.create(f"/{parent}/open", acl=[OPEN])
            await client.create(f"/{parent}/open/name", acl=[OWNER], ephemeral=True)
            await client.exists(f"/{parent}/open/name", lambda _: None)
        for word in WORDS:
            text = await query_four_letter_word(Address.parse(f"tcp://{server.hosts}"), word)
            assert (find_shown(text), text.count("/(hidden)")) == (on_client_port, 3 - len(on_client_port)), word
        for command in ("dump", "watches", "watches_by_path"):
            status, body = await server.request(f"/commands/{command}", headers)
            assert (status, find_shown(body.decode())) == (200, on_admin_port), command
        assert sum(map(len, msgspec.json.decode(body)["path_to_session_ids"].values())) == 3
        if not token:
            assert find_shown(await list_on_page(server)) == on_admin_port


@pytest.mark.slow
async def test_top_hides_private_names(tmp_path):
    async with (
        secured_server(tmp_path, auth=AuthSettings(**USERS)) as server,
        connect_tcp(server.hosts, sasl=("billing", "b")) as client,
    ):
        for parent, acl in PARENTS.items():
            await client.create(f"/{parent}", acl=acl)
        await server.request("/commands/top")  # This starts the sampling.
        for parent in PARENTS:
            await client.exists(f"/{parent}/open/name")
        _, body = await server.request("/commands/top")
    assert (find_shown(body.decode()), b"/(hidden)" in body) == (LISTABLE, True)
