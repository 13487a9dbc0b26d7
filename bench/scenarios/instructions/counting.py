"""Check out and build a version of the product, and count its instructions for each recording."""

import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from bench.harness.machine import REPOSITORY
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
        # The working directory comes first on the module path, so every version is driven by this checkout's harness.
        (folder / "bench").symlink_to(REPOSITORY / "bench")
        (folder / "recordings").write_bytes(msgspec.msgpack.encode(recordings))
        environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": f"{product}{os.pathsep}{product / 'transports'}",
            "PYTHONHASHSEED": "0",
            "GLIBC_TUNABLES": NO_STRING_INSTRUCTIONS,
        }
        # Compiling the sources to bytecode under Valgrind would be slow, and would change the heap of the first run.
        subprocess.run(
            [sys.executable, "-c", "import bench.scenarios.instructions.replay"],
            cwd=folder,
            env=environment,
            check=True,
        )
        outputs = ["--cachegrind-out-file=%p", "--log-file=valgrind.log"]
        command = [*CACHEGRIND, *outputs, sys.executable, "-m", "bench.scenarios.instructions.replay", "recordings"]
        replayed = subprocess.run(command, cwd=folder, env=environment, check=True, stdout=subprocess.PIPE, text=True)
        profiles = []
        for recording, line in zip(recordings, replayed.stdout.splitlines(), strict=True):
            before, after = (parse_counts((folder / pid).read_text()) for pid in line.split())
            profiles.append({function: total / recording.operations for function, total in (after - before).items()})
        return profiles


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
