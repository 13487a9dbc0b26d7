"""Every command that contacts an ensemble, while one member is stopped, silent or refuses four-letter words.

A report names that member and exits with 3. Any other command does its work, which a quorum suffices for.
"""

import json
import re
import subprocess
import sys

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from tests.kit.launcher import four_letter, free_ports, mode, wait_until
from tests.kit.processes import Ensemble
from tests.kit.samples import sample
from tests.kit.schedule_states import IDLE_SCHEDULE
from trioquorum.cli import app

pytestmark = [pytest.mark.realtime, pytest.mark.long]

REPORTS = {"status": ["--strict"], "sessions": [], "explain": [], "tasks": [], "top": []}
OTHERS = {
    "create": ["/a", "old"],
    "set": ["/a", "new"],
    "get": ["/a"],
    "ls": ["/"],
    "stat": ["/a"],
    "tree": ["/"],
    "acl": ["/a"],
    "history": ["/a"],
    "undo": ["/a", "--at", "{created}", "--go"],
    "export": ["/a", "{folder}/a.json"],
    "import": ["{folder}/a.json", "--to", "/b"],
    "diff": ["/a", "/b"],
    "copy": ["/a", "/c"],
    "move": ["/c", "/d"],
    "deploy": ["{folder}/config", "/d"],
    "locks": [],
    "queue": ["/jobs"],
    "schedules": ["/jobs"],
    "quota": ["/b", "--count", "5"],
    "delete": ["/a"],
    "members": [],
    "backup": ["{folder}/backup"],
    "handover": [],
}
UNTIL_INTERRUPTED = {"watch", "follow", "prompt"}
OWN_PROCESS = {"lock": ["/lock", "--", "true"]}
"""`lock` reaps every child of its process, which would include the servers."""


def run(*words):
    return CliRunner().invoke(app, list(words))


def start(ensemble, *ids):
    ports = [port for port in free_ports(len(ids) + 12) if f":{port}" not in ensemble.config.read_text()]
    for peer, port in zip(ids, ports, strict=False):
        ensemble.start(peer, options=["--admin", f"http://127.0.0.1:{port}"])
    ensemble.wait_serving()
    return {peer: f"http://127.0.0.1:{port}" for peer, port in zip(ids, ports, strict=False)}


@pytest.mark.completeness
def test_every_command_with_an_ensemble_option_is_covered():
    commands = get_command(app).commands
    contacting = {name for name, command in commands.items() if any("-E" in each.opts for each in command.params)}
    assert contacting == REPORTS.keys() | OTHERS.keys() | OWN_PROCESS.keys() | UNTIL_INTERRUPTED


@pytest.mark.daily
@pytest.mark.timeout(240)
@pytest.mark.parametrize("fault", sample(["stopped", "silent", "refusing"], long=["stopped", "refusing"]))
def test_missing_member_is_named(fault, tmp_path):
    with Ensemble(tmp_path, tick_time_ms=500) as ensemble:
        start(ensemble, *ensemble.ids)
        missing, _ = ensemble.followers()
        for name, words in REPORTS.items():
            assert run(name, *words, "-E", ensemble.host(missing)).exit_code == 0, name
        if fault == "silent":
            ensemble.pause(missing)
        else:
            ensemble.kill(missing)
        if fault == "refusing":
            text = ensemble.config.read_text()
            ensemble.config.write_text(text.replace("[ensemble]", '[ensemble]\nfour_letter_words = ["ruok"]'))
            ensemble.start(missing)
            wait_until("it responds", lambda: four_letter(ensemble.ports[missing], "ruok"))
        target = ["-E", ensemble.host(next(i for i in ensemble.ids if mode(ensemble.ports[i]) == "leader"))]
        for name, words in REPORTS.items():
            result = run(name, *words, *target)
            assert (result.exit_code, str(ensemble.ports[missing]) in result.output) == (3, True), (name, result.output)
        known = {"folder": tmp_path}
        (tmp_path / "config").mkdir()
        (tmp_path / "config/flag").write_text("on")
        assert run("create", "/jobs/entries", "--parents", *target).exit_code == 0
        assert run("create", "/jobs/schedule", IDLE_SCHEDULE, *target).exit_code == 0
        for name, words in OTHERS.items():
            result = run(name, *(word.format(**known) for word in words), *target)
            assert result.exit_code == 0, (name, result.output)
            if name == "create":
                known["created"] = re.search(r"0x\w+", run("stat", "/a", *target).stdout)[0]
        for name, words in OWN_PROCESS.items():
            subprocess.run([sys.executable, "-m", "trioquorum", name, *target, *words], check=True, timeout=60)
        assert run("get", "/b", "-E", target[1]).stdout.strip() == "old"


def test_status_lists_all_members_without_a_quorum(tmp_path):
    with Ensemble(tmp_path).start(1) as ensemble:

        def roles():
            result = run("status", "--json", "-E", ensemble.host(1))
            assert result.exit_code == 1
            return {peer["id"]: peer["role"] for peer in json.loads(result.stdout)["peers"] if peer["id"]}

        assert wait_until("the server responds", roles) == {1: "not serving", 2: "unreachable", 3: "unreachable"}


def test_strict_status_finds_the_members_without_conf(tmp_path):
    with Ensemble(tmp_path, extra='four_letter_words = ["srvr", "mntr", "ruok"]').start() as ensemble:
        ensemble.wait_serving()
        target = ["-E", ensemble.host(ensemble.leader())]
        assert "the members are unknown" in run("status", *target).stderr
        assert run("status", "--strict", *target).exit_code == 0
        ensemble.kill(missing := ensemble.followers()[0])
        result = run("status", "--strict", *target)
        assert (result.exit_code, str(ensemble.ports[missing]) in result.stdout) == (3, True)


def test_reports_from_one_admin_port_account_for_all_members(tmp_path):
    with Ensemble(tmp_path, tick_time_ms=2000) as ensemble:
        admin = ["--admin", start(ensemble, *ensemble.ids)[ensemble.leader()]]
        result = run("explain", "--last", "9", *admin)
        assert (result.exit_code, set(re.findall(r"peer (\d):", result.stdout))) == (0, {"1", "2", "3"}), result.output
        ensemble.kill(missing := ensemble.followers()[0])
        for name, words in REPORTS.items():
            result = run(name, *words, *admin)
            assert result.exit_code == (0 if name in ("tasks", "top") else 3), (name, result.output)
            assert f"peer {missing}" in result.stderr or str(ensemble.ports[missing]) in result.stdout, name
