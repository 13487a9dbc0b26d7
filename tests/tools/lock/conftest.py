import pytest

from tests.kit.lock_workers import WorkerLog
from tests.tools.lock.kit import Wrappers
from trioquorum.client.blocking import Client


@pytest.fixture
def wrappers(zookeeper):
    with Client(zookeeper.hosts, session_timeout_ms=40_000) as client, Wrappers(zookeeper.hosts, client) as wrappers:
        yield wrappers


@pytest.fixture
def log(tmp_path):
    with WorkerLog(tmp_path / "workers.log") as log:
        yield log
