"""The benchmark machine: its description, its ports, and the CPU time and memory of its processes."""

import os
import platform
import subprocess
import sys
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import trio

from tests.kit.launcher import free_ports, wait_until
from trioquorum.server.process.build import BUILD

_IDLE_WINDOW_S: Final = 0.5
_IDLE_CORES_MAX: Final = 0.1
_reserved_ports: Final[set[int]] = set()
REPOSITORY: Final = Path(__file__).parents[2]


def description(folder: Path) -> dict[str, Any]:
    """The machine, its load now, versions and commit; ``folder`` is where the servers keep their data."""
    return {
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
    except OSError, subprocess.CalledProcessError:
        return "unknown"
    return done.stdout.strip()


def reserve_ports(count: int) -> list[int]:
    """Return free ports that this process has not returned before, because a server may bind its port only later."""
    ports: list[int] = []
    while len(ports) < count:
        ports += set(free_ports(count - len(ports))) - _reserved_ports
        _reserved_ports.update(ports)
    return ports


def cpu_s(pid: int) -> float:
    """Return the user and system CPU seconds of all threads of a process so far."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock id that clock_getcpuclockid(3) returns


def others_cpu_s() -> float:
    """Return the machine's user CPU seconds so far, without those of this process and its finished descendants.

    System time is left out, because kernel threads do part of a benchmark's own work.
    """
    _, user, nice, *_ = Path("/proc/stat").read_text().split()
    own = os.times()
    return (int(user) + int(nice)) / os.sysconf("SC_CLK_TCK") - own.user - own.children_user


def jit_cpu_s(pid: int) -> float:
    """Return the part of ``cpu_s`` that the compiler threads of a JVM have used.

    Raises:
        RuntimeError: the process has no compiler threads, so their share is unknown.
    """
    times_ns = []
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has ended.
            if "CompilerThre" in (thread / "comm").read_text():
                times_ns.append(int((thread / "schedstat").read_text().split()[0]))
    if not times_ns:
        raise RuntimeError(f"cannot read the CPU time of any HotSpot compiler thread in process {pid}")
    return sum(times_ns) / 1e9


def wait_idle(pids: Collection[int]) -> None:
    """Wait until some processes have finished their background work, which would slow down the next measurement.

    Raises:
        AssertionError: the processes stay busy.
    """

    def are_idle() -> bool:
        before_s = sum(map(cpu_s, pids))
        time.sleep(_IDLE_WINDOW_S)
        return sum(map(cpu_s, pids)) - before_s < _IDLE_CORES_MAX * _IDLE_WINDOW_S

    wait_until("the servers are idle", are_idle)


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
