"""Appends the duration of each test, with its fixtures, to the file that ``TRIOQUORUM_DURATIONS`` names.

``.ci/run`` and ``ops/nightly`` set the variable, so that ``sort -rn FILE`` shows where their time goes. pytest's own
``--junitxml`` would be overwritten by a retry, and is not written by an interrupted run.
"""

import os
from collections import Counter
from pathlib import Path


def pytest_configure(config):
    # Remove the variable, so that neither xdist's workers nor a pytest that a test starts writes to the file.
    if file := os.environ.pop("TRIOQUORUM_DURATIONS", None):
        config.pluginmanager.register(DurationLog(Path(file)))


class DurationLog:
    def __init__(self, file):
        self._file = file
        self._seconds = Counter()

    def pytest_runtest_logreport(self, report):
        self._seconds[report.nodeid] += report.duration
        if report.when == "teardown":
            with self._file.open("a", encoding="utf-8") as file:
                file.write(f"{self._seconds.pop(report.nodeid):.2f}\t{report.nodeid}\n")
