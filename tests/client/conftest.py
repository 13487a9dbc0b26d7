"""Fixtures for the tests that share one server per module, and use a separate path each."""

import os

import pytest

from trioquorum.client import blocking
from trioquorum.system import introspection
from trioquorum.testing import ZooKeeper


@pytest.fixture(scope="module")
def server():
    with ZooKeeper() as zookeeper:
        yield zookeeper


@pytest.fixture
def client(server):
    with blocking.Client(server.hosts) as opened:
        yield opened


@pytest.fixture
def path():
    return f"/{os.urandom(6).hex()}"


@pytest.fixture
def failed_probes(caplog):
    """Return a function that lists the errors of the probes that have failed in this test."""
    introspection._failed_lines.clear()
    return lambda: [each.exc_info[1] for each in caplog.get_records("call") if "failed to inspect" in each.getMessage()]
