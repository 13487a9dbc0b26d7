"""Mutations can be generated for any module and are valid Python, and a run finds an obvious one."""

import ast
import gc
import os
import signal
from functools import cache
from types import FunctionType

import pytest

from tests.simulator.mutate import trial
from tests.simulator.mutate.places import all_bugs, bugs_of
from tests.simulator.mutate.planting import plant
from tests.simulator.mutate.score import Places, Verdict, likely, sample, table
from tests.simulator.mutate.trial import ROOT, Ran, hunt
from trioquorum import __version__
from trioquorum.process.build import BUILD
from trioquorum.tree import data_tree
from trioquorum.zab.leader import Leader

pytestmark = pytest.mark.skipif(
    __version__ != BUILD, reason="not applicable: nothing can be planted in compiled modules"
)

BUGS = cache(lambda: all_bugs(ROOT))

NODES = "trioquorum/tree/data_tree.py"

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


@pytest.mark.realtime
@pytest.mark.slow
def test_hunt_detects_mutant_without_side_effects() -> None:
    file = "trioquorum/zab/leader.py"
    source = (ROOT / file).read_bytes()
    bug = next(it for it in bugs_of(file, source) if it.kind == "condition" and "outstanding" in it.before)
    sound = Leader.sync.__code__
    found = hunt(bug, [0])
    assert found.seed == 0
    assert (ROOT / file).read_bytes() == source
    assert Leader.sync.__code__ is sound
    verdict = Verdict(bug=bug, reached=1, seed=found.seed, what=found.what)
    assert ["all", "1", "1", "0", "0", "0"] in [line.split() for line in table([verdict]).splitlines()]


@pytest.mark.realtime
@pytest.mark.slow
def test_process_crash_counts_as_detection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trial, "simulate", lambda _: os.kill(os.getpid(), signal.SIGKILL))
    assert "does not end in order: -9" in hunt(BUGS()[0], [0]).what


@pytest.mark.slow
def test_every_mutation_kind_can_be_applied_to_loaded_code() -> None:
    bugs = {bug.kind: bug for bug in bugs_of(NODES, (ROOT / NODES).read_bytes())}
    assert len(bugs) > 3
    for bug in bugs.values():
        before = {code: code.__code__ for code in _functions()}
        try:
            plant(bug, (ROOT / NODES).read_bytes())
            assert sum(function.__code__ is not code for function, code in before.items()) == 1
        finally:
            for function, code in before.items():
                function.__code__ = code


def _functions() -> list[FunctionType]:
    """Return all functions and methods of the ``data_tree`` module."""
    file = data_tree.__file__
    return [it for it in gc.get_objects() if type(it) is FunctionType and it.__code__.co_filename == file]


def test_seeds_reaching_mutant_are_ordered_by_file_coverage() -> None:
    bug = BUGS()[0]
    here, elsewhere = {bug.file: [bug.first]}, {bug.file: [bug.last + 1]}
    more = {bug.file: [bug.first, bug.last + 1]}
    places = Places({0: Ran(30, here), 1: Ran(20, here), 2: Ran(10, elsewhere), 3: Ran(40, more)})
    assert places.seeds_of(bug) == [3, 1, 0]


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
