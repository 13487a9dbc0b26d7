"""A server with a superuser and an admin port warns while anybody may change the ACL of ``/``."""

import pytest
import trio
from msgspec import structs

from tests.admin.secured import secured_server
from trioquorum.admin import root_acl
from trioquorum.client import connect_tcp
from trioquorum.config import standalone
from trioquorum.config.report import warn_open_root
from trioquorum.config.security import AuthSettings
from trioquorum.tree.acl import OPEN_ACL, digest_id
from trioquorum.wire.records import Acl, Perm

SUPER_DIGEST = digest_id(b"root:password")
CLOSED = (Acl(Perm.ALL & ~Perm.ADMIN, "world", "anyone"), Acl(Perm.ALL, "digest", SUPER_DIGEST))


@pytest.mark.parametrize(
    ("settings", "has_superuser"),
    [
        ({}, False),
        ({"super_digest": SUPER_DIGEST}, True),
        ({"auth": AuthSettings(sasl_super_users=frozenset(("root",)))}, True),
        ({"auth": AuthSettings(x509_super_user="CN=root")}, True),
    ],
)
@pytest.mark.parametrize("acl", [OPEN_ACL, (), (Acl(Perm.ADMIN, "world", "anyone"),), CLOSED])
def test_warning_needs_a_superuser_and_an_open_root(settings, has_superuser, acl):
    warnings = list(warn_open_root(structs.replace(standalone(), **settings), acl))
    assert len(warnings) == (has_superuser and acl != CLOSED)


@pytest.mark.realtime
async def test_server_warns_once_each_time_that_the_root_is_opened(tmp_path, monkeypatch):
    polls, warnings = [], []

    def poll(config, acl):
        polls.append(acl)
        return warn_open_root(config, acl)

    monkeypatch.setattr(root_acl, "POLL_S", 0.01)
    monkeypatch.setattr(root_acl, "warn_open_root", poll)
    monkeypatch.setattr(root_acl, "log_line", lambda _, text: warnings.append(text))
    async with secured_server(tmp_path, super_digest=SUPER_DIGEST) as server, connect_tcp(server.hosts) as client:
        await client.add_auth("digest", b"root:password")
        for acl, count in ((OPEN_ACL, 1), (CLOSED, 1), (OPEN_ACL, 2)):
            await client.set_acl("/", acl)
            polls.clear()
            with trio.fail_after(30):
                while len(polls) < 3:  # noqa: ASYNC110 - the watcher has no event
                    await trio.sleep(0.01)
            assert len(warnings) == count
    assert "anybody may change the ACL of /" in warnings[0]
