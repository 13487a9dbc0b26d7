"""Generate bugs, count how many the tests and the simulator catch, and print each survivor."""

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.simulator.mutate.checks import SEEDS, Check, seed_checks, with_tests
from tests.simulator.mutate.hunting import Hunter, Journal
from tests.simulator.mutate.places import ROOT, Bug, read_sources
from tests.simulator.mutate.planting import Planter
from tests.simulator.mutate.score import Verdict, is_too_low, sample, table

RESULTS: Final = ROOT / "build" / "mutate"


def parse(given: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulator.mutate", description=__doc__)
    add = parser.add_argument
    add("--bugs", type=int, default=60, help="the size of the sample [60]")
    add("--sample", type=int, default=0, help="the seed that draws the sample [0]")
    add("--in", dest="within", nargs="+", default=[""], help="only bugs whose name contains one of these strings")
    add("--checks", nargs="+", default=["tests", SEEDS], help=f"test paths, and '{SEEDS}' for the simulator [all]")
    add("--long", action="store_true", help="also use the long tests that CI runs")
    add("--seeds", type=int, default=40, help="the number of simulator seeds [40]")
    add("--budget", type=float, default=60, help="CPU seconds after which a bug counts as a survivor [60]")
    add("--found-min", type=float, default=0, help="fail if the score is significantly below this percentage [0]")
    add("--results", type=Path, default=RESULTS, help="the directory of the saved results [build/mutate]")
    return parser.parse_args(given)


def judge(bug: Bug, hunter: Hunter, checks: Sequence[Check]) -> Verdict:
    """Try the tests of the bug's own package first, because they are cheap and catch most bugs; then all checks."""
    own = [check for check in checks if check.file.startswith(f"tests/{Path(bug.file).parts[1]}/")]
    for stage in (own, checks):
        hunter.survey(stage)
        verdict = hunter.hunt(bug, stage)
        if verdict.caught_by:
            break
    return verdict


def main(given: Sequence[str] | None = None) -> None:
    """Judge every bug in the sample, and print the survivors and the score."""
    options = parse(given)
    planter = Planter(read_sources())
    eligible = [bug for bug in planter.bugs if any(part in bug.name for part in options.within)]
    if not eligible:
        raise SystemExit("no bug matches --in; the name of a bug changes when its file is edited")
    hunter = Hunter(planter, Journal(options.results, planter.bugs), options.budget)
    verdicts: list[Verdict] = []

    def judge_all(tests: list[Check]) -> None:
        checks = tests + seed_checks(options.seeds if SEEDS in options.checks else 0)
        for bug in sample(eligible, options.bugs, options.sample):
            verdicts.append(judge(bug, hunter, checks))
            print(verdicts[-1].describe(planter.sources[bug.file]), flush=True)

    with_tests([path for path in options.checks if path != SEEDS], "" if options.long else "not long", judge_all)
    print(table(verdicts))
    caught = sum(bool(verdict.caught_by) for verdict in verdicts)
    if caught < len(verdicts):
        print("To retry one bug: python -m tests.simulator.mutate --in NAME --checks PATH")
    if is_too_low(caught, len(verdicts), options.found_min / 100):
        raise SystemExit(
            f"only {caught} of {len(verdicts)} bugs were caught, significantly below {options.found_min:g} %"
        )


if __name__ == "__main__":
    main()
