"""The fixtures work whatever a test does to its own process, and whichever fixture it is the first to use."""

from itertools import product

import pytest

from tests.kit.samples import sample
from tests.testing.kit import run_pytest
from trioquorum.testing import ZooKeeper

pytestmark = [pytest.mark.realtime, pytest.mark.long]

ALTERATIONS = {
    "freezegun": "freezegun.freeze_time('2020-01-01')",
    "time-machine": "time_machine.travel(1_600_000_000, tick=False)",
    "unloaded modules": "mock.patch.dict(sys.modules)",
    "fake file system": "contextlib.nullcontext(request.getfixturevalue('fs'))",
}

TESTS = """
import contextlib, sys
from unittest import mock

import freezegun, pytest, time_machine
from kazoo.client import KazooClient

@pytest.fixture
def altered(request):
    before = {{name for name in sys.modules if name.startswith("trioquorum")}}
    with {alteration}:
        yield
    assert "trioquorum.server.peer.run" in before

def new_session(hosts):
    client = KazooClient(hosts)
    client.start()
    try:
        return client.client_id[0]
    finally:
        client.stop()
        client.close()

def test_altered(altered, {fixture}):
    server = {fixture}
    server.load({{"/a": "1"}})
    if hasattr(server, "crash"):
        sessions = set()
        for _ in range(3):
            server.crash()
            server.start()
            sessions.add(new_session(server.address(1)))
        assert len(sessions) == 3
    assert server.tree() == {{"/a": b"1"}}

def test_later(zookeeper_ensemble, zookeeper_session):
    for server in (zookeeper_ensemble, zookeeper_session):
        server.load({{"/b": "2"}})
        assert server.tree() == {{"/b": b"2"}}
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("alteration", "fixture"),
    sample(product(ALTERATIONS, ["zookeeper", "zookeeper_ensemble", "zookeeper_session"]), long=4),
)
def test_altered_process_affects_no_server(tmp_path, alteration, fixture):
    output = run_pytest(
        tmp_path, TESTS.format(alteration=ALTERATIONS[alteration], fixture=fixture), "-p", "pyfakefs.pytest_plugin"
    )
    assert output.splitlines()[-1].startswith("2 passed in"), output


PRIVATE_ZNODES = """
from kazoo.security import make_digest_acl

def test_private(zookeeper_session, zookeeper_client):
    private = [make_digest_acl("app", "word", all=True)]
    zookeeper_client.add_auth("digest", "app:word")
    zookeeper_client.create("/secrets", acl=private)
    zookeeper_client.create("/secrets/key", b"1", acl=private)
    zookeeper_client.set_acls("/", private)

def test_leftovers(zookeeper_proc):
    print("znodes left:", len(zookeeper_proc.tree()))
"""


@pytest.mark.daily
@pytest.mark.parametrize("server", ["own", "own with a super user", "external"])
def test_restrictive_acls_do_not_fail_the_teardown(tmp_path, server):
    with ZooKeeper() as external:
        options = {
            "own": [],
            "own with a super user": ["-o", 'zookeeper_settings=super_digest = "me:D/InIHSb7yEEbrWz8b9l71RjZJU="'],
            "external": ["--trioquorum-hosts", external.hosts],
        }
        output = run_pytest(tmp_path, PRIVATE_ZNODES, *options[server])
    assert output.splitlines()[-1].startswith("2 passed in"), output
    assert server != "own" or "znodes left: 0" in output
