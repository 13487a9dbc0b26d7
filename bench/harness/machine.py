"""A description of the benchmark machine, and the CPU time and memory of processes according to the kernel."""

import os
import platform
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import trio

from bench.servers import java
from trioquorum.process.build import BUILD

_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_UTIME_FIELD: Final = 11  # counted after the command's closing parenthesis
REPOSITORY: Final = Path(__file__).parents[2]


def description(folder: Path) -> dict[str, Any]:
    """The machine, its load now, versions and commit; ``folder`` is where the servers keep their data."""
    found: dict[str, Any] = {
        "cores": os.cpu_count(),
        "cpu": _cpu_model(),
        "kernel": platform.release(),
        "file_system": _output(["stat", "--file-system", "--format=%T", str(folder)]),
        "load_average": round(os.getloadavg()[0], 2),
        "python": platform.python_version(),
        "trio": trio.__version__,
        "commit": commit(REPOSITORY),
        "build": BUILD,
        "command": sys.argv[1:],
    }
    if java.why_missing() is None:
        found |= java.versions()
    return found


def commit(checkout: Path) -> str:
    """The commit of a checkout, ``-dirty`` if files of it differ."""
    return _output(["git", "-C", str(checkout), "describe", "--always", "--dirty", "--abbrev=12"])


def _cpu_model() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _output(command: Sequence[str]) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return "unknown"
    return done.stdout.strip()


def cpu_s(pid: int) -> float:
    """User and system CPU seconds of all threads of a process so far, in steps of a kernel tick (10 ms)."""
    return _cpu_s(Path(f"/proc/{pid}/stat").read_text())


def jit_cpu_s(pid: int) -> float:
    """The part of ``cpu_s`` that the compiler threads of a JVM have used; 0 for any other process."""
    total = 0.0
    for file in Path(f"/proc/{pid}/task").glob("*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has ended.
            stat = file.read_text()
            total += _cpu_s(stat) if " CompilerThre)" in stat else 0.0
    return total


def _cpu_s(stat: str) -> float:
    fields = stat.rpartition(")")[2].split()
    return (int(fields[_UTIME_FIELD]) + int(fields[_UTIME_FIELD + 1])) / _TICKS_PER_S


def rss_kib(pid: int) -> int:
    """``VmRSS``: resident memory, pages shared with others included."""
    return read_counter(Path(f"/proc/{pid}/status"), "VmRSS:")


def pss_kib(pid: int) -> int:
    """``Pss``: resident memory, shared pages divided among those who share them."""
    return read_counter(Path(f"/proc/{pid}/smaps_rollup"), "Pss:")


def read_counter(file: Path, key: str) -> int:
    """Return the number after ``key`` in a file of ``/proc``."""
    for line in file.read_text().splitlines():
        if line.startswith(key):
            return int(line.split()[1])
    raise ValueError(f"no {key} in {file}")
