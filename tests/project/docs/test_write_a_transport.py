"""The guide's ``unix_transport.py`` passes the conformance tests, and runs an ensemble."""

import os
import re
import subprocess
import sys
from urllib.request import urlopen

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
SASL = '[peer_sasl]\nuser = "peer"\npassword = "a long secret"\nusers = {peer = "a long secret"}\n'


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


def test_example_is_short():
    assert len(blocks(GUIDE, "python")[0].splitlines()) <= 30


def test_example_passes_the_conformance_tests(tmp_path):
    """The tests run outside the checkout, without its configuration and plugins."""
    arguments = re.search(r"^python (-m pytest .*)", blocks(GUIDE, "sh")[0], re.MULTILINE)[1].split()
    command = [sys.executable, *arguments, "--verbose", "-W", "error", "-p", "no:asyncio"]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    source = (ROOT / "trioquorum/testing/conformance.py").read_text("utf-8")
    declared = set(re.findall(r"^async def (test_\w+)", source, re.MULTILINE))
    not_passed = declared - set(re.findall(r"::(\w+)\[unix\S* (?:<- \S+ )?PASSED", ran.stdout))
    assert not_passed == {name for name in declared if "send_nowait" in name or "send_rest" in name}


def test_local_ensemble_runs_over_the_example(tmp_path):
    arguments = blocks(GUIDE, "sh")[0].splitlines()[-1].split()
    command = [sys.executable, "-m", *arguments, "--base-port", "0", "--data-dir", tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            output = ""
            while not (page := re.search(r"page +(http://\S+)", output)):
                output += (line := process.stdout.readline())
                assert line, output
            with Client(re.search(r"connect to (\S+)", output)[1]) as client:
                assert client.create("/a") == "/a"
            with urlopen(page[1]) as response:
                assert response.status == 200
        finally:
            process.terminate()
            process.communicate()
    assert (tmp_path / "peers.toml").read_text().count('"unix://') == 6


@pytest.mark.sampled(1)
@pytest.mark.parametrize("extra", ["", SASL], ids=["open", "peer_sasl"])
def test_ensemble_fails_over_with_the_example(tmp_path, extra):
    with Ensemble(tmp_path, extra=extra) as ensemble:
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
