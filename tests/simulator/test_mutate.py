"""The mutation tool generates valid bugs, and counts only the failures that a bug has caused."""

import ast
import builtins
import os
import signal
import subprocess
import sys
from contextlib import nullcontext
from functools import cache
from itertools import product
from multiprocessing import Pipe

import pytest

from tests.simulator.mutate import __main__ as command, trial
from tests.simulator.mutate.checks import Check, seed_checks
from tests.simulator.mutate.equivalents import read_equivalents
from tests.simulator.mutate.hunting import Hunter, Journal
from tests.simulator.mutate.places import CORE, KINDS, ROOT, SERVER, bugs_of, read_sources
from tests.simulator.mutate.planting import Planter
from tests.simulator.mutate.score import Verdict, likely, sample
from tests.simulator.mutate.trial import Trial, run_forked
from trioquorum import __version__
from trioquorum.server.process.build import BUILD

pytestmark = [
    pytest.mark.skipif(__version__ != BUILD, reason="not applicable: nothing can be planted in compiled modules"),
    pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning"),  # pytest-xdist has a thread.
]


@cache
def bugs_in(patterns):
    return [bug for file, source in read_sources(patterns).items() for bug in bugs_of(file, source)]


CLAMP_FILE = "trioquorum/zab/__init__.py"
DECIDE_FILE = "trioquorum/server/peer/__init__.py"
"""Importable modules that have no functions of their own."""

CLAMP = b"""
def clamp(value):
    if value > 10:
        return "high"
    return "low"
"""

SOURCE = b"""
def work(queue, limit):
    if 0 < len(queue) <= limit or queue.closed:
        queue.clear()
        queue.clear()
    invariant(len(queue) < limit, "there is room")
    log.emit(queue)
    link.send([it for it in queue if it.ready])
"""

DECIDE = b"""
def decide(a, b, c):
    if a and (
        b  # A term may span lines.
        or c
    ):
        return [it for it in (a, b) if 0 < it <= c < 2]
    return (d := b - c) and a + 1 >= d
"""


def test_every_mutation_kind_is_generated_and_reports_are_left_alone() -> None:
    bugs = bugs_of("trioquorum/zab/x.py", SOURCE)
    assert {bug.kind for bug in bugs} == KINDS.keys()
    assert {bug.change for bug in bugs} == {
        "always `0 < len(queue) <= limit or queue.closed`",
        "drop `0 < len(queue) <= limit`",
        "drop `queue.closed`",
        "drop `0 < len(queue)`",
        "drop `len(queue) <= limit`",
        "shift `0 < len(queue)`",
        "shift `len(queue) <= limit`",
        "omit `queue.clear()`",
        "omit `queue.clear()` #2",
        "omit `link.send([it for it in queue if it.ready])`",
        "repeat `link.send([it for it in queue if it.ready])`",
        "always `it.ready`",
        "never `it.ready`",
    }


def test_names_survive_edits_elsewhere() -> None:
    def names(source):
        return {bug.name for bug in bugs_of("trioquorum/zab/x.py", source)}

    assert names(SOURCE) < names(CLAMP + SOURCE.replace(b"    if ", b"    queue.sort()\n    if "))


@pytest.mark.slow
def test_each_mutant_changes_a_result_and_only_where_its_probe_says_so(monkeypatch) -> None:
    """The hunt skips a check that has not triggered a bug, so a silent probe would hide that check."""
    namespace = {}
    exec(compile(DECIDE, str(ROOT / DECIDE_FILE), "exec"), namespace)  # noqa: S102
    for probe in ("_probe", "_probe_comparison", "_probe_value"):
        monkeypatch.setattr(builtins, probe, None, raising=False)
    decide = namespace["decide"]
    planter = Planter({DECIDE_FILE: DECIDE})
    correct = {arguments: decide(*arguments) for arguments in product(range(-1, 3), repeat=3)}
    triggered = planter.plant_probes(planter.probed_modules)
    triggering = {}
    for arguments, result in correct.items():
        triggered.clear()
        assert decide(*arguments) == result
        triggering[arguments] = set(triggered)
    for number, bug in enumerate(planter.bugs):
        planter.plant(bug)
        changed = [arguments for arguments, result in correct.items() if decide(*arguments) != result]
        assert changed, bug.name
        assert all(number in triggering[arguments] for arguments in changed), bug.name


@pytest.mark.slow
def test_mutants_are_valid_python() -> None:
    bugs = bugs_in(SERVER)
    assert len({bug.name for bug in bugs}) == len(bugs) > 1000
    for bug in sample(bugs, 200, 1):
        source = (ROOT / bug.file).read_bytes()
        planted = bug.planted(source)
        assert planted != source
        assert planted.count(b"\n") == source.count(b"\n")
        ast.parse(planted)


def test_larger_sample_extends_smaller_sample() -> None:
    bugs = bugs_in(CORE)
    assert sample(bugs, 30, 7)[:10] == sample(bugs, 10, 7)


def test_every_recorded_equivalent_is_a_mutant_of_the_core_with_a_reason() -> None:
    equivalents = read_equivalents()
    assert sorted(equivalents.keys() - {bug.name for bug in bugs_in(CORE)}) == []
    assert all(equivalents.values())


@pytest.mark.parametrize(
    ("caught_by", "is_recorded", "error"),
    [("a test", False, ""), ("", True, ""), ("", False, "SURVIVED"), ("a test", True, "NOT EQUIVALENT")],
)
def test_gate_accepts_exactly_the_recorded_survivors(caught_by, is_recorded, error):
    bug = bugs_of(CLAMP_FILE, CLAMP)[0]
    with pytest.raises(SystemExit, match=error) if error else nullcontext():
        command.require_explanations([Verdict(bug, caught_by)], {bug.name} if is_recorded else set())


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


