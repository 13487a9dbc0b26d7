"""The number of test workers on large and small machines."""

import pytest

from tests.kit.workers import count_workers, read_usable_memory

GIB = 1 << 30


@pytest.mark.parametrize(
    ("cores", "memory_bytes", "workers"),
    [(64, 256 * GIB, 8), (64, None, 8), (64, 2 * GIB, 2), (2, 8 * GIB, 4), (1, 256 * GIB, 2), (2, GIB // 2, 1)],
)
def test_workers_are_limited_by_cores_and_memory(cores, memory_bytes, workers):
    assert count_workers(cores, memory_bytes) == workers


@pytest.mark.parametrize(
    ("available", "limit", "usable"),
    [(4 * GIB, "max", 4 * GIB), (4 * GIB, GIB, GIB), (GIB, 4 * GIB, GIB), (None, GIB, GIB), (None, "max", None)],
)
def test_usable_memory_is_the_lower_of_machine_and_container(tmp_path, available, limit, usable):
    if available:
        (tmp_path / "meminfo").write_text(f"MemTotal:  99999999 kB\nMemAvailable:   {available >> 10} kB\n")
    (tmp_path / "cgroup").write_text("0::/\n")
    (tmp_path / "memory.max").write_text(f"{limit}\n")
    assert read_usable_memory(tmp_path / "meminfo", tmp_path / "cgroup", tmp_path) == usable
