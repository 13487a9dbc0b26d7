"""Find a check that fails because of a bug, at the lowest cost.

Each check first runs once on the correct code, with probes. This *survey* shows whether it passes, what it costs, and
which bugs it triggers. It is shared by all bugs and samples. All results are saved, so a run can be resumed, and
parallel workers share one survey.
"""

import fcntl
import hashlib
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Final

import msgspec

from tests.simulator.mutate.checks import SEEDS, Check
from tests.simulator.mutate.places import ROOT, Bug
from tests.simulator.mutate.planting import Planter
from tests.simulator.mutate.score import Verdict
from tests.simulator.mutate.trial import Outcome, Trial, run_forked

SURVEY_CPU_S: Final = 15
SURVEY_WALL_S: Final = 60
"""A check that exceeds one of these timeouts on the correct code is not used."""

SLOWDOWN_MAX: Final = 10
MARGIN_S: Final = 5
"""A check is stuck if a bug makes it take ``SLOWDOWN_MAX`` times as long as in the survey, plus this margin."""

PREFERENCE: Final = 8
"""The factor by which the cost of a promising check is reduced when the checks are ordered."""


class Journal:
    """The outcomes for one version of the product, by bug (``""`` for the survey) and check."""

    def __init__(self, directory: Path, bugs: Sequence[Bug]) -> None:
        digest = hashlib.sha256(msgspec.json.encode(bugs))
        for file in sorted((ROOT / "trioquorum").rglob("*.py")):
            digest.update(file.read_bytes())
        directory.mkdir(parents=True, exist_ok=True)
        self._file = directory / f"{digest.hexdigest()[:12]}.jsonl"
        self._file.touch()
        self.outcomes: dict[str, dict[str, Outcome]] = defaultdict(dict)
        self._bytes_read = 0
        self._read()

    def _read(self) -> None:
        """Read the complete lines that any worker has added since the last call."""
        with self._file.open("rb") as file:
            file.seek(self._bytes_read)
            for line in file:
                if line.endswith(b"\n"):
                    bug, check, outcome = msgspec.json.decode(line, type=tuple[str, str, Outcome])
                    self.outcomes[bug][check] = outcome
                    self._bytes_read += len(line)

    @contextmanager
    def lock(self, test_file: str, *, wait: bool) -> Iterator[bool]:
        """Yield whether this worker may survey ``test_file``. If so, ``outcomes`` has the other workers' results."""
        with self._file.with_name(f"{test_file.replace('/', '.')}.lock").open("w") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
            except BlockingIOError:
                yield False
            else:
                self._read()
                yield True

    def add(self, bug: str, check: Check, outcome: Outcome) -> None:
        self.outcomes[bug][check.key] = outcome
        with self._file.open("ab", buffering=0) as file:
            file.write(msgspec.json.encode((bug, check.key, outcome)) + b"\n")


