"""Runs flake8-async's rules about cancellation and nurseries: ``python ops/ci/lint_async.py FILE...``.

flake8-async's own command also builds a concrete syntax tree of every file, which takes minutes for this repository.
This script runs the rules that need only ``ast``. Of the others, ruff has ASYNC100, and ``ops/nightly`` runs ASYNC101
and ASYNC300. The rules that demand a checkpoint in every coroutine (ASYNC910 to 913) are not used: each checkpoint lets
tasks interleave, so it should be there for a reason.

``# noqa: ASYNC102`` on a line suppresses that rule there.

A file that has passed is not checked again until its text, this script, flake8-async or Python changes.
"""

import argparse
import ast
import re
import sys
from fnmatch import fnmatch
from hashlib import sha256
from importlib.metadata import version
from pathlib import Path
from typing import Final

from flake8_async import Plugin
from flake8_async.runner import Flake8AsyncRunner

RULES: Final = [
    "--enable=ASYNC1,ASYNC2,ASYNC900",
    # 109: a timeout parameter is part of some APIs. 110: polling is deliberate. 112: a nursery with one child gives
    # that child a name in the task tree. 114 needs a list of all functions with task_status. 121: returning from a
    # nursery ends it, as intended.
    "--disable=ASYNC109,ASYNC110,ASYNC112,ASYNC114,ASYNC121",
]

IGNORED: Final = {
    # A callback's exception is raised again in the task that owns the callback.
    "trioquorum/system/polling/dispatch.py": {"ASYNC103"},
    # These generators become fixtures at the end of the file.
    "trioquorum/testing/pytest_plugin.py": {"ASYNC119", "ASYNC900"},
    # Handles asyncio's cancellation, and raises errors in the task that owns them.
    "trioquorum/client/asyncio_support/tasks.py": {"ASYNC102", "ASYNC103"},
    # A transaction commits at the end of its block only if nothing was raised, so the commit is not cleanup.
    "trioquorum/client/transaction.py": {"ASYNC102"},
    # Closing the client has its own timeout.
    "trioquorum/client/connector.py": {"ASYNC102"},
    # After a cancellation, the exception of a thread only reports that cancellation.
    "trioquorum/client/blocking/blocks.py": {"ASYNC120"},
    # Recipes clean up in a shielded scope, bounded by the session timeout.
    "trioquorum/client/recipes/*": {"ASYNC102"},
    # Forwards every exception to a coroutine, cancellations included.
    "tests/client/cancelling.py": {"ASYNC103"},
}

PASSED: Final = Path(__file__).resolve().parents[2] / "build/lint-async"
"""The cache: an empty file for each source that has passed, named after a hash of the source and the tools."""

TOOLS: Final = (sys.version, version("flake8-async"), Path(__file__).read_text(encoding="utf-8"))


def lint_cached(file: str) -> list[str]:
    """Return the violations in a file, one line each, and record a file that has none."""
    source = Path(file).read_text(encoding="utf-8")
    entry = PASSED / sha256(repr((TOOLS, file, source)).encode()).hexdigest()
    if entry.exists():
        return []
    if not (violations := lint(file, source)):
        PASSED.mkdir(parents=True, exist_ok=True)
        entry.touch()
    return violations


def lint(file: str, source: str) -> list[str]:
    """Return the violations in ``source``, the text of ``file``, one line each."""
    lines = source.split("\n")
    ignored = {code for pattern, codes in IGNORED.items() if fnmatch(file, pattern) for code in codes}
    return [
        f"{file}:{error}"
        for error in sorted(Flake8AsyncRunner.run(ast.parse(source), Plugin._options))
        if (code := error.code.partition("_")[0]) not in ignored
        and not re.search(rf"# noqa: .*{code}", lines[error.line - 1])
    ]


def main() -> int:
    """Print the violations in the files on the command line, and return the exit code."""
    parser = argparse.ArgumentParser()
    Plugin.add_options(parser)
    options = parser.parse_args([*RULES, *sys.argv[1:]])
    Plugin.parse_options(options)
    violations = [violation for file in options.files for violation in lint_cached(file)]
    for violation in violations:
        print(violation)
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
