"""Deletes the large files in ``tmp_path`` after a test has passed.

A killed server leaves a preallocated log of 64 MiB, so a full run would otherwise keep about 20 GB. pytest's
``tmp_path_retention_policy`` also deletes tens of thousands of small files, which is slow on some disks, and it does
not keep the files of a test that failed in a fixture.
"""

import os
from contextlib import suppress
from pathlib import Path

import pytest

KEPT_BYTES_MAX = 1 << 20

_PASSED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    report = yield
    item.stash[_PASSED] = item.stash.get(_PASSED, True) and report.passed
    if report.when == "teardown" and item.stash[_PASSED] and "tmp_path" in item.funcargs:
        _delete_large_files(item.funcargs["tmp_path"])
    return report


def _delete_large_files(top):
    for directory, _, names in os.walk(top):
        for name in names:
            file = Path(directory, name)
            with suppress(OSError):  # A test may leave a read-only directory.
                if file.lstat().st_size > KEPT_BYTES_MAX:
                    file.unlink()
