"""The instruction counter: recordings, replays under Valgrind, and the check against recorded counts."""

import shutil
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import pytest
import typer
from typer.testing import CliRunner

from bench.__main__ import app
from bench.harness import generate
from bench.harness.machine import REPOSITORY
from bench.harness.workload import chosen
from bench.scenarios.instructions import baseline, counting, features, occasional
from bench.scenarios.instructions.baseline import Baseline, Toolchain
from bench.scenarios.instructions.command import ENSEMBLES, check_counts, summary
from bench.scenarios.instructions.counting import Build
from bench.scenarios.instructions.recording import WORKLOADS, record

TOOLCHAIN = Toolchain("CPython 3.11.2", "gcc 12", "x86_64")
needs_valgrind = pytest.mark.skipif(shutil.which("valgrind") is None, reason="Valgrind is not installed")


@pytest.mark.parametrize("peers", ENSEMBLES)
@pytest.mark.parametrize(("name", "operations"), [("set-1", 256), ("create-64", 16 * 64), ("locks", 8 * 24)])
def test_recording_counts_measured_operations_on_equal_trees(name: str, operations: int, peers: int) -> None:
    recording = record(name, peers)
    assert recording.operations == operations
    assert recording.digests == [recording.digests[0]] * peers


@pytest.mark.slow
@pytest.mark.parametrize("is_reference", [False, True])
@pytest.mark.parametrize("name", features.FEATURES)
def test_counted_work_of_a_feature_completes(name: str, is_reference: bool) -> None:
    feature = features.FEATURES[name]
    assert all(
        not client.waiting and not client.closing for client in feature.prepare(feature.sizes[0], is_reference)()
    )


def test_cachegrind_counts_are_summed_by_function() -> None:
    text = "events: Ir\nfl=a.c\nfn=f\n1 10\n2 5\nfn=g\n7 1\nfl=b.h\nfn=f\n3 2\nsummary: 18\n"
    assert counting.parse_counts(text) == {"f": 17, "g": 1}


@needs_valgrind
@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_count_is_repeatable_and_excludes_start_and_warm_up() -> None:
    whole = record("get-1", 1)
    shorter_warm_up = msgspec.structs.replace(whole, warm_up=whole.warm_up[:-32])
    doubled = msgspec.structs.replace(
        whole, measured=2 * whole.measured, operations=2 * whole.operations, reply_bytes=2 * whole.reply_bytes
    )
    first, *others = (
        sum(profile.values()) for profile in counting.count(REPOSITORY, [whole, shorter_warm_up, doubled])
    )
    assert first > 1000
    assert others == pytest.approx([first, first], rel=0.01)


