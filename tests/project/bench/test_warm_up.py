"""The warm-up rule: rounds are repeated until a JVM is warm, within a limit, and only warm ones are kept."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import typer

from bench.__main__ import app
from bench.harness.results import Lines
from bench.harness.warm_up import JIT_SHARE, JitMeter, WarmUp, is_warm
from bench.harness.workload import Workload
from bench.scenarios import memory
from bench.scenarios.contest import Contest
from bench.servers import java


class ScriptedRounds:
    """Rounds of one virtual second each, with the given shares. A round's detail is its number."""

    def __init__(self, shares, limit_s=100):
        self._shares = iter(shares)
        self.count = 0
        self.warm_up = WarmUp("java, set", limit_s, lambda: self.count)

    def __call__(self):
        self.count += 1
        share = next(self._shares)
        return {"rate": 1} if share is None else {"rate": 1, JIT_SHARE: share}, self.count


@pytest.mark.parametrize(
    ("shares", "limit_s", "kept"),
    [
        pytest.param([0] * 8, 100, [6, 7, 8], id="warm from the start"),
        pytest.param([0.6] * 10 + [0.01] * 8, 100, [16, 17, 18], id="cold at first"),
        pytest.param([0.6] * 5 + [0, 0, 0.6] + [0] * 8, 100, [14, 15, 16], id="a pause between two bursts"),
        pytest.param([0] * 6 + [0.05, 0.3, 0.049, 0], 100, [6, 9, 10], id="cold again"),
        pytest.param([0.6] * 13, 10, [11, 12, 13], id="never warm"),
        pytest.param([0] * 5 + [0.6] * 5, 7, [8, 9, 10], id="repetitions count towards the limit"),
        pytest.param([0.6] * 3, 0, [1, 2, 3], id="disabled"),
        pytest.param([None] * 4, 100, [2, 3, 4], id="no JVM"),
    ],
)
def test_kept_rounds(shares, limit_s, kept):
    rounds = ScriptedRounds(shares, limit_s)
    measure = rounds.warm_up.prepare(rounds)
    assert [measure()[1] for _ in kept] == kept


def test_progress_and_a_kept_cold_round_are_reported(capsys):
    rounds = ScriptedRounds([0.6] * 26, 25)
    assert rounds.warm_up.prepare(rounds)()[0][JIT_SHARE] == 0.6
    *progress, last = capsys.readouterr().err.splitlines()
    assert [line.partition(";")[0] for line in progress] == [
        f"java, set: warming up for {seconds} of at most 25 s" for seconds in (1, 11, 21)
    ]
    assert last.startswith("java, set: keeping a cold round (60.0%)")


def test_each_warm_up_after_a_restart_has_the_whole_limit():
    rounds = ScriptedRounds(([0.6] * 10 + [0.01] * 6) * 2, 20)
    assert [rounds.warm_up.warm_again(rounds) for _ in range(2)] == [{JIT_SHARE: 0.01}] * 2
    assert rounds.count == 32


@pytest.mark.realtime
@pytest.mark.parametrize("compiles", [False, True])
def test_meter_attributes_cpu_time_by_thread_name(compiles):
    def use_cpu():
        until = time.thread_time() + 0.05
        while time.thread_time() < until:
            pass

    with ThreadPoolExecutor(1) as compiler:
        compiler.submit(Path("/proc/thread-self/comm").write_text, "C2 CompilerThre").result()
        meter = JitMeter([os.getpid()])
        if compiles:
            compiler.submit(use_cpu).result()
        else:
            use_cpu()
        assert is_warm(meter.read()[JIT_SHARE]) != compiles


def test_share_without_compiler_threads_is_unknown_instead_of_zero():
    assert JitMeter([]).read() == {}
    with pytest.raises(RuntimeError, match="HotSpot compiler thread"):
        JitMeter([os.getppid()])


@pytest.mark.parametrize(
    ("command", "flag"),
    [("run", "--heat-up-s"), ("compare", "--heat-up-s"), ("production", "--warm-up-s"), ("idle", "--settle-s")],
)
def test_flags_of_the_fixed_warm_up_times_set_the_limit(command, flag):
    context = typer.main.get_command(app).commands[command].make_context(command, [flag, "7"])
    assert context.params["warm_up_s"] == 7


@pytest.mark.nightly
@pytest.mark.realtime
def test_new_zookeeper_is_cold_and_is_emptied_between_memory_rounds(tmp_path):
    contest = Contest({"java": java.JavaZooKeeper}, 1, 0.0, tmp_path, Lines(tmp_path / "lines"))
    [run] = contest.run({"it": Workload(peers=1, seconds=1.0)}).runs
    assert not is_warm(run.figures[JIT_SHARE])
    figures = memory.run(java.JavaZooKeeper, tmp_path / "memory", Lines(tmp_path / "lines"), 5, 200, rounds=2)
    assert figures["znode_bytes"] > len(memory.VALUE)
