"""``--again``: after the run, retry once the tests that a busy machine may have failed.

A busy machine can make any test exceed pytest's timeout, or a ``trio.fail_after`` on the real clock. It can also fail a
test that is marked ``realtime``, which waits for sockets, threads or processes. It cannot change the result of a test
on the mock clock, so a test that created a ``MockClock`` is retried only after pytest's timeout, whatever its marks.

A leak (``ResourceWarning``) is never retried. Python reports it during a later test, which would pass alone.

A retry can also hide a race in the product. Each test that passed only on its retry is therefore printed as
``RETRIED``, and appended with its first error to the file that ``TRIOQUORUM_RETRIED`` names, for CI's summary.
"""

import gc
import os
import re
import subprocess
import sys
import traceback
import warnings
from pathlib import Path

import pytest
from trio.testing import MockClock

from tests.kit.plugins.scheduler import seed_of

RETRIES_MAX = 10
"""More failures than this are not caused by a busy machine."""

_USED_MOCK_CLOCK = pytest.StashKey[bool]()
_HAS_FAILED = pytest.StashKey[bool]()

# Lines of a formatted traceback, because Trio, Hypothesis and pytest wrap these errors in groups and chains.
_TIMEOUT = re.compile(r"^[ |]*Failed: Timeout \(?>", re.MULTILINE)
_TRIO_TIMEOUT = re.compile(r"^[ |]*trio\.TooSlowError\b", re.MULTILINE)
_LEAK = re.compile(r"^[ |]*ResourceWarning: ", re.MULTILINE)


def pytest_addoption(parser):
    parser.addoption("--again", action="store_true", help="retry timeouts and failed realtime tests, once and alone")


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
        result = yield
    if _HAS_FAILED in item.stash:
        _discard_leftovers()
    return result


def _discard_leftovers():
    """Collect the sockets that a failed test had no chance to close, so that they do not fail a later test."""
    with warnings.catch_warnings(action="ignore", category=ResourceWarning):
        for name in ("last_exc", "last_type", "last_value", "last_traceback"):  # pytest sets them for debuggers.
            vars(sys).pop(name, None)
        gc.collect()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.failed:
        error = "".join(traceback.format_exception(call.excinfo.value)) if call.excinfo else ""
        # An attribute of the report, because xdist sends only reports to the controlling process.
        report.retry_obstacle = _find_obstacle(item, error)
        item.stash[_HAS_FAILED] = True
    return report


def _find_obstacle(item, error):
    """Return the reason why a failed test must not be retried, or an empty string. ``error`` is its traceback."""
    if _LEAK.search(error):
        return "reported a leak, perhaps of an earlier test; -p tests.kit.plugins.leaks finds that test"
    depends_on_time = item.get_closest_marker("realtime") is not None or _TRIO_TIMEOUT.search(error)
    is_realtime = depends_on_time and _USED_MOCK_CLOCK not in item.stash
    return "" if is_realtime or _TIMEOUT.search(error) else "does not depend on real time"


class Retry:
    """Collects the failures of a run, and retries them in a new process if all of them are retryable."""

    def __init__(self, config):
        self._config = config
        self._obstacles = {}  # for each failed test, the reason against a retry, or an empty string
        self._errors = {}

    def pytest_collectreport(self, report):
        if report.failed:
            self._obstacles[report.nodeid] = "could not be collected"

    def pytest_runtest_logreport(self, report):
        if report.failed:
            obstacle = getattr(report, "retry_obstacle", "crashed its worker")
            self._obstacles[report.nodeid] = self._obstacles.get(report.nodeid) or obstacle
            crash = getattr(report.longrepr, "reprcrash", None)
            self._errors.setdefault(report.nodeid, crash.message.partition("\n")[0] if crash else "no error message")

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_sessionfinish(self, session):
        result = yield  # The summary has been printed.
        if session.exitstatus == pytest.ExitCode.TESTS_FAILED and self._obstacles and self._retry():
            session.exitstatus = pytest.ExitCode.OK
        return result

    def _retry(self):
        write = self._config.pluginmanager.getplugin("terminalreporter").write_line
        if any(self._obstacles.values()):
            for nodeid, obstacle in self._obstacles.items():
                write(f"not retried: {nodeid} {obstacle or 'failed as well'}")
            return False
        if len(self._obstacles) > RETRIES_MAX:
            write(f"not retried: more than {RETRIES_MAX} tests failed")
            return False
        options = [word for plugin in self._config.option.plugins for word in ("-p", plugin)]
        if self._config.pluginmanager.hasplugin("randomly"):
            options.append(f"--randomly-seed={seed_of(self._config)}")
        command = [sys.executable, "-m", "pytest", "-q", *options, *self._obstacles]
        passed = subprocess.run(command, cwd=self._config.rootpath, check=False).returncode == 0
        for nodeid, error in self._errors.items():
            write(f"RETRIED {nodeid}: {error}")
        write("all retried tests passed" if passed else "a retried test failed again")
        if passed and (summary := os.environ.get("TRIOQUORUM_RETRIED")):
            with Path(summary).open("a", encoding="utf-8") as file:
                file.writelines(f"{nodeid}: {error}\n" for nodeid, error in self._errors.items())
        return passed
