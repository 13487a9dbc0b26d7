"""Run a benchmark, and replace the section "Results" of a page with its command, the machine and its output.

python -m bench.publish bench/results/cluster.md bench.cluster --rounds 3
"""

import shlex
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench import comparators, machine

HEADING: Final = "\n## Results\n"


def publish(page: Path, command: Sequence[str]) -> None:
    """Run ``python -m`` with ``command``, and write its output except JSON lines below the introduction of ``page``.

    Raises:
        CalledProcessError: the benchmark failed; the page is unchanged.
    """
    introduction = page.read_text().partition(HEADING)[0]
    facts = machine.description(Path(tempfile.gettempdir()))
    del facts["command"]
    output = subprocess.run([sys.executable, "-m", *command], stdout=subprocess.PIPE, text=True, check=True).stdout
    tables = "".join(line for line in output.splitlines(keepends=True) if not line.startswith("{"))
    for name, other in comparators.COMPARATORS.items():
        if name in tables and other.why_missing() is None:
            facts |= other.versions()
    described = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in facts.items())
    page.write_text(f"{introduction}{HEADING}\n`python -m {shlex.join(command)}`: {described}\n\n{tables}")


if __name__ == "__main__":
    if len(sys.argv) < 3 or not Path(sys.argv[1]).is_file():
        sys.exit(f"usage: python -m bench.publish EXISTING_PAGE MODULE [ARGUMENT...]\n\n{__doc__}")
    publish(Path(sys.argv[1]), sys.argv[2:])