@needs_valgrind
@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.nightly
def test_replay_with_other_results_fails(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        counting.count(REPOSITORY, [msgspec.structs.replace(record("get-1", 1), reply_bytes=1)])
    assert "differ from the recording" in capfd.readouterr().err


@needs_valgrind
@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_count_of_an_occasional_read_includes_the_event_loop() -> None:
    [workload] = chosen(["get-occasional"]).values()
    [profile] = occasional.count(REPOSITORY, [msgspec.structs.replace(workload, seconds=0.3)])
    assert profile["epoll_wait"] > 0
    assert sum(profile.values()) > baseline.read(baseline.FILE).counts["get-1, three peers, pure"]


@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.skipif(generate.compiler() is None, reason="no C compiler")
@pytest.mark.parametrize(
    "wait", ["time.sleep(0.03)", "select.epoll().poll(0.03)", "threading.Event().wait(0.03)"], ids=lambda it: it[:4]
)
def test_slow_motion_slows_clocks_and_timeouts_alike(wait: str, tmp_path: Path) -> None:
    program = f"import select, threading, time; began = time.monotonic(); {wait}; print(time.monotonic() - began)"
    environment = {"LD_PRELOAD": str(occasional.compile_library(tmp_path))}
    began = time.monotonic()
    slowed_s = float(subprocess.check_output([sys.executable, "-c", program], env=environment))
    assert 0.03 <= slowed_s <= (time.monotonic() - began) / occasional.SLOWDOWN


@pytest.mark.parametrize(
    ("measured", "message"),
    [
        (Baseline(TOOLCHAIN, {"a": 1051}), "a: 1,051 instructions, 5.1% above the recorded 1,000"),
        (Baseline(TOOLCHAIN, {"b": 1}), "b: no count is recorded"),
        (Baseline(Toolchain("CPython 3.12.0", "gcc 12", "x86_64"), {"a": 1}), "CPython 3.12.0"),
    ],
)
def test_check_reports_rises_new_rows_and_other_toolchains(measured: Baseline, message: str) -> None:
    [found] = baseline.regressions(Baseline(TOOLCHAIN, {"a": 1000}), measured)
    assert message in found


def test_check_accepts_small_rises_and_gains() -> None:
    recorded = Baseline(TOOLCHAIN, {"a": 1000, "b": 1000})
    assert baseline.regressions(recorded, Baseline(TOOLCHAIN, {"a": 1050, "b": 500})) == []


def test_check_prints_its_verdict_and_warns_of_stale_records(capsys: pytest.CaptureFixture[str]) -> None:
    recorded = Baseline(TOOLCHAIN, {"stale": 1000, "current": 1000})
    check_counts(recorded, Baseline(TOOLCHAIN, {"stale": 949, "current": 950}))
    printed = capsys.readouterr()
    assert printed.out.startswith("Passed")
    assert [line.split()[1] for line in printed.err.splitlines()] == ["stale"]
    with pytest.raises(typer.Exit):
        check_counts(recorded, Baseline(TOOLCHAIN, {"current": 1051}))


@needs_valgrind
def test_unknown_commit_is_reported() -> None:
    ran = CliRunner().invoke(app, ["instructions", "get-1", "--against", "no-such-ref"])
    assert ran.exit_code == 2
    assert "no-such-ref is neither" in ran.output


def test_every_row_is_recorded() -> None:
    rows = {f"{name}, {ensemble}, {build}" for name in WORKLOADS for ensemble in ENSEMBLES.values() for build in Build}
    rows |= {f"{name}, three peers, {build}" for name in occasional.NAMES for build in Build}
    assert baseline.read(baseline.FILE).counts.keys() == rows


def test_ratios_are_relative_to_the_other_version() -> None:
    cells = summary({"a": 3000}, {"a": 4000}).splitlines()[2].split("|")[1:-1]
    assert [cell.strip() for cell in cells] == ["a", "3,000", "4,000", "0.750"]


def test_commit_is_exported_and_checkout_is_used_in_place(tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    source = repository / "trioquorum" / "__init__.py"
    source.parent.mkdir(parents=True)
    git = ["git", "-C", str(repository), "-c", "user.name=n", "-c", "user.email=e"]
    subprocess.run([*git, "init", "--quiet"], check=True)
    for text in ("first", "second"):
        source.write_text(text)
        subprocess.run([*git, "add", "."], check=True)
        subprocess.run([*git, "commit", "--quiet", "-m", text], check=True)
    exported = counting.check_out("HEAD~1", tmp_path / "exported", repository)
    assert (exported / "trioquorum" / "__init__.py").read_text() == "first"
    assert counting.check_out(str(repository), tmp_path / "unused") == repository.resolve()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["nothing"], "unknown workload"),
        (["--peers", "2"], "1 or 3"),
        (["set-1", "--record"], "replaces all rows"),
        (["set-occasional", "--check"], "varies too much"),
        (["get-occasional", "--peers", "1"], "only with 3 peers"),
    ],
)
def test_invalid_arguments_are_reported(arguments: list[str], message: str) -> None:
    ran = CliRunner().invoke(app, ["instructions", *arguments])
    assert ran.exit_code == 2
    assert message in ran.output
