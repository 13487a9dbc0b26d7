"""The checks that may catch a bug: the tests that CI runs, and simulator seeds."""

import hashlib
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import pytest
from hypothesis import Phase, settings

from tests.simulator.mutate.places import ROOT
from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.simulation import simulate

SEEDS: Final = "seeds"
"""The file name under which the simulator's seeds are listed."""

DRAWN: Final = Choice(safety_s=6.0)
"""Short runs: most bugs need one election and some writes, and time is better spent on another seed."""

IGNORED: Final = ("tests/browser", "tests/compatibility/interop", "tests/project", "tests/simulator/test_mutate.py")
"""Tests that run servers in other processes, examine the repository, or test this tool."""


@dataclass(frozen=True)
class Check:
    """A test or a seed. ``run`` takes the check that will run next, and returns a failure message or ``""``."""

    name: str
    run: Callable[["Check | None"], str]
    version: str = ""
    item: pytest.Item | None = None

    @property
    def file(self) -> str:
        return self.name.partition("::")[0]

    @property
    def key(self) -> str:
        """The name of the saved results, which changes when the test, its script or its helpers are edited."""
        return f"{self.name}@{self.version}"


def seed_checks(count: int) -> list[Check]:
    """Return a check for each of the first ``count`` simulator seeds."""
    return [Check(f"{SEEDS}::{seed}", partial(_simulate, seed)) for seed in range(count)]


def _simulate(seed: int, _: Check | None) -> str:
    failure = simulate(DRAWN.plan(seed)).failure
    return "" if failure is None else f"{failure.phase}: {failure.what}"


def with_tests(paths: Sequence[str], marks: str, work: Callable[[list[Check]], None]) -> None:
    """Collect the tests in ``paths`` that CI runs and that match ``marks``, and call ``work`` in pytest's session."""
    if not paths:
        work([])
        return
    os.environ["CI"] = "1"  # Selects CI's fixed seed for Trio's scheduler.
    with TemporaryDirectory(prefix="mutate-") as directory:
        options = ["-qq", "--tb=line", "-p", "no:cacheprovider", f"--basetemp={directory}/t", "-m", marks]
        options += ["-W", "ignore::pytest.PytestAssertRewriteWarning"]  # This tool imports some plugins first.
        options += [f"--ignore={ROOT / path}" for path in IGNORED]
        status = pytest.main([*options, *(str(ROOT / path) for path in paths)], plugins=[_Session(work)])
    if status != pytest.ExitCode.OK:
        raise SystemExit(status)


class _Session:
    """A pytest plugin that replaces the loop over the tests with ``work``."""

    def __init__(self, work: Callable[[list[Check]], None]) -> None:
        self._work = work
        self._failures: list[str] = []

    def pytest_configure(self):
        # Shrinking a failing example takes much longer than finding it.
        settings.register_profile("mutate", settings(phases=[Phase.explicit, Phase.generate], database=None))
        settings.load_profile("mutate")

    @pytest.hookimpl(tryfirst=True)
    def pytest_timeout_set_timer(self):
        """Disable pytest-timeout, which machine load can trigger. ``trial`` has timeouts that it cannot."""
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        if not session.testsfailed:
            items = sorted(session.items, key=lambda item: item.nodeid)
            self._work([Check(item.nodeid, partial(self._run, item), _version(item), item) for item in items])
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self):
        return "", "", ""  # Prints no progress.

    def pytest_runtest_logreport(self, report):
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            self._failures.append((crash.message if crash else report.longreprtext) or "failed")

    def _run(self, item: pytest.Item, following: Check | None) -> str:
        self._failures.clear()
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following and following.item)
        return "\n".join(self._failures)


def _version(item: pytest.Item) -> str:
    """Return a digest of the test's module, the helper modules beside it, and the files among its parameters."""
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    scripts = [it for it in parameters if isinstance(it, Path) and it.is_file()]
    return _digest(item.path, *_helpers(item.path.parent), *scripts)


@cache
def _helpers(directory: Path) -> list[Path]:
    return sorted(it for it in directory.glob("*.py") if not it.name.startswith("test_"))


@cache
def _digest(*files: Path) -> str:
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:8]
