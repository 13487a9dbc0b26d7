"""The guide's ``unix_transport.py`` passes the conformance tests, and runs an ensemble."""

import os
import re
import subprocess
import sys

import pytest

from tests.kit.processes import Ensemble
from tests.project.docs.pages import ROOT, blocks, file_name
from trioquorum.client.blocking import Client

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(sys.platform != "linux", reason="not applicable: only Linux has abstract socket names"),
]

GUIDE = "ops/docs/api/transports.md"


@pytest.fixture(scope="module")
def site_packages(tmp_path_factory):
    """Install the guide's package outside the virtual environment, where it would affect other tests."""
    package, target = tmp_path_factory.mktemp("unix-transport"), tmp_path_factory.mktemp("site-packages")
    (program,), (project,) = blocks(GUIDE, "python"), blocks(GUIDE, "toml")
    (package / file_name(program)).write_text(program, "utf-8")
    (package / "pyproject.toml").write_text(project, "utf-8")
    subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", "--target", target, package], check=True)
    return target


@pytest.fixture(autouse=True)
def installed(site_packages, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(site_packages), prepend=os.pathsep)


def test_example_passes_the_conformance_tests():
    arguments = re.search(r"^ops/test (.*)", blocks(GUIDE, "sh")[0], re.MULTILINE)[1].split()
    command = [sys.executable, "-m", "pytest", "--verbose", *arguments]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    declared = re.findall(r"^async def (test_\w+)", (ROOT / arguments[0]).read_text("utf-8"), re.MULTILINE)
    assert set(re.findall(r"::(\w+)\[unix\S* PASSED", ran.stdout)) == set(declared)


def test_ensemble_fails_over_with_the_example(tmp_path):
    with Ensemble(tmp_path) as ensemble:
        config, count = re.subn(r'((?:quorum|election) = ")tcp:', r"\1unix:", ensemble.config.read_text())
        assert count == 6
        ensemble.config.write_text(config)
        ensemble.start()
        ensemble.wait_serving()
        old_leader = ensemble.leader()
        hosts = f"127.0.0.1:{ensemble.ports[old_leader]}"
        with Client(hosts) as client:
            client.create("/a", b"1")
        ensemble.kill(old_leader)
        assert ensemble.leader() != old_leader
        ensemble.start(old_leader)
        ensemble.wait_serving()
        with Client(hosts) as client:
            assert client.set("/a", b"2").version == 1
