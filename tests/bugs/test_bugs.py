"""Every planted bug still fits the source, and each of its checkers catches it."""

import re
from pathlib import Path

import pytest

from tests.bugs import catalogue
from tests.bugs.checkers import Simulator
from tests.kit.compiled import interpreted_only
from tests.kit.samples import sample
from tests.protocol.recovery.test_interruptions import source  # noqa: F401 - a fixture
from trioquorum.simulator.simulation import simulate

pytestmark = interpreted_only

BUGS = catalogue.load_bugs()
CASES = {
    f"{name}-{number}-{type(checker).__name__}": (name, checker)
    for name, bug in BUGS.items()
    for number, checker in enumerate(bug.checkers, 1)
}
CONTROLS = [case for case, (_, checker) in CASES.items() if isinstance(checker, Simulator)][::9]
"""The simulator's cases whose first plan also runs without the bug. The other plans resemble ordinary seeds."""


@pytest.mark.completeness
@pytest.mark.parametrize("name", BUGS)
def test_edits_fit_the_source(name, monkeypatch):
    BUGS[name].plant(monkeypatch)


@pytest.mark.completeness
def test_every_bug_has_a_unique_name_an_edit_and_a_checker():
    texts = [file.read_text("utf-8") for file in Path(catalogue.__file__).parent.glob("*.py")]
    assert sorted(name for text in texts for name in re.findall(r"(?m)^(\w+) = Bug\(", text)) == sorted(BUGS)
    assert [name for name, bug in BUGS.items() if not (bug.edits and bug.checkers)] == []


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[getattr(pytest.mark, it) for it in CASES[case][1].marks]) for case in CASES]
)
def test_bug_is_caught(case, request):
    name, checker = CASES[case]
    with pytest.MonkeyPatch.context() as patch:
        checker.prepare(patch)
        checker.catch(BUGS[name], name, request)


@pytest.mark.parametrize("case", sample(CONTROLS, long=1))
def test_plan_passes_without_the_bug(case, monkeypatch):
    _, checker = CASES[case]
    checker.prepare(monkeypatch)
    assert simulate(checker.plan(0)).failure is None
