"""``--again``: after the run, retry once the failed tests that are marked ``realtime``.

A busy machine can fail a test that waits for sockets, threads or processes. It cannot fail a test on the mock clock, so
a test that created a ``MockClock`` is never retried, even in a module that is marked as a whole.

A retry can also hide a race in the product. Each test that passed only on its retry is therefore printed as
``RETRIED``, and appended with its first error to the file that ``TRIOQUORUM_RETRIED`` names, for CI's summary.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from trio.testing import MockClock

from tests.kit.plugins.scheduler import seed_of

RETRIES_MAX = 10
"""More failures than this are not caused by a busy machine."""

_USED_MOCK_CLOCK = pytest.StashKey[bool]()


def pytest_addoption(parser):
    parser.addoption("--again", action="store_true", help="retry failed tests that are marked realtime, once and alone")


def pytest_configure(config):
    if config.getoption("--again") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Retry(config))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    original = MockClock.__init__

    def record_use(clock, *args, **kwargs):
        item.stash[_USED_MOCK_CLOCK] = True
        original(clock, *args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MockClock, "__init__", record_use)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    # An attribute of the report, because xdist sends only reports to the controlling process.
    report.retryable = item.get_closest_marker("realtime") is not None and _USED_MOCK_CLOCK not in item.stash
    return report


class Retry:
    """Collects the failures of a run, and retries them in a new process if all of them are retryable."""

    def __init__(self, config):
        self._config = config
        self._retryable = {}
        self._errors = {}

    def pytest_collectreport(self, report):
        if report.failed:
            self._retryable[report.nodeid] = False

    def pytest_runtest_logreport(self, report):
        if report.failed:
            # The report of a crashed xdist worker lacks the attribute.
            retryable = getattr(report, "retryable", False)
            self._retryable[report.nodeid] = retryable and self._retryable.get(report.nodeid, True)
            crash = getattr(report.longrepr, "reprcrash", None)
            self._errors.setdefault(report.nodeid, crash.message.partition("\n")[0] if crash else "no error message")

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_sessionfinish(self, session):
        result = yield  # The summary has been printed.
        if session.exitstatus == pytest.ExitCode.TESTS_FAILED and self._retryable and self._retry():
            session.exitstatus = pytest.ExitCode.OK
        return result

    def _retry(self):
        write = self._config.pluginmanager.getplugin("terminalreporter").write_line
        if not all(self._retryable.values()):
            for nodeid, retryable in self._retryable.items():
                reason = "failed as well" if retryable else "does not depend on real time"
                write(f"not retried: {nodeid} {reason}")
            return False
        if len(self._retryable) > RETRIES_MAX:
            write(f"not retried: more than {RETRIES_MAX} tests failed")
            return False
        options = [word for plugin in self._config.option.plugins for word in ("-p", plugin)]
        if self._config.pluginmanager.hasplugin("randomly"):
            options.append(f"--randomly-seed={seed_of(self._config)}")
        command = [sys.executable, "-m", "pytest", "-q", *options, *self._retryable]
        passed = subprocess.run(command, cwd=self._config.rootpath, check=False).returncode == 0
        for nodeid in self._retryable:
            write(f"RETRIED {nodeid}")
        write("all retried tests passed" if passed else "a retried test failed again")
        if passed and (summary := os.environ.get("TRIOQUORUM_RETRIED")):
            with Path(summary).open("a", encoding="utf-8") as file:
                file.writelines(f"{nodeid}: {error}\n" for nodeid, error in self._errors.items())
        return passed
