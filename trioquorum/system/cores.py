"""Counts the CPU cores that this process may use. The build runs this file too, so it imports nothing of trioquorum."""

import math
import os
import re
from contextlib import suppress
from pathlib import Path


def usable_cores(cgroup: Path = Path("/sys/fs/cgroup"), status: Path = Path("/proc/self/status")) -> int:
    """Return the number of cores in this process's affinity mask, capped by the CPU quota of its container."""
    cores = os.cpu_count() or 1
    with suppress(OSError):
        if mask := re.search(rb"^Cpus_allowed:\s+([0-9a-f,]+)$", status.read_bytes(), re.MULTILINE):
            cores = min(cores, int(mask[1].replace(b",", b""), 16).bit_count())
    for files in (["cpu.max"], ["cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"]):  # cgroup v2 and v1
        with suppress(OSError, ValueError):  # No quota is "max" in v2, and -1 in v1.
            quota, period = map(int, " ".join((cgroup / name).read_text(encoding="ascii") for name in files).split())
            if quota > 0:
                cores = min(cores, math.ceil(quota / period))
    return cores