class Hunter:
    """Tries ``checks`` on bugs, for about ``budget_s`` of CPU time in each call of ``hunt``."""

    def __init__(self, planter: Planter, journal: Journal, budget_s: float) -> None:
        self._planter = planter
        self._journal = journal
        self._surveyed = journal.outcomes[""]
        self._budget_s = budget_s

    def survey(self, checks: Sequence[Check]) -> None:
        """Run the checks that have no saved outcome on the correct code."""
        for wait in (False, True):  # The second pass waits for the files that other workers have taken.
            for file, group in groupby(self._unsurveyed(checks), lambda check: check.file):
                with self._journal.lock(file, wait=wait) as taken:
                    if taken:
                        self._survey_file(list(group))

    def _survey_file(self, checks: Sequence[Check]) -> None:
        while missing := self._unsurveyed(checks):
            prepare = partial(self._planter.plant_probes, self._planter.probed_modules)
            trials = [Trial(check, SURVEY_CPU_S, SURVEY_WALL_S) for check in missing]
            for check, outcome in run_forked(trials, prepare):
                self._journal.add("", check, outcome)
                if outcome.failure:
                    print(f"not used: {check.name}: {outcome.failure}", file=sys.stderr, flush=True)

    def _unsurveyed(self, checks: Sequence[Check]) -> list[Check]:
        return [check for check in checks if check.key not in self._surveyed]

    def hunt(self, bug: Bug, checks: Sequence[Check]) -> Verdict:
        """Try the surveyed ``checks`` that trigger ``bug``, up to the first confirmed failure."""
        tried = self._journal.outcomes[bug.name]
        candidates = self._ordered(bug, checks)
        affordable, spent_s = [], 0.0
        for check in candidates:
            if spent_s < self._budget_s:
                affordable.append(check)
                spent_s += self._surveyed[check.key].cpu_s
        while True:
            for check in candidates:
                if check.key in tried and tried[check.key].failure:
                    return Verdict(bug, caught_by=check.name, failure=tried[check.key].failure)
            untried = [check for check in affordable if check.key not in tried]
            if not untried:
                return Verdict(bug, triggering=len(candidates), tried=sum(it.key in tried for it in candidates))
            self._try(bug, untried)

    def _try(self, bug: Bug, checks: Sequence[Check]) -> None:
        """Run ``checks`` with ``bug`` up to the first failure, and save their outcomes."""
        for check, outcome in run_forked([self._trial(it) for it in checks], partial(self._planter.plant, bug)):
            if not outcome.failure:
                self._journal.add(bug.name, check, outcome)
        if outcome.failure:
            # The failure counts only if the check then passes without the bug, and fails again with it.
            confirmed = not self._fails(check, None) and self._fails(check, bug)
            self._journal.add(bug.name, check, outcome if confirmed else Outcome(""))

    def _fails(self, check: Check, bug: Bug | None) -> bool:
        # A test may wait for a timeout of the product and still pass, so it gets as much time as in CI.
        trial = msgspec.structs.replace(self._trial(check), wall_s=SURVEY_WALL_S)
        with closing(run_forked([trial], lambda: bug and self._planter.plant(bug))) as outcomes:
            return bool(next(outcomes)[1].failure)

    def _trial(self, check: Check) -> Trial:
        surveyed = self._surveyed[check.key]
        return Trial(check, SLOWDOWN_MAX * surveyed.cpu_s + MARGIN_S, SLOWDOWN_MAX * surveyed.wall_s + MARGIN_S)

    def _ordered(self, bug: Bug, checks: Sequence[Check]) -> list[Check]:
        """Return the passing checks that trigger ``bug``, the most promising first.

        All test files get the same share of CPU time, and each spends it on its cheapest tests first. The seeds and the
        tests of the bug's module get a larger share. A check is preferred if no cheaper one in its file takes the same
        path through the bug's function.
        """
        numbers = self._planter.numbers
        function = sum(1 << numbers[it] for it in numbers if (it.file, it.function) == (bug.file, bug.function))
        passing = [it for it in checks if it.key in self._surveyed and not self._surveyed[it.key].failure]
        costs: dict[Check, float] = {}
        paths = set()
        for check in sorted(passing, key=lambda it: self._surveyed[it.key].cpu_s):
            surveyed = self._surveyed[check.key]
            path = int(surveyed.triggered, 16) & function
            if path >> numbers[bug] & 1:
                costs[check] = surveyed.cpu_s / (1 if (check.file, path) in paths else PREFERENCE)
                paths.add((check.file, path))
        spent: dict[str, float] = defaultdict(float)
        ranks = {}
        for check in sorted(costs, key=costs.__getitem__):
            preferred = check.file == SEEDS or Path(bug.file).stem in check.file
            spent[check.file] += costs[check] / (PREFERENCE if preferred else 1)
            ranks[check] = spent[check.file]
        return sorted(ranks, key=ranks.__getitem__)
