"""A pytest plugin for kazoo's tests that substitutes the servers under test and records each outcome.

``SUITE_OUTCOMES`` in the environment names the file of JSON lines: ``test``, ``outcome``, ``seconds``, ``why``.
"""

import json
import os
import sys
from functools import partialmethod
from pathlib import Path

import pytest
from kazoo.client import KazooClient
from kazoo.handlers import utils

from tests.compatibility.interop.kazoo_suite import cluster
from tests.compatibility.interop.kazoo_suite.certificates import certificates

OUTCOMES = "SUITE_OUTCOMES"

if os.environ.get(cluster.KIND) == "inside":
    from trioquorum.testing import kazoo as stand_in

    sys.modules["kazoo.testing"] = stand_in
else:
    sys.modules["kazoo.testing.common"] = cluster


@pytest.fixture(autouse=True)
def _tls_by_default(monkeypatch, tmp_path):
    """In a run over TLS, give every ``KazooClient`` a certificate, unless the test configures TLS itself."""
    if not os.environ.get(cluster.TLS):
        return
    shared, key, ca = certificates(), tmp_path / "client.pem", tmp_path / "ca.pem"
    key.write_bytes(shared.client.key + shared.client.certificate)
    ca.write_bytes(shared.authority)
    options = {"use_ssl": True, "keyfile": str(key), "certfile": str(key), "ca": str(ca)}
    monkeypatch.setattr(KazooClient, "__init__", partialmethod(KazooClient.__init__, **options))
    create_connection = utils.create_tcp_connection

    def connect(*args, hostname=None, **how):
        # For four-letter words, kazoo passes the port as the TLS host name, which fails with any server.
        return create_connection(*args, hostname=None if isinstance(hostname, int) else hostname, **how)

    monkeypatch.setattr(utils, "create_tcp_connection", connect)


_notes: dict[str, dict[str, object]] = {}


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """The worst phase of a test is its outcome."""
    name = report.nodeid[report.nodeid.rindex("tests/") :]
    note = _notes.setdefault(name, {"test": name, "outcome": "passed", "seconds": 0.0, "why": ""})
    note["seconds"] = round(report.duration + float(str(note["seconds"])), 2)
    if report.outcome != "passed":
        note["outcome"] = report.outcome
        note["why"] = str(report.longreprtext if report.failed else (report.longrepr or ("", 0, ""))[2])[-2000:]  # type: ignore[index]
    if report.when == "teardown":
        with Path(os.environ[OUTCOMES]).open("a") as out:
            out.write(json.dumps(note) + "\n")
