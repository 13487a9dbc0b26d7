"""``trioquorum takeover --go`` is killed at each of its steps, and resumes when it is run again.

The old servers are trioquorum servers that identify as ZooKeeper.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kit.launcher import four_letter
from tests.kit.mixed import MixedEnsemble

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(400)]

PRETENDING = """\
from trioquorum.server.client_port import metric_values
metric_values.VERSION = "3.9.5-, built on 2026-01-01 00:00 UTC"
from trioquorum.cli import main
main()
"""
STEP = 'step() { [ "$(cat {0}/die)" != "$1" ] || { rm {0}/die; kill -9 "$(cat {0}/mover)"; exit; }; }\n'
STOP = """\
step "before the stop"
kill "$(cat {0}/pid$1)"
while grep -qs 'State:.[^Z]' "/proc/$(cat {0}/pid$1)/status"; do sleep 0.1; done
step "after the stop"
"""
START = """\
step "before the start"
{1} -m trioquorum serve --config {0}/server$1/zoo.cfg >>{0}/server$1/log 2>&1 &
echo $! >{0}/pid$1
step "after the start"
"""


@pytest.fixture
def ensemble(tmp_path):
    with MixedEnsemble(tmp_path, {1: "ours", 2: "ours", 3: "ours"}) as made:
        for server in made.servers.values():
            server.program = ["-c", PRETENDING]
        made.start().wait_serving()
        for i, server in made.servers.items():
            (tmp_path / f"pid{i}").write_text(str(server.process.pid))
        for name, text in (("stop", STOP), ("start", START)):
            (tmp_path / name).write_text((STEP + text).replace("{0}", str(tmp_path)).replace("{1}", sys.executable))
        yield made
        for i in made.servers:
            subprocess.run(["kill", "-9", (tmp_path / f"pid{i}").read_text().strip()], check=False)


def takeover(folder: Path, die: str) -> int:
    (folder / "die").write_text(die)
    command = [sys.executable, "-m", "trioquorum", "takeover", folder / "server1/zoo.cfg", "--go"]
    command += ["--stop", f"sh {folder}/stop {{id}}", "--start", f"sh {folder}/start {{id}}", "--patience-s", "100"]
    with (folder / "moves").open("ab") as log:
        mover = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | {"PYTHONUNBUFFERED": "1"})
        (folder / "mover").write_text(str(mover.pid))
        return mover.wait()


@pytest.mark.daily
def test_takeover_resumes_after_kill_at_any_step(ensemble, tmp_path):
    for step in ("before the stop", "after the stop", "before the start", "after the start"):
        assert takeover(tmp_path, step) == -9
    assert takeover(tmp_path, "never") == 0, (tmp_path / "moves").read_text()
    assert all("trioquorum" in four_letter(port, "srvr") for port in ensemble.ports.values())
