"""Check out and build a version of the product, and count its instructions for each recording."""

import os
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from bench.harness.machine import REPOSITORY
from bench.scenarios.instructions import probes
from bench.scenarios.instructions.replay import Recording

COMPILE_SCRIPTS: Final = ("ops/packaging/compiling.py", "ops/compiling.py")
"""The script that makes the compiled build, and its path in earlier commits."""
CACHEGRIND: Final = ("valgrind", "--tool=cachegrind", "--cache-sim=no", "--branch-sim=no")
NO_STRING_INSTRUCTIONS: Final = ":".join(f"glibc.cpu.x86_rep_{name}_threshold={1 << 30}" for name in ("movsb", "stosb"))
"""Valgrind counts ``rep movsb`` once per byte, so a ``realloc`` that happens to move its block would distort a row."""

Profile = dict[str, float]
"""The instructions per operation in each C function."""


class Build(StrEnum):
    PURE = "pure"
    COMPILED = "compiled"


def check_out(version: str, folder: Path, repository: Path = REPOSITORY) -> Path:
    """Return the directory of ``version``: a checkout is used in place, and a commit is exported to ``folder``.

    Raises:
        CalledProcessError: the commit does not exist.
    """
    if Path(version, "trioquorum", "__init__.py").is_file():
        return Path(version).resolve()
    archive = subprocess.run(["git", "-C", repository, "archive", version], check=True, stdout=subprocess.PIPE)
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


def make_build(checkout: Path, build: Build) -> Path:
    """Return the directory of a checkout's build, which is compiled first if it is out of date."""
    if build is Build.PURE:
        return checkout
    script = next(name for name in COMPILE_SCRIPTS if (checkout / name).is_file())
    subprocess.run([sys.executable, script, "build/compiled"], cwd=checkout, check=True, stdout=subprocess.DEVNULL)
    return checkout / "build" / "compiled"


def count(product: Path, recordings: Sequence[Recording]) -> list[Profile]:
    """Replay the recordings under Cachegrind with the build in the directory ``product``, and return their profiles.

    Raises:
        CalledProcessError: a replay failed; its traceback is on standard error.
    """
    with tempfile.TemporaryDirectory(prefix="bench-") as name:
        folder = Path(name)
        (folder / "recordings").write_bytes(msgspec.msgpack.encode(recordings))
        profiles = []
        for recording, line in zip(recordings, _run_counted(product, folder, "replay", "recordings"), strict=True):
            before, after = (parse_counts((folder / pid).read_text()) for pid in line.split())
            profiles.append({function: total / recording.operations for function, total in (after - before).items()})
        return profiles


def count_crowds(product: Path, selection: str) -> dict[str, dict[str, float]]:
    """Return the instructions per request by probe and crowd (``crowds.py``), for the build in ``product``.

    Raises:
        CalledProcessError: a request failed; the traceback is on standard error.
    """
    counts: dict[str, dict[str, float]] = defaultdict(dict)
    with tempfile.TemporaryDirectory(prefix="bench-") as name:
        for line in _run_counted(product, Path(name), "crowds", selection):
            crowd, probe, *pids = line.split("\t")
            counts[probe][crowd] = _count_between(Path(name), pids) / probes.BATCH
    return counts


def count_features(product: Path, names: Sequence[str]) -> dict[str, dict[str, int]]:
    """Return the instructions by row and variant (``features.py``), for the build in ``product``.

    Raises:
        CalledProcessError: a request failed; the traceback is on standard error.
    """
    counts: dict[str, dict[str, int]] = defaultdict(dict)
    with tempfile.TemporaryDirectory(prefix="bench-") as name:
        for line in _run_counted(product, Path(name), "features", ",".join(names)):
            row, variant, *pids = line.split("\t")
            counts[row][variant] = _count_between(Path(name), pids)
    return counts


def _count_between(folder: Path, pids: Sequence[str]) -> int:
    """Return the instructions between the readings of two process ids."""
    before, after = (int((folder / pid).read_text().rpartition("summary:")[2]) for pid in pids)
    return after - before


def _run_counted(product: Path, folder: Path, module: str, argument: str) -> list[str]:
    """Run a module of this package under Cachegrind, which writes into ``folder``. Return the lines of its output."""
    module = f"bench.scenarios.instructions.{module}"
    # The working directory comes first on the module path, so every version is driven by this checkout's harness.
    (folder / "bench").symlink_to(REPOSITORY / "bench")
    environment = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": f"{product}{os.pathsep}{product / 'transports'}",
        "PYTHONHASHSEED": "0",
        "GLIBC_TUNABLES": NO_STRING_INSTRUCTIONS,
    }
    # Compiling the sources to bytecode under Valgrind would be slow, and would change the heap of the first run.
    subprocess.run([sys.executable, "-c", f"import {module}"], cwd=folder, env=environment, check=True)
    outputs = ["--cachegrind-out-file=%p", "--log-file=valgrind.log"]
    command = [*CACHEGRIND, *outputs, sys.executable, "-m", module, argument]
    return subprocess.check_output(command, cwd=folder, env=environment, text=True).splitlines()


def parse_counts(text: str) -> Counter[str]:
    """Return the instructions of each function in an output file of Cachegrind."""
    counts: Counter[str] = Counter()
    function = ""
    for line in text.splitlines():
        if line.startswith("fn="):
            function = line.removeprefix("fn=")
        elif line[:1].isdigit():
            counts[function] += int(line.split()[1])
    return counts
