"""The mutation tool generates valid bugs, and counts only the failures that a bug has caused."""

import ast
import os
import signal
import subprocess
import sys
from functools import cache

import pytest

from tests.simulator.mutate.checks import Check, seed_checks
from tests.simulator.mutate.hunting import Hunter, Journal
from tests.simulator.mutate.places import ROOT, bugs_of, read_sources
from tests.simulator.mutate.planting import Planter
from tests.simulator.mutate.score import is_too_low, likely, sample
from tests.simulator.mutate.trial import Trial, run_forked
from trioquorum import __version__
from trioquorum.process.build import BUILD

pytestmark = pytest.mark.skipif(
    __version__ != BUILD, reason="not applicable: nothing can be planted in compiled modules"
)

BUGS = cache(lambda: [bug for file, source in read_sources().items() for bug in bugs_of(file, source)])

CLAMP_FILE = "trioquorum/zab/__init__.py"
"""An importable module that has no functions of its own."""

CLAMP = b"""
def clamp(value):
    if value > 10:
        return "high"
    return "low"
"""

SOURCE = b"""
def work(queue, limit):
    if len(queue) > limit:
        queue.clear()
        queue.refill()
    invariant(len(queue) <= limit, "there is room")
    log.emit(queue)
    link.send(queue)
"""


def test_every_mutation_kind_is_generated() -> None:
    made = {(bug.kind, bug.planted(SOURCE).decode()) for bug in bugs_of("trioquorum/zab/x.py", SOURCE)}
    assert {kind for kind, _ in made} == {"condition", "comparison", "call", "exchange", "twice"}
    texts = [text for _, text in made]
    assert any("if (not (len(queue) > limit)):" in text for text in texts)
    assert any("len(queue) >= limit" in text for text in texts)
    assert any("queue.refill()\n        queue.clear()" in text for text in texts)
    assert any("link.send(queue); link.send(queue)" in text for text in texts)
    assert all("log.emit(queue)" in text for text in texts), "what only reports is left alone"
    assert all("len(queue) <= limit" in text for text in texts), "what only checks is left alone"


@pytest.mark.slow
def test_mutants_are_valid_python() -> None:
    bugs = BUGS()
    assert len(bugs) > 1000
    assert len({bug.name for bug in bugs}) > 0.99 * len(bugs)
    for bug in sample(bugs, 200, 1):
        source = (ROOT / bug.file).read_bytes()
        planted = bug.planted(source)
        assert planted != source
        ast.parse(planted)


def test_larger_sample_extends_smaller_sample() -> None:
    bugs = BUGS()
    assert sample(bugs, 30, 7)[:10] == sample(bugs, 10, 7)


@pytest.fixture
def clamp():
    """The function in ``CLAMP``, compiled as if it were in ``CLAMP_FILE``."""
    namespace = {}
    exec(compile(CLAMP, str(ROOT / CLAMP_FILE), "exec"), namespace)  # noqa: S102
    return namespace["clamp"]


def hunt(kind, checks, directory, budget_s=60):
    """Hunt the bug of ``kind`` in ``clamp``. The ``checks`` are functions that return whether they pass."""
    planter = Planter({CLAMP_FILE: CLAMP})
    hunter = Hunter(planter, Journal(directory, planter.bugs), budget_s)
    named = [Check(f"file::{name}", lambda _, run=run: "" if run() else "failed") for name, run in checks.items()]
    hunter.survey(named)
    return hunter.hunt(next(bug for bug in planter.bugs if bug.kind == kind), named)


def test_bug_is_caught_by_the_check_that_it_fails(clamp, tmp_path):
    checks = {"weak": lambda: clamp(3) is not None, "strong": lambda: clamp(3) == "low"}
    assert hunt("condition", checks, tmp_path).caught_by == "file::strong"
    assert clamp(3) == "low", "the bug is planted only in forked processes"


def test_comparison_is_triggered_only_at_its_boundary(clamp, tmp_path):
    checks = {"below": lambda: clamp(3) == "low", "above": lambda: clamp(30) == "high"}
    verdict = hunt("comparison", checks, tmp_path)
    assert (verdict.caught_by, verdict.triggering) == ("", 0)
    assert verdict.describe(CLAMP).splitlines()[:4] == [
        f"SURVIVED {CLAMP_FILE}:3:comparison:31 in clamp: tried 0 of the 0 checks that trigger it",
        "      def clamp(value):",
        "    - if value > 10:",
        "    + if value >= 10:",
    ]
    assert hunt("comparison", checks | {"at": lambda: clamp(10) == "low"}, tmp_path).caught_by == "file::at"


def test_check_that_fails_without_the_bug_catches_nothing(clamp, tmp_path):
    verdict = hunt("condition", {"broken": lambda: clamp(3) == "neither"}, tmp_path)
    assert (verdict.caught_by, verdict.triggering) == ("", 0)