@pytest.mark.slow
def test_bug_is_caught_by_the_check_that_it_fails(clamp, tmp_path):
    checks = {"weak": lambda: clamp(3) is not None, "strong": lambda: clamp(3) == "low"}
    assert hunt("always", checks, tmp_path).caught_by == "file::strong"
    assert clamp(3) == "low", "the bug is planted only in forked processes"


@pytest.mark.slow
def test_comparison_is_triggered_only_at_its_boundary(clamp, tmp_path):
    checks = {"below": lambda: clamp(3) == "low", "above": lambda: clamp(30) == "high"}
    verdict = hunt("comparison", checks, tmp_path)
    assert (verdict.caught_by, verdict.triggering) == ("", 0)
    name = f"{CLAMP_FILE}: clamp: shift `value > 10`"
    assert verdict.describe() == f"SURVIVED {name} (line 3): tried 0 of the 0 checks that trigger it"
    assert hunt("comparison", checks | {"at": lambda: clamp(10) == "low"}, tmp_path).caught_by == "file::at"


@pytest.mark.slow
def test_check_that_fails_without_the_bug_catches_nothing(clamp, tmp_path):
    verdict = hunt("always", {"broken": lambda: clamp(3) == "neither"}, tmp_path)
    assert (verdict.caught_by, verdict.triggering) == ("", 0)


def count_run(file):
    """Return how often this function was called with ``file``, in any process."""
    with file.open("ab") as calls:
        calls.write(b".")
        return calls.tell()


@pytest.mark.slow
@pytest.mark.parametrize("failing_runs", [{2}, {2, 3, 4}], ids=["once", "from then on"])
def test_flaky_check_catches_nothing(clamp, tmp_path, failing_runs):
    verdict = hunt("always", {"flaky": lambda: clamp(3) and count_run(tmp_path / "runs") not in failing_runs}, tmp_path)
    assert (verdict.caught_by, verdict.tried) == ("", 1)


@pytest.mark.slow
def test_resumed_hunt_runs_only_new_checks(clamp, tmp_path):
    checks = {"weak": lambda: clamp(3) and count_run(tmp_path / "runs")}
    assert hunt("always", checks, tmp_path, budget_s=0).tried == 0
    assert hunt("always", checks, tmp_path).tried == 1
    assert hunt("always", checks | {"strong": lambda: clamp(3) == "low"}, tmp_path).caught_by == "file::strong"
    assert (tmp_path / "runs").stat().st_size == 2, "one survey and one trial"


@pytest.mark.slow
def test_workers_share_one_survey(clamp, tmp_path):
    planter = Planter({CLAMP_FILE: CLAMP})
    checks = [Check("file::counted", lambda _: "" if clamp(3) and count_run(tmp_path / "runs") else "failed")]
    hunters = [Hunter(planter, Journal(tmp_path, planter.bugs), 0) for _ in range(2)]
    for hunter in hunters:
        hunter.survey(checks)
        assert hunter.hunt(planter.bugs[0], checks).triggering == 1
    assert (tmp_path / "runs").stat().st_size == 1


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


def test_check_that_ends_just_after_its_timeout_is_not_blocked(monkeypatch):
    def inspect_after_its_end(child):
        release.send("")
        os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
        return is_asleep(child)

    gate, release = Pipe(duplex=False)
    is_asleep = trial._is_asleep
    monkeypatch.setattr(trial, "_is_asleep", inspect_after_its_end)
    with gate, release:
        ((_, outcome),) = run_forked([Trial(Check("late", lambda _: gate.recv()), cpu_s=10, wall_s=0)], lambda: None)
    assert outcome.failure == ""


@pytest.mark.long
@pytest.mark.nightly
def test_seed_catches_bug_in_the_leader(tmp_path):
    file = "trioquorum/zab/leader.py"
    planter = Planter({file: (ROOT / file).read_bytes()})
    bug = next(it for it in planter.bugs if it.kind == "never" and it.function == "Leader._commit_point")
    hunter = Hunter(planter, Journal(tmp_path, planter.bugs), 60)
    hunter.survey(seed_checks(1))
    assert hunter.hunt(bug, seed_checks(1)).caught_by == "seeds::0"


@pytest.mark.long
def test_command_names_the_test_that_catches_a_bug_and_fails_on_a_survivor(tmp_path):
    caught = next(it for it in bugs_in(CORE) if it.function == "_client_parts" and it.kind == "never")
    missed = next(it for it in bugs_in(CORE) if it.function == "select_only")
    options = ["--in", caught.name, missed.name, "--checks", "tests/zab/test_quorum.py", "--jobs", "2"]
    words = [sys.executable, "-m", "tests.simulator.mutate", *options, "--results", tmp_path]
    ended = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
    assert f"caught {caught.name} (line {caught.line}): tests/zab/test_quorum.py::test_" in ended.stdout
    assert f"1 of 2 bugs are unexplained:\nSURVIVED {missed.name}" in ended.stderr
    assert ended.returncode == 1


def test_comparison_that_only_keeps_a_maximum_is_not_shifted() -> None:
    source = b"""
def work(self, zxid):
    if zxid > self.last:
        self.last = zxid
"""
    assert {bug.kind for bug in bugs_of("trioquorum/zab/x.py", source)} == {"always", "never"}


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
    assert made == {("always", "number > LISTED_AT_ONCE"), ("never", "number > LISTED_AT_ONCE")}


def test_detection_rate_confidence_interval() -> None:
    low, high = likely(30, 50)
    assert (round(low, 2), round(high, 2)) == (0.46, 0.72)
    assert likely(0, 0) == (0.0, 1.0)
