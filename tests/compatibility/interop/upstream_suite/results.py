"""The lists of classes and excluded tests, the result files, and the count."""

from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
OURS, REFEREE = "trioquorum", "java"
ALL_METHODS = ".*"
WHOLE_CLASS = "(class)"
"""The name under which a failure outside a test is recorded."""
INTENDED = "intended:"


def _read_list(name):
    """Map the first word of each line to the rest of the line."""
    lines = (line.split(None, 1) for line in (HERE / name).read_text().splitlines() if line and line[0] != "#")
    return {words[0]: "".join(words[1:]) for words in lines}


def simple_name(name):
    return name.rpartition(".")[2]


CLASSES = {simple_name(name): name for name in _read_list("classes.txt")}
EXCLUDED = _read_list("excluded.txt")
INTENDED_FAILURES = _read_list("intended_failures.txt")


def method_of(test):
    return test.partition("[")[0]


def exclusion(name, test):
    """Return the reason that ``excluded.txt`` gives for a test of the class ``name``, or an empty string."""
    return EXCLUDED.get(f"{simple_name(name)}#{test}") or EXCLUDED.get(f"{simple_name(name)}#{method_of(test)}", "")


def read_results(path):
    """Map each test to its outcome and message. If a name occurs several times, its first failure counts."""
    found = {}
    for line in path.read_text(errors="replace").splitlines() if path.exists() else ():
        test, outcome, _, message = line.split("\t", 3)
        if found.get(test, ("",))[0] != "failed":
            found[test] = (outcome, message)
    return found


def failed_methods(name, results):
    """Return a regular expression for the methods that count and have failed, or ``""`` if there are none."""
    names = {
        method_of(test)
        for test, (outcome, _) in results.items()
        if outcome == "failed" and (not (reason := exclusion(name, test)) or reason.startswith(INTENDED))
    }
    return ALL_METHODS if WHOLE_CLASS in names else "|".join(sorted(names))


class Tally(NamedTuple):
    """The tests of a run by verdict, each as ``CLASS#METHOD`` and a message."""

    passed: list
    intended: list
    failed: list
    failed_with_referee: list

    def summary(self):
        total = len(self.passed) + len(self.intended) + len(self.failed)
        lines = [f"not counted, fails with ZooKeeper too: {each}" for each in self.failed_with_referee]
        lines += [f"FAILED {each}" for each in self.failed]
        counts = f"deliberate differences: {len(self.intended)}, failures: {len(self.failed)}"
        return "\n".join([*lines, f"{len(self.passed)} of {total} tests behave as with ZooKeeper; {counts}"])


def count(out, names):
    """Classify the results of the classes ``names`` in the directory ``out``. A missing result is a failure.

    So is any outcome of a deliberate difference other than its expected failure, because it could hide a regression.
    """
    tally = Tally([], [], [], [])
    for name in names:
        ours, referee = (read_results(out / server / f"{name}.tsv") for server in (OURS, REFEREE))
        for test, (outcome, message) in (ours or {WHOLE_CLASS: ("failed", "not run")}).items():
            label, reason = f"{simple_name(name)}#{test}", exclusion(name, test)
            expected = INTENDED_FAILURES.get(f"{simple_name(name)}#{method_of(test)}")
            if expected and (outcome != "failed" or expected not in message):
                tally.failed.append(f"{label}: must fail with {expected!r}, but the outcome is {outcome}: {message}")
            elif outcome not in ("passed", "failed") or (reason and not reason.startswith(INTENDED)):
                continue
            elif outcome == "passed":
                tally.passed.append(label)
            elif test != WHOLE_CLASS and referee.get(test, ("",))[0] == "failed":
                tally.failed_with_referee.append(f"{label}: {referee[test][1]}")
            else:
                (tally.intended if reason else tally.failed).append(f"{label}: {message}")
    return tally


def tabulate(out, names):
    """Return a table of the counts of each class. ``counts.tsv`` in this directory is that of the latest full run."""
    rows = [("class", *Tally._fields)]
    rows += [(simple_name(name), *map(len, count(out, [name]))) for name in names]
    return "".join("\t".join(map(str, row)) + "\n" for row in rows)
