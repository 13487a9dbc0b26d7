"""The recorded instruction counts, and the check that no count has risen above them."""

import platform
import subprocess
import sysconfig
from pathlib import Path
from typing import Final

import msgspec

from bench.harness.machine import REPOSITORY

FILE: Final = REPOSITORY / "bench" / "results" / "instructions.json"
RISE_MAX: Final = 0.05

Counts = dict[str, int]
"""Instructions per operation by row, such as ``set-64, three peers, compiled``."""


class Toolchain(msgspec.Struct, frozen=True):
    """The interpreter, the C compiler of the compiled build, and the architecture. All three affect the counts."""

    python: str
    compiler: str
    architecture: str


class Baseline(msgspec.Struct):
    """The content of the data file."""

    toolchain: Toolchain
    counts: Counts


def current_toolchain() -> Toolchain:
    command = [sysconfig.get_config_var("CC").split()[0], "--version"]
    compiler = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()[0]
    python = f"{platform.python_implementation()} {platform.python_version()} ({platform.python_compiler()})"
    return Toolchain(python, compiler, platform.machine())


def read(file: Path) -> Baseline:
    return msgspec.json.decode(file.read_bytes(), type=Baseline)


def write(file: Path, baseline: Baseline) -> None:
    file.write_bytes(msgspec.json.format(msgspec.json.encode(baseline), indent=2) + b"\n")


def regressions(recorded: Baseline, measured: Baseline) -> list[str]:
    """Return a message for each row that has risen too far or was never recorded.

    Counts of different toolchains cannot be compared. That is a failure too, because a check must not pass unchecked.
    """
    if measured.toolchain != recorded.toolchain:
        advice = "Compare with --against and the last commit that passed, then run --record."
        return [f"The counts were recorded with {recorded.toolchain}, but this is {measured.toolchain}. {advice}"]
    messages = []
    for row, count in measured.counts.items():
        limit = recorded.counts.get(row)
        if limit is None:
            messages.append(f"{row}: no count is recorded; run --record")
        elif count > limit * (1 + RISE_MAX):
            messages.append(f"{row}: {count:,} instructions, {count / limit - 1:.1%} above the recorded {limit:,}")
    return messages
