import os
import subprocess
import sys
import time

import pytest
from hypothesis import settings

IN_REAL_TIME = {
    "admin", "backup", "bench", "browser", "cli", "client", "docs", "fuzz", "hostile", "interop", "local",
    "monitor", "offline", "peer", "pipeline", "polling", "process", "promises", "replay", "server", "takeover",
    "testing", "transports", "upstream",
}  # fmt: skip
"""Folders whose tests open real sockets or start processes: a busy machine can make them fail."""

LONG = {"bench", "browser", "interop"}
"""Folders whose tests need programs of others, or measure."""

LONG_S = 900
"""When a test of the long ones hangs. The others have the limit in ``pyproject.toml``."""

AGAIN_MAX = 20
"""When more fail it is not the machine."""

settings.register_profile("untimed", settings(deadline=None))  # An example may take long on a busy machine.
settings.load_profile("untimed")


def pytest_addoption(parser):
    parser.addoption("--rewrite", action="store_true", help="write what text scripts show into the scripts")
    parser.addoption(
        "--again",
        action="store_true",
        help="run tests in real time that failed once more, alone; the run fails if one of them does so again",
    )
    parser.addoption("--until", type=float, help="skip tests that have not begun by then, in seconds since 1970")


def pytest_runtest_setup(item):
    until = item.config.getoption("--until")
    if until is not None and time.time() > until:  # noqa: TID251
        pytest.skip("no time was left for it")


@pytest.fixture
def rewrite(request):
    return bool(request.config.getoption("--rewrite"))


def pytest_collection_modifyitems(items):
    for item in items:
        if item.nodeid.split("/")[1] in LONG:
            item.add_marker("long")
        if item.get_closest_marker("long"):
            item.add_marker(pytest.mark.timeout(LONG_S), append=False)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers():
    """One more than there are cores: many tests wait for real time."""
    return (os.cpu_count() or 1) + 1


def pytest_configure(config):
    if config.getoption("--again") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Again(config))


class Again:
    """What ``--again`` does, behind the summary of the run."""

    def __init__(self, config):
        self.config = config
        self.failed = []
        self.late = set()

    def pytest_runtest_logreport(self, report):
        if report.failed and report.nodeid not in self.failed:
            self.failed.append(report.nodeid)
            if "from pytest-timeout" in report.longreprtext:
                self.late.add(report.nodeid)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_sessionfinish(self, session):
        result = yield  # the summary has been printed
        if session.exitstatus != pytest.ExitCode.TESTS_FAILED or not 0 < len(self.failed) <= AGAIN_MAX:
            return result
        folders = {nodeid: nodeid.split("/")[1] for nodeid in self.failed}
        say = self.config.pluginmanager.getplugin("terminalreporter").write_line
        if in_vain := [
            nodeid for nodeid, folder in folders.items() if folder not in IN_REAL_TIME and nodeid not in self.late
        ]:
            say(f"not run again, as {in_vain[0]} does not depend on how busy this machine is")
            return result
        say("failed, and now run again alone:")
        for nodeid in self.failed:
            say(f"  {nodeid}")
        given = self.config.invocation_params.args
        plugins = [word for at, word in enumerate(given) if "-p" in (word, *given[max(at - 1, 0) : at])]
        words = [sys.executable, "-m", "pytest", "-q", *plugins, "-p", "no:randomly", *self.failed]
        if subprocess.run(words, cwd=self.config.rootpath, check=False).returncode == 0:
            say(f"passed when alone: {len(self.failed)}; worth a look all the same, they are named above")
            session.exitstatus = pytest.ExitCode.OK
        return result
