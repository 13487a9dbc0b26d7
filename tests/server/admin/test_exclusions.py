"""The admin port gives no access to a caller whom an ACL or the requirement of a certificate excludes."""

import pytest

from tests.kit.certificates import Authority
from tests.server.admin.secured import TOKEN, secured_server
from trioquorum.client import connect_tcp
from trioquorum.config.security import AuthSettings, TlsSettings
from trioquorum.server.admin import write_commands
from trioquorum.server.storage.database import Database
from trioquorum.transport import Address
from trioquorum.tree.acl import digest_id
from trioquorum.wire.records import Acl, Perm

pytestmark = pytest.mark.realtime

AUTH = AuthSettings(sasl_users={"root": "first", "job": "second"}, sasl_super_users=frozenset(("root",)))
ROOT, JOB = {"Authorization": "sasl root:first"}, {"Authorization": "sasl job:second"}
OWNER = Acl(Perm.ALL, "sasl", "owner")
HASHED = Acl(Perm.ALL, "digest", digest_id(b"owner:password"))

# The ACL of one znode, and whether the user "job" may download and restore a snapshot
ACLS = [
    ([Acl(Perm.ALL, "world", "anyone")], True, True),
    ([OWNER], False, False),
    ([Acl(Perm.READ, "world", "anyone")], True, False),
    ([OWNER, Acl(Perm.READ, "sasl", "job")], True, False),
    ([OWNER, Acl(Perm.ALL & ~Perm.READ, "sasl", "job")], False, False),
    ([HASHED, Acl(Perm.READ, "sasl", "job")], False, False),
    ([HASHED, Acl(Perm.ALL, "sasl", "job")], True, True),
]


async def make_job_privileged(client):
    await client.set_acl("/", [Acl(Perm.ALL, "sasl", "job")])


@pytest.mark.slow
@pytest.mark.parametrize(("acl", "may_download", "may_restore"), ACLS)
async def test_snapshots_apply_every_acl(tmp_path, monkeypatch, acl, may_download, may_restore):
    logged = []
    monkeypatch.setattr(write_commands, "log_line", lambda *line: logged.append(line))
    async with secured_server(tmp_path, auth=AUTH) as server:
        async with connect_tcp(server.hosts, sasl=("root", "first")) as client:
            await make_job_privileged(client)
            await client.create("/card", b"private-value", acl=acl)
        status, snapshot = await server.request("/commands/snapshot", JOB)
        assert (status, b"private-value" in snapshot) == ((200, True) if may_download else (403, False))
        if not may_download:
            status, snapshot = await server.request("/commands/snapshot", ROOT)
            assert status == 200, "a refusal does not count towards the rate limit"
        assert (await server.request("/commands/restore", JOB, snapshot))[0] == (200 if may_restore else 403)
    assert [(level, "super_digest" in text) for level, text in logged] == [("warning", True)] * (
        2 - may_download - may_restore
    )


async def test_invented_login_may_only_take_a_snapshot_of_protected_znodes(tmp_path):
    async with secured_server(tmp_path) as server, connect_tcp(server.hosts) as client:
        await client.create("/card", acl=[HASHED])
        login = {"Authorization": "digest made:up"}
        assert (await server.request("/commands/snapshot", login))[0] == 403
        assert (await server.request("/commands/snapshot?streaming=false", login))[0] == 200


@pytest.mark.parametrize(("is_deleted", "expected"), [(False, 403), (True, 503)])
async def test_znode_that_is_created_during_the_snapshot_is_protected(tmp_path, monkeypatch, is_deleted, expected):
    take_snapshot = Database.take_snapshot
    async with (
        secured_server(tmp_path, auth=AUTH) as server,
        connect_tcp(server.hosts, sasl=("root", "first")) as client,
    ):

        async def take_beside_a_writer(database):
            await client.create("/card", b"private-value", acl=[OWNER])
            zxid = await take_snapshot(database)
            if is_deleted:
                await client.delete("/card")
            return zxid

        await make_job_privileged(client)
        monkeypatch.setattr(Database, "take_snapshot", take_beside_a_writer)
        assert (await server.request("/commands/snapshot", JOB))[0] == expected


@pytest.mark.parametrize("required", [(), ("sasl",)])
async def test_refusals_name_remedies_that_the_commands_can_use(tmp_path, required):
    """``handover`` cannot send a SASL login, because a signature does not cover the body."""
    ca = Authority(tmp_path)
    async with secured_server(
        tmp_path,
        auth=AuthSettings(sasl_users=AUTH.sasl_users, required_schemes=frozenset(required)),
        tls=TlsSettings(key_file=str(ca.issue("server.pem")), trust_file=str(ca.file), client_auth="need"),
        client_addresses=(Address("tls", "127.0.0.1", 0),),
    ) as server:
        status, body = await server.request("/commands/handover", body=b"{}")
        assert b"over HTTPS, or its token" in (await server.request("/commands/dump"))[1]
    assert (status, b"--admin-token-file" in body, b"sasl" in body.lower()) == (401, True, False), body


@pytest.mark.slow
@pytest.mark.parametrize("required", [(), ("digest",)])
@pytest.mark.parametrize("credential", ["none", "invented login", "login", "token", "certificate", "not needed"])
async def test_being_local_does_not_replace_a_certificate(tmp_path, credential, required):
    ca = Authority(tmp_path)
    server_file, client_file = (ca.issue(f"{name}.pem", common_name=name) for name in ("server", "billing"))
    client_auth = "want" if credential == "not needed" else "need"
    token = TOKEN if credential == "token" else ""
    login = "sasl job:second" if credential == "login" and not required else "digest made:up"
    headers = {"Authorization": f"Bearer {token}, {login}" if token else "" if credential == "none" else login}
    async with secured_server(
        tmp_path,
        ca.client(client_file if credential == "certificate" else None),
        token=token,
        auth=AuthSettings(sasl_users=AUTH.sasl_users, required_schemes=frozenset(required)),
        tls=TlsSettings(key_file=str(server_file), trust_file=str(ca.file), client_auth=client_auth),
        client_addresses=(Address("tls", "127.0.0.1", 0),),
    ) as server:
        handover = (await server.request("/commands/handover", headers, b"["))[0]
        sessions = (await server.request("/commands/dump", headers))[0]
        data = (await server.request("/commands/tree?path=relative", headers))[0]
        assert (await server.request("/commands/ruok"))[0] == (401 if token else 200)
    is_trusted = credential in ("token", "certificate", "not needed")
    assert (data != 401) == (handover != 401) == (is_trusted or login.startswith("sasl"))
    assert sessions == (200 if is_trusted else 503)
