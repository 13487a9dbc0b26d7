"""Measure the outages that network faults cause, or run cold starts, and print each case that fails."""

import argparse
import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from tests.protocol.liveness.cases import FAMILIES, Case, Links, select_cases
from tests.protocol.liveness.cold_starts import Result, draw_cold_start, may_lose_write, run_cold_start
from tests.protocol.liveness.outages import measure_outages

ROOT = Path(__file__).parents[3]

SLOW_S = 5.0
SLOW_SHARE_MAX = 0.03
"""Of all cases of three voters with fully working links, at most this share may be slow."""

_RESULTS_PROGRAM = """
import sys, trioquorum, trioquorum_transports
sys.path.insert(0, sys.argv[1])
from tests.protocol.liveness.cold_starts import draw_cold_start, run_cold_start
print(*(run_cold_start(draw_cold_start(int(seed)), int(seed)) for seed in sys.argv[2:]), sep=",", end="")
"""
"""Imports the product from ``PYTHONPATH``, and only then the tests from this checkout."""


def check_outages(options):
    """Run the families or single cases in ``options.names``, and return whether all keep the promise."""
    holds = True
    for name in options.names:
        cases = select_cases(name, options.sample, options.seed) if name in FAMILIES else [Case.parse(name)]
        times_s = {links: [] for links in Links}
        for outage in measure_outages(cases, options.seed, traces=options.trace):
            times_s[outage.case.links()].append(outage.seconds)
            holds &= not outage.is_late
            if outage.is_late or name not in FAMILIES:
                print(outage, flush=True)
        for links, seconds in times_s.items():
            if not seconds:
                continue
            slow_share = sum(each > SLOW_S for each in seconds) / len(seconds)
            figures = f"{len(seconds)} cases, {slow_share:.1%} above {SLOW_S:g} s, at most {max(seconds):.1f} s"
            print(f"{name}, {links.name.lower()} links: {figures}", flush=True)
            if (name, links, options.sample) == ("three", Links.FULL, None) and slow_share > SLOW_SHARE_MAX:
                print(f"more than {SLOW_SHARE_MAX:.0%} of the cases are slow")
                holds = False
    return holds


def check_cold_starts(options):
    """Run the seeds, and return whether each one ends with a leader that has the write, or has an excuse."""
    seeds, counts, failures = range(options.seed, options.seed + options.runs), Counter(), 0
    earlier = _run_at_revision(options.baseline, seeds) if options.baseline else {}
    for seed in seeds:
        start = draw_cold_start(seed)
        result = run_cold_start(start, seed, traces=options.trace)
        counts[result] += 1
        is_excused = result is Result.LOST and may_lose_write(start) and earlier.get(seed) is not Result.KEPT
        if result is not Result.KEPT:
            failures += not is_excused
            before = f" ({earlier[seed]} at {options.baseline})" if earlier else ""
            print(f"seed {seed}: {result}{before}, {'a known limit' if is_excused else 'FAILED'}: {start}", flush=True)
    print(f"this checkout: {_format_counts(counts)}")
    if earlier:
        print(f"{options.baseline}: {_format_counts(Counter(earlier.values()))}")
    return not failures


def _run_at_revision(revision, seeds):
    """Return the result of each seed with the product of a Git ``revision``."""
    with tempfile.TemporaryDirectory() as directory:
        archive = subprocess.check_output(["git", "archive", revision, "trioquorum", "transports"], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
        env = os.environ | {"PYTHONPATH": f"{directory}{os.pathsep}{directory}/transports"}
        command = [sys.executable, "-P", "-c", _RESULTS_PROGRAM, ROOT, *map(str, seeds)]
        output = subprocess.check_output(command, env=env, text=True)
    return dict(zip(seeds, map(Result, output.split(",")), strict=True))


def _format_counts(counts):
    return ", ".join(f"{counts[result]} {result}" for result in Result)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.protocol.liveness", description=__doc__)
    commands = parser.add_subparsers(required=True)
    outages = commands.add_parser("outages", help="check that writes resume within the promised time")
    outages.add_argument("names", nargs="+", help=f"cases as in cases.py, or the families {', '.join(FAMILIES)}")
    outages.add_argument("--sample", type=int, help="the number of cases to draw from each family; by default all")
    outages.set_defaults(check=check_outages)
    cold_starts = commands.add_parser("cold-starts", help="check that the last copy of a write survives")
    cold_starts.add_argument("--runs", type=int, default=1, help="the number of seeds")
    cold_starts.add_argument("--baseline", metavar="REVISION", help="also fail for a write that this revision keeps")
    cold_starts.set_defaults(check=check_cold_starts)
    for command in (outages, cold_starts):
        command.add_argument("--seed", type=int, default=0, help="the seed, or the first one")
        command.add_argument("--trace", action="store_true", help="print every event")
    options = parser.parse_args()
    return int(not options.check(options))


if __name__ == "__main__":
    sys.exit(main())
