"""Plant each generated bug of the pure core, and fail unless a test catches it or it is recorded as equivalent.

With --bugs, draw a sample from the whole server instead, and only report how many the tests and the simulator catch.
"""

import argparse
import multiprocessing
import os
from collections.abc import Container, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from tests.simulator.mutate.checks import SEEDS, Check, seed_checks, with_tests
from tests.simulator.mutate.equivalents import read_equivalents
from tests.simulator.mutate.hunting import Hunter, Journal
from tests.simulator.mutate.places import CORE, ROOT, SERVER, Bug, bugs_of, read_sources
from tests.simulator.mutate.planting import Planter
from tests.simulator.mutate.score import Verdict, likely, sample, table

RESULTS: Final = ROOT / "build" / "mutate"

CORE_TESTS: Final = (
    "tests/zab",
    "tests/protocol/scripts",
    "tests/server/storage/test_verdict.py",
    "tests/config/test_membership_rule.py",
    "tests/client/test_attempt_policy.py",
    "tests/client/test_lock_rules.py",
)
"""The tests that must catch the bugs of the core. They are quick and deterministic, so a verdict can be repeated."""


def parse(given: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the command line. An argument ``@FILE`` stands for the lines of that file."""
    prog = "python -m tests.simulator.mutate"
    parser = argparse.ArgumentParser(prog=prog, description=__doc__, fromfile_prefix_chars="@")
    add = parser.add_argument
    add("--in", dest="within", nargs="+", default=[""], help="only bugs whose name contains one of these strings")
    add("--slice", type=_parse_slice, default="1/1", metavar="K/N", help="only every Nth bug, from the Kth")
    add("--bugs", type=int, help="the size of a sample from the whole server")
    add("--sample", type=int, default=0, help="the seed that draws the sample [0]")
    add("--checks", nargs="+", help=f"test paths, and '{SEEDS}' for the simulator [the core's tests; with --bugs, all]")
    add("--long", action="store_true", help="also use the long tests that CI runs")
    add("--seeds", type=int, default=40, help="the number of simulator seeds [40]")
    add("--budget", type=float, default=60, help="CPU seconds after which a bug counts as a survivor [60]")
    add("--jobs", type=int, default=os.cpu_count(), help="the number of parallel workers [one per core]")
    add("--results", type=Path, default=RESULTS, help="where results are saved, to resume a run [build/mutate]")
    options = parser.parse_args(given)
    options.checks = options.checks or (["tests", SEEDS] if options.bugs else CORE_TESTS)
    return options


def _parse_slice(text: str) -> slice:
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return slice(number - 1, None, count)


def judge(bug: Bug, hunter: Hunter, checks: Sequence[Check]) -> Verdict:
    """Try the tests of the bug's own package first, because they are cheap and catch most bugs; then all checks."""
    own = [check for check in checks if check.file.startswith(f"tests/{bug.package}/")]
    for stage in (own, checks):
        hunter.survey(stage)
        verdict = hunter.hunt(bug, stage)
        if verdict.caught_by:
            break
    return verdict


def judge_all(options: argparse.Namespace, sources: dict[str, bytes], bugs: Sequence[Bug]) -> list[Verdict]:
    """Judge one worker's share of the bugs, and print each verdict."""
    planter = Planter(sources)
    hunter = Hunter(planter, Journal(options.results, planter.bugs), options.budget)
    equivalents = read_equivalents()
    verdicts: list[Verdict] = []

    def work(tests: list[Check]) -> None:
        checks = tests + seed_checks(options.seeds if SEEDS in options.checks else 0)
        for bug in bugs:
            verdicts.append(judge(bug, hunter, checks))
            print(verdicts[-1].describe(is_equivalent=bug.name in equivalents), flush=True)

    with_tests([path for path in options.checks if path != SEEDS], "" if options.long else "not long", work)
    return verdicts


def require_explanations(verdicts: Sequence[Verdict], equivalents: Container[str]) -> None:
    """Exit with an error unless the survivors are exactly the bugs that are named in ``equivalents``."""
    wrong = [it for it in verdicts if bool(it.caught_by) == (it.bug.name in equivalents)]
    if wrong:
        lines = [it.describe(is_equivalent=it.bug.name in equivalents) for it in wrong]
        advice = "Add a test, delete a condition that another implies, or correct tests/simulator/mutate/equivalents."
        raise SystemExit("\n".join([f"{len(wrong)} of {len(verdicts)} bugs are unexplained:", *lines, advice]))
    print("Every survivor is recorded as equivalent.")


def main(given: Sequence[str] | None = None) -> None:
    """Judge the selected bugs, and print the counts."""
    options = parse(given)
    sources = read_sources(SERVER if options.bugs else CORE)
    bugs = [bug for file, source in sources.items() for bug in bugs_of(file, source)]
    bugs = [bug for bug in bugs if any(part in bug.name for part in options.within)][options.slice]
    if not bugs:
        raise SystemExit("no bug matches --in and --slice; without --bugs, only the core is mutated")
    if options.bugs:
        bugs = sample(bugs, options.bugs, options.sample)
    shares = [bugs[number :: options.jobs] for number in range(min(options.jobs, len(bugs)))]
    with ProcessPoolExecutor(len(shares), multiprocessing.get_context("fork")) as workers:
        verdicts = [it for share in workers.map(partial(judge_all, options, sources), shares) for it in share]
    print(table(verdicts))
    if options.bugs:
        low, high = likely(sum(bool(it.caught_by) for it in verdicts), len(verdicts))
        print(f"The checks catch {low:.0%} to {high:.0%} of all bugs, with 95 % confidence.")
    else:
        require_explanations(verdicts, read_equivalents())


if __name__ == "__main__":
    main()