def count_run(file):
    """Return how often this function was called with ``file``, in any process."""
    with file.open("ab") as calls:
        calls.write(b".")
        return calls.tell()


@pytest.mark.parametrize("failing_runs", [{2}, {2, 3, 4}], ids=["once", "from then on"])
def test_flaky_check_catches_nothing(clamp, tmp_path, failing_runs):
    verdict = hunt(
        "condition", {"flaky": lambda: clamp(3) and count_run(tmp_path / "runs") not in failing_runs}, tmp_path
    )
    assert (verdict.caught_by, verdict.tried) == ("", 1)


def test_resumed_hunt_runs_only_new_checks(clamp, tmp_path):
    checks = {"weak": lambda: clamp(3) and count_run(tmp_path / "runs")}
    assert hunt("condition", checks, tmp_path, budget_s=0).tried == 0
    assert hunt("condition", checks, tmp_path).tried == 1
    assert hunt("condition", checks | {"strong": lambda: clamp(3) == "low"}, tmp_path).caught_by == "file::strong"
    assert (tmp_path / "runs").stat().st_size == 2, "one survey and one trial"


def spin(_):
    while True:
        pass


@pytest.mark.parametrize(
    ("run", "failure"),
    [
        (spin, "still running"),
        (lambda _: signal.pause(), "still blocked"),
        (lambda _: os.kill(os.getpid(), signal.SIGKILL), "the process died"),
    ],
    ids=["loop", "deadlock", "crash"],
)
def test_check_that_does_not_return_fails(run, failure):
    """The loop outlasts its wall-clock timeout, which must not end a process that is merely slow."""
    ((_, outcome),) = run_forked([Trial(Check("stuck", run), cpu_s=0.2, wall_s=0.02)], lambda: None)
    assert outcome.failure.startswith(failure)


@pytest.mark.long
@pytest.mark.nightly
def test_seed_catches_bug_in_the_leader(tmp_path):
    file = "trioquorum/zab/leader.py"
    planter = Planter({file: (ROOT / file).read_bytes()})
    bug = next(it for it in planter.bugs if it.kind == "condition" and "outstanding" in it.before)
    hunter = Hunter(planter, Journal(tmp_path, planter.bugs), 60)
    hunter.survey(seed_checks(1))
    assert hunter.hunt(bug, seed_checks(1)).caught_by == "seeds::0"


@pytest.mark.long
def test_command_reports_the_test_that_catches_a_bug(tmp_path):
    bug = next(it for it in BUGS() if it.function == "_client_parts" and it.kind == "condition")
    options = ["--in", bug.name, "--checks", "tests/zab/test_quorum.py", "--results", tmp_path, "--found-min", "100"]
    command = [sys.executable, "-m", "tests.simulator.mutate", *options]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert f"caught   {bug.name} in _client_parts: tests/zab/test_quorum.py::test_" in ended.stdout
    assert "Caught 1 of 1" in ended.stdout


def test_score_is_too_low_only_if_chance_cannot_explain_it():
    assert not is_too_low(7, 10, 0.9)
    assert is_too_low(42, 60, 0.9)


def test_independent_statements_are_not_swapped() -> None:
    source = b"""
def work(self, key):
    self.seen.add(key)
    self.times[key] = 1
    self.seen.clear()
    self.told.discard(key)
    self.tell(key)
"""
    made = {bug.before for bug in bugs_of("trioquorum/zab/x.py", source) if bug.kind == "exchange"}
    assert made == {"self.told.discard(key)\n    self.tell(key)"}


def test_equivalent_mutants_are_skipped() -> None:
    source = b"""
async def work(self, zxid):
    if zxid > self.last:
        self.last = zxid
    self.service = self.serve(zxid)
    self.ready.set()
    await self.service.run()
    self.ready.set()
    self.ready = None
"""
    made = {(bug.kind, bug.before) for bug in bugs_of("trioquorum/zab/x.py", source)}
    assert made == {
        ("condition", "zxid > self.last"),
        ("call", "self.ready.set()"),
        ("call", "await self.service.run()"),
        ("exchange", "self.ready.set()\n    await self.service.run()"),
        ("exchange", "await self.service.run()\n    self.ready.set()"),
        ("exchange", "self.ready.set()\n    self.ready = None"),
    }


def test_batch_size_conditions_are_not_mutated() -> None:
    source = b"""
def work(names):
    for number, name in enumerate(names):
        if number % AT_ONCE == 0:
            yield None
        if number > LISTED_AT_ONCE:
            yield name
"""
    made = {(bug.kind, bug.before) for bug in bugs_of("trioquorum/zab/x.py", source)}
    assert made == {("condition", "number > LISTED_AT_ONCE")}


def test_detection_rate_confidence_interval() -> None:
    low, high = likely(30, 50)
    assert (round(low, 2), round(high, 2)) == (0.46, 0.72)
    assert likely(0, 0) == (0.0, 1.0)
