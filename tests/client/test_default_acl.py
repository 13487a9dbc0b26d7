"""``default_acl`` protects every znode that a call or a recipe creates from a client without the login."""

from functools import partial

import pytest

from tests.client.cells import BACKENDS, CACHES, EXCLUSIVE, PERIODIC, QUEUES, SHARED, run_on, use
from tests.kit.launcher import wait_until
from trioquorum.client import OPEN_ACL, Acl, NoAuthError, Perm, RequestFailed, blocking, connect_tcp, transaction
from trioquorum.errors import ConfigError
from trioquorum.testing import ZooKeeper

pytestmark = pytest.mark.realtime

PRIVATE = [Acl(Perm.READ | Perm.WRITE | Perm.CREATE | Perm.DELETE, "sasl", "billing")]
OPTIONS = {"sasl": ("billing", "example"), "default_acl": PRIVATE}


@pytest.fixture(scope="module")
def server():
    with ZooKeeper(1, {"extended_types_enabled": True, "auth": {"sasl_users": {"billing": "example"}}}) as zookeeper:
        yield zookeeper


@pytest.fixture
def sent_acls(monkeypatch):
    """The ACL of each create request, because some znodes of a recipe exist too briefly to be read."""
    acls, request = [], transaction.CreateRequest

    def record(path, data, acl, flags):
        if not path.endswith("/anonymous"):
            acls.append(acl)
        return request(path, data, acl, flags)

    monkeypatch.setattr(transaction, "CreateRequest", record)
    return acls


def assert_protected(server, anonymous, top):
    paths = [each for each in server.tree() if each.startswith(top)]
    assert paths
    for path in paths:
        calls = [
            partial(anonymous.get, path),
            partial(anonymous.set, path, b""),
            partial(anonymous.create, f"{path}/anonymous"),
        ]
        if path != top:  # The open ACL of the root decides who may delete ``top``.
            calls.append(partial(anonymous.delete, path))
        for call in calls:
            with pytest.raises(RequestFailed) as caught:
                call()
            assert isinstance(caught.value, NoAuthError) or path not in server.tree()


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("recipe", [each for each in (*EXCLUSIVE, *SHARED, *PERIODIC) if each not in CACHES])
def test_a_client_without_the_login_cannot_touch_a_recipe(recipe, backend, server, client, path, sent_acls):
    async def main(api):
        if recipe in QUEUES:
            await use(api, "put", f"{path}/app/recipe")
        await use(api, recipe, f"{path}/app/recipe", partial(assert_protected, server, client, path))

    run_on(backend, server.hosts, main, **OPTIONS)
    assert sent_acls
    assert all(each == PRIVATE for each in sent_acls)
    assert_protected(server, client, path)


CALLS = {
    "create": lambda client, path, acl: client.create(path, acl=acl),
    "create2": lambda client, path, acl: client.create2(path, acl=acl),
    "parents": lambda client, path, acl: client.create(f"{path}/a/b", acl=acl, parents=True),
    "container": lambda client, path, acl: client.create(path, acl=acl, container=True),
    "ttl": lambda client, path, acl: client.create(path, acl=acl, ttl_ms=100_000),
    "ensure": lambda client, path, acl: client.ensure(f"{path}/a", acl=acl),
    "transaction": lambda client, path, acl: client.transaction().create(path, acl=acl).commit(),
    "chroot": lambda client, path, acl: client.below(path).ensure("/a", acl=acl),
    "this_session": lambda client, path, acl: client.this_session().create(path, acl=acl),
}


@pytest.mark.sampled(9)
@pytest.mark.parametrize("backend", ["asyncio", "threads"])
@pytest.mark.parametrize("acl", [None, list(OPEN_ACL)])
@pytest.mark.parametrize("call", CALLS)
def test_a_call_uses_the_default_unless_it_has_an_acl(call, acl, backend, server, path):
    async def main(api):
        await api.do(CALLS[call](api.client, path, acl))
        for each in {path, *(each for each in server.tree() if each.startswith(path))}:
            assert (await api.do(api.client.get_acl(each)))[0] == (acl or PRIVATE)

    run_on(backend, server.hosts, main, **OPTIONS)


@pytest.mark.slow
def test_the_next_session_keeps_the_default(server, client, path):
    with blocking.Client(server.hosts, **OPTIONS) as owner:
        server.expire(expired := owner.session)
        wait_until("the session is renewed", lambda: owner.session != expired and owner.state.connected)
        owner.create(path)
    assert_protected(server, client, path)


@pytest.mark.parametrize(
    "acl", [[], PRIVATE[0], "sasl:billing:rwcda", [(31, "sasl", "billing")], [Acl("rwcda", "sasl", "billing")]]
)
def test_an_invalid_default_is_refused(acl, server):
    with pytest.raises(ConfigError, match="default_acl must be a list"):
        connect_tcp(server.hosts, default_acl=acl)
    with pytest.raises(ConfigError, match="default_acl must be a list"):
        blocking.Client(server.hosts, default_acl=acl).start()
