"""Run kazoo's own tests in a subprocess, and compare the outcomes with those against Apache ZooKeeper."""

import json
import os
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, Literal, NamedTuple

import kazoo

from tests.compatibility.interop.kazoo_suite.cluster import KIND, TLS
from tests.compatibility.interop.kazoo_suite.plugin import OUTCOMES
from tests.kit.launcher import Kind

REFEREE: Final = Path(__file__).with_name("referee.txt")
"""The outcomes against Apache ZooKeeper: one line per test, with the outcome and the test's name."""

DIFFERENCES: Final = Path(__file__).with_name("differences.toml")
"""Tests that have a different outcome against trioquorum, with the reason."""

FOR_EVERY_RUN: Final = ("client", "connection", "lease", "lock", "queue", "sasl", "watchers")
"""The test files that exercise the server most, which every CI run includes; they take about a minute."""

NOT_FOR_EVERY_RUN: Final = "not ReadOnly"  # sleeps for a quarter of a minute

_KAZOO: Final = Path(kazoo.__file__).parent
_REPOSITORY: Final = Path(__file__).parents[4]
_AS_VERSION: Final = "3.8.0"  # which kazoo configures servers for; it asks the servers themselves, too
_SETTINGS: Final = "[pytest]\naddopts = -p no:cacheprovider\ntimeout = 120\n"


class Outcome(NamedTuple):
    """The outcome of one test (``passed``, ``failed`` or ``skipped``) and its reason."""

    test: str
    outcome: str
    seconds: float
    why: str


def run(
    kind: Kind | Literal["inside"], files: Sequence[str] = (), only: str = "", *, tls: bool = False
) -> dict[str, Outcome]:
    """Run kazoo's ``test_<file>.py`` (all by default), then rerun the failed tests on their own.

    With ``inside`` the servers are those of ``trioquorum.testing.kazoo``, in the process of the tests. With ``tls``
    every client connects over TLS.

    Some of kazoo's tests wait for fixed times, so a test counts as failed only if it fails twice.
    """
    tests = [f"tests/test_{file}.py" for file in files] or ["tests"]
    found = _run(kind, tests, only, tls=tls)
    failed = [name for name, outcome in found.items() if outcome.outcome == "failed"]
    return found | _run(kind, failed, tls=tls) if failed else found


def _run(
    kind: Kind | Literal["inside"], tests: Iterable[str], only: str = "", *, tls: bool = False
) -> dict[str, Outcome]:
    with tempfile.TemporaryDirectory() as name:
        settings, outcomes = Path(name, "pytest.ini"), Path(name, "outcomes")
        settings.write_text(_SETTINGS)
        outcomes.touch()
        environment = {key: value for key, value in os.environ.items() if key != "CI"}  # there kazoo sleeps longer
        environment |= {
            KIND: kind,
            TLS: "1" if tls else "",
            OUTCOMES: str(outcomes),
            "ZOOKEEPER_VERSION": _AS_VERSION,
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTEST_PLUGINS": "pytest_timeout,tests.compatibility.interop.kazoo_suite.plugin",
            "PYTHONPATH": os.pathsep.join(filter(None, (*_paths(), os.environ.get("PYTHONPATH")))),
        }
        command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-c", str(settings), "--rootdir", str(_KAZOO)]
        command += ["-k", only, *(str(_KAZOO / test) for test in tests)]
        ended = subprocess.run(command, env=environment, cwd=name, capture_output=True, text=True, check=False)
        found = [Outcome(**json.loads(line)) for line in outcomes.read_text().splitlines()]
        assert found, f"no test ran: {ended.stdout[-3000:]}{ended.stderr[-3000:]}"
        return {outcome.test: outcome for outcome in found}


def _paths() -> tuple[str, str]:
    return str(_REPOSITORY), str(_REPOSITORY / "transports")


def referee() -> dict[str, str]:
    """Return each test's outcome against Apache ZooKeeper."""
    lines = (line.split(" ", 1) for line in REFEREE.read_text().splitlines())
    return {test: outcome for outcome, test in lines}


def differences() -> dict[str, str]:
    """Return the expected outcome against trioquorum for each test with a known difference."""
    return {one["test"]: one["ours"] for one in tomllib.loads(DIFFERENCES.read_text()).get("difference", ())}


def judge(found: Mapping[str, Outcome]) -> list[str]:
    """Return the problems: tests that pass only against ZooKeeper, and listed differences that no longer occur."""
    expected, listed, wrong = referee(), differences(), []
    for test, outcome in found.items():
        if test in listed:
            if outcome.outcome != listed[test]:
                wrong.append(f"{test}: {outcome.outcome}, listed as {listed[test]}")
        elif outcome.outcome != "passed" and expected.get(test, "passed") == "passed":
            wrong.append(f"{test}: {outcome.outcome}: {outcome.why[-1500:]}")
    return wrong
