"""Print branch coverage by module, from the output of ``coverage json``.

Usage: ``python -m tests.project.coverage.table FILE``

Each untaken branch is shown with its line, its destination and its reason from ``untaken.toml``. Reasons are matched by
the text of the line, so they move with the code. Obsolete reasons are reported.
"""

import sys
import tomllib
from pathlib import Path

import msgspec

WANTED_PERCENT = 97.0
REASONS = Path(__file__).with_name("untaken.toml")
ROOT = Path(__file__).parents[3]


class Totals(msgspec.Struct):
    num_branches: int
    covered_branches: int
    num_statements: int
    covered_lines: int


class Module(msgspec.Struct):
    """Coverage of one module. ``missing_branches`` are pairs of line numbers; the second is negative for a function
    exit.
    """

    summary: Totals
    missing_branches: list[tuple[int, int]]


class Measured(msgspec.Struct):
    files: dict[str, Module]


class Reason(msgspec.Struct, forbid_unknown_fields=True):
    """The reason why a branch at ``line`` of ``module`` is never taken in these tests."""

    module: str
    line: str
    why: str


class Reasons(msgspec.Struct, forbid_unknown_fields=True):
    untaken: list[Reason] = []


def percent(taken: int, of: int) -> float:
    return 100.0 * taken / of if of else 100.0


def listed() -> list[Reason]:
    return msgspec.convert(tomllib.loads(REASONS.read_text()), Reasons).untaken


def main(path: str) -> int:
    """Print the table, and return 1 if branch coverage is too low."""
    measured = msgspec.json.decode(Path(path).read_bytes(), type=Measured)
    reasons = {(reason.module, reason.line): reason.why for reason in listed()}
    used: set[tuple[str, str]] = set()
    taken = of = lines = statements = 0
    print(f"{'module':<40} {'branches':>9} {'taken':>7} {'lines':>7}")
    for name, module in sorted(measured.files.items()):
        sums = module.summary
        taken, of = taken + sums.covered_branches, of + sums.num_branches
        lines, statements = lines + sums.covered_lines, statements + sums.num_statements
        by_branches = percent(sums.covered_branches, sums.num_branches)
        by_lines = percent(sums.covered_lines, sums.num_statements)
        print(f"{name:<40} {sums.num_branches:>9} {by_branches:6.1f}% {by_lines:6.1f}%")
        text = (ROOT / name).read_text().splitlines()
        for line, target in module.missing_branches:
            key = (name, text[line - 1].strip())
            used.add(key)
            way = "leaves" if target < 0 else f"to {target}"
            print(f"    {line} {way}: {key[1]}\n        {reasons.get(key, 'no reason is given')}")
    for module_name, line_text in sorted(reasons.keys() - used):
        print(f"no longer needed, taken now or gone: {module_name}: {line_text}")
    print(f"{'all':<40} {of:>9} {percent(taken, of):6.1f}% {percent(lines, statements):6.1f}%")
    if percent(taken, of) < WANTED_PERCENT:
        print(f"fewer than {WANTED_PERCENT:g} % of the branches were taken", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
