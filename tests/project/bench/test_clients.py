"""Every client of the comparison completes its calls, also when several tasks write the same znode."""

import json

import kazoo.exceptions
import pytest

from bench.scenarios import clients
from trioquorum.client import NoNodeError
from trioquorum.testing import ZooKeeper

pytestmark = [pytest.mark.realtime, pytest.mark.long]


@pytest.mark.parametrize(
    ("kind", "work"),
    [
        (kind, work)
        for kind in clients.KINDS
        for work in (*clients.WORKS, "lock", "job", "start")
        if clients.is_supported(kind, work)
    ],
)
def test_concurrent_calls_are_measured(kind, work, capsys):
    with ZooKeeper() as server:
        server.load({clients.PATH: clients.DATA})
        clients.measure(kind, server.hosts, 1 if work == "job" else 4, work, 1.0)
    rate, *_ = json.loads(capsys.readouterr().out)
    assert rate > 0


@pytest.mark.parametrize(("kind", "error"), [("threads", NoNodeError), ("kazoo", kazoo.exceptions.NoNodeError)])
def test_failed_call_in_a_thread_fails_the_measurement(kind, error):
    with ZooKeeper() as server, pytest.raises(error):
        clients.measure(kind, server.hosts, 4, "get", 1.0)
