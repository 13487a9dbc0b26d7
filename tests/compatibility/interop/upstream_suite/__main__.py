"""Run ZooKeeper's and Curator's own tests against trioquorum. Exits with 1 if a test fails, and 2 if the set-up does.

An interrupted run continues with its unfinished classes when the command is repeated on the same sources.
"""

import argparse
import hashlib
import shutil
import signal
import sys
from pathlib import Path

import trio

from tests.compatibility.interop.upstream_suite import building
from tests.compatibility.interop.upstream_suite.results import ALL_METHODS, CLASSES, tabulate
from tests.compatibility.interop.upstream_suite.running import run_suite

SUMMARY = "summary.txt"


def select(arguments):
    """Map the full name of each selected class to a pattern of its methods."""
    selected = {}
    for argument in arguments or CLASSES:
        name, _, methods = argument.partition("#")
        if "." not in name and name not in CLASSES:
            raise building.SetupFailed(f"{name} is not in classes.txt; give its full name")
        name = CLASSES.get(name, name)
        selected[name] = "|".join(filter(None, (selected.get(name), methods or ALL_METHODS)))
    return selected


def select_slice(text):
    """Return every Nth class for ``K/N``. The slow classes are listed together, so each slice gets a share."""
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count <= len(CLASSES):
        raise ValueError(text)
    return list(CLASSES)[number - 1 :: count]


def default_directory(selected):
    """Return the directory for this selection and these sources; empty it if it holds a finished run."""
    root, digest = building.HERE.parents[3], hashlib.sha256(repr(selected).encode())
    for path in (*sorted(root.glob("trioquorum/**/*.py")), *building.SOURCES, building.HERE / "excluded.txt"):
        digest.update(path.read_bytes())
    out = building.BUILD / f"results-{digest.hexdigest()[:12]}"
    if (out / SUMMARY).exists():
        shutil.rmtree(out)
    return out


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.compatibility.interop.upstream_suite", description=__doc__)
    parser.add_argument("classes", nargs="*", metavar="CLASS[#METHOD]", help="default: all of classes.txt")
    parser.add_argument("--install", action="store_true", help="only fetch the jars and compile the harness")
    parser.add_argument("--jobs", type=int, default=2, help="classes at a time")
    parser.add_argument(
        "--slice", type=select_slice, default=[], metavar="K/N", help="the Kth of N shares of the classes"
    )
    parser.add_argument("--out", type=Path, help="directory of results and logs; finished classes in it are kept")
    options = parser.parse_args()
    selected = select([*options.classes, *options.slice])
    building.install()
    if options.install:
        return 0
    out = (options.out or default_directory(selected)).absolute()
    print(f"Results and logs are in {out}", file=sys.stderr)
    tally = trio.run(run_until_signalled, selected, out, options)
    if tally is None:
        return 130
    (out / "counts.tsv").write_text(tabulate(out, selected))
    (out / SUMMARY).write_text(f"{tally.summary()}\n")
    print(tally.summary())
    return 1 if tally.failed or not (tally.passed or tally.intended) else 0


async def run_until_signalled(selected, out, options):
    """Return the tally of the run, or ``None`` if a signal stopped it and its processes."""
    tally = None

    async def run():
        nonlocal tally
        tally = await run_suite(selected, out, jobs=options.jobs)
        nursery.cancel_scope.cancel()

    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            await anext(signals)
            nursery.cancel_scope.cancel()
    return tally


if __name__ == "__main__":
    try:
        sys.exit(main())
    except* building.SetupFailed as group:
        print(group.exceptions[0], file=sys.stderr)
        sys.exit(2)
