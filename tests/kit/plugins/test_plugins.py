"""A green run hides no failure: the plugins of this directory, applied to small test suites."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.realtime

ROOT = Path(__file__).parents[3]
CONFIG = "[pytest]\ntrio_mode = true\nmarkers = realtime\n"
PLUGINS = 'pytest_plugins = ["tests.kit.plugins.scheduler", "tests.kit.plugins.retry", "tests.kit.plugins.skips"]\n'

ORDER = """
import trio

async def order():
    started = []
    async def start(number):
        started.append(number)
    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(start, number)
    return started

async def test_other(autojump_clock):
    await order()

async def test_order(autojump_clock):
    raise AssertionError(f"order={await order()}")
"""

FLAKY = """
import pathlib, pytest
from trio.testing import MockClock

{mark}
{head}
    runs = pathlib.Path("runs")
    runs.write_text(runs.read_text() + "x")
    assert len(runs.read_text()) > {failures}
"""
REALTIME = "@pytest.mark.realtime"
PLAIN = "def test_it():"


@pytest.fixture
def run(tmp_path):
    (tmp_path / "pytest.ini").write_text(CONFIG)
    (tmp_path / "conftest.py").write_text(PLUGINS)
    (tmp_path / "runs").touch()
    (tmp_path / "retried").touch()

    def run_pytest(source, *options, ci=""):
        (tmp_path / "test_it.py").write_text(source)
        environment = os.environ | {"PYTHONPATH": str(ROOT), "CI": ci, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        environment["TRIOQUORUM_RETRIED"] = str(tmp_path / "retried")
        plugins = ["-p", "trio", "-p", "randomly", "-p", "xdist"]
        command = [sys.executable, "-m", "pytest", "-ra", *plugins, *options]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    return run_pytest


@pytest.mark.slow
def test_printed_command_reproduces_the_task_order(run):
    def order_in(result):
        return re.search(r"order=\[[\d, ]+\]", result.stdout)[0]

    first = run(ORDER, "--randomly-seed=1")
    options = re.search(r"^ops/test (.*)$", first.stdout, re.MULTILINE)[1].split()
    assert options == ["--randomly-seed=1", "test_it.py::test_order"]
    assert order_in(run(ORDER, *options)) == order_in(first)
    assert order_in(run(ORDER, "--randomly-seed=2")) != order_in(first)


@pytest.mark.slow
def test_trio_run_in_another_thread_does_not_change_the_task_order(run):
    thread = "other = threading.Thread(target=trio.run, args=[order]); other.start(); other.join()"
    disturbed = ORDER.replace("    raise ", f"    {thread}\n    raise ")
    outputs = [run(f"import threading\n{source}", "--randomly-seed=1").stdout for source in (ORDER, disturbed)]
    orders = [re.search(r"order=\[[\d, ]+\]", output)[0] for output in outputs]
    assert orders[0] == orders[1]


@pytest.mark.parametrize(
    ("mark", "head", "failures", "options", "runs", "exit_code"),
    [
        pytest.param(REALTIME, PLAIN, 1, (), 2, 0, id="realtime"),
        pytest.param(REALTIME, PLAIN, 1, ("-n1",), 2, 0, id="realtime with xdist"),
        pytest.param(REALTIME, PLAIN, 2, (), 2, 1, id="fails twice"),
        pytest.param("", PLAIN, 1, (), 1, 1, id="unmarked"),
        pytest.param(REALTIME, "async def test_it(autojump_clock):", 1, (), 1, 1, id="clock fixture"),
        pytest.param(REALTIME, f"{PLAIN}\n    MockClock()", 1, (), 1, 1, id="own clock"),
    ],
)
@pytest.mark.long
def test_only_realtime_tests_are_retried_once(run, tmp_path, mark, head, failures, options, runs, exit_code):
    result = run(FLAKY.format(mark=mark, head=head, failures=failures), "--again", *options)
    assert (len((tmp_path / "runs").read_text()), result.returncode) == (runs, exit_code), result.stdout
    assert ("RETRIED test_it.py::test_it" in result.stdout) == (runs == 2)
    listed = (tmp_path / "retried").read_text()
    assert listed == ("test_it.py::test_it: AssertionError: assert 1 > 1\n" if exit_code == 0 else "")


SKIPS = """
import pytest

@pytest.mark.skipif(True, reason="no ZooKeeper")
def test_marked(): pass

def test_called(): pytest.skip("no tmux")

async def test_async(): pytest.skip("no browser")

def test_kernel(): pytest.skip("not applicable: no IPv6")

@pytest.mark.xfail(strict=True)
def test_known_bug(): assert False
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ci", "summary"), [("", "4 skipped, 1 xfailed"), ("1", "2 failed, 1 skipped, 1 xfailed, 1 error")]
)
def test_skips_fail_in_ci_only(run, ci, summary):
    result = run(SKIPS, ci=ci)
    assert summary in result.stdout
    assert "no ZooKeeper" in result.stdout
    assert result.returncode == bool(ci)


@pytest.mark.slow
def test_skipped_module_fails_in_ci(run):
    result = run('import pytest\npytest.importorskip("no_such_module")\n', ci="1")
    assert "CI does not skip tests: could not import 'no_such_module'" in result.stdout
    assert result.returncode == pytest.ExitCode.INTERRUPTED


MATRIX = """
import pytest

LONG = [pytest.param(number, marks=pytest.mark.long) for number in range(20)]

@pytest.mark.sample(3)
@pytest.mark.parametrize("case", [*LONG, "quick", pytest.param("known", marks=[pytest.mark.long, pytest.mark.xfail])])
def test_matrix(case):
    pass
"""


@pytest.mark.slow
def test_only_ci_samples_a_matrix(run, monkeypatch):
    def selected(*options, ci):
        result = run(MATRIX, "-p", "tests.kit.plugins.sampling", "--collect-only", "-q", *options, ci=ci)
        return set(re.findall(r"test_matrix\[(\w+)\]", result.stdout))

    monkeypatch.delenv("TRIOQUORUM_NIGHTLY", raising=False)
    sample = selected(ci="1")
    assert len(sample) == 5
    assert sample > {"quick", "known"}
    assert selected("--randomly-seed=7", ci="1") == sample
    assert len(selected(ci="")) == 22
    monkeypatch.setenv("TRIOQUORUM_NIGHTLY", "1")
    assert len(selected(ci="1")) == 22


FILES = """
import pytest

def fill(directory, name):
    (directory / "data").mkdir()
    (directory / "data" / f"{name}.large").write_bytes(bytes(2 << 20))
    (directory / "data" / f"{name}.small").write_text("output")
    return directory / "data"

@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    return fill(tmp_path_factory.mktemp("shared"), "shared")

@pytest.fixture(params=["passes", "setup", "call", "teardown"])
def failing_phase(request, tmp_path, shared):
    data = fill(tmp_path, request.param)
    (data / "link").symlink_to(shared)
    assert request.param != "setup"
    yield request.param
    assert (data / f"{request.param}.large").exists()
    assert request.param != "teardown"

def test_it(failing_phase):
    assert failing_phase != "call"
"""


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["-n0", "-n1"])
def test_only_large_files_of_passed_tests_are_deleted(run, tmp_path, workers):
    result = run(FILES, "-p", "tests.kit.plugins.large_files", "--basetemp=files", workers)
    assert "1 failed, 2 passed, 2 errors" in result.stdout
    kept = {"setup", "call", "teardown", "shared"}
    assert {file.stem for file in tmp_path.rglob("*.large")} == kept
    assert {file.stem for file in tmp_path.rglob("*.small")} == kept | {"passes"}
