"""``ops/nightly`` covers everything over its rotation, retries nothing, and resumes where it stopped."""

import re
import subprocess
import sys
from collections import Counter
from datetime import date, timedelta

import pytest
import trio

from ops.ci.campaigns import CAMPAIGNS, DAYS, ROOT, Night, Step
from ops.ci.nightly import Runner
from ops.ci.shares import describe_growth, read_seconds, to_shares
from tests.compatibility.interop.containers.__main__ import STAGES
from tests.compatibility.interop.upstream_suite.__main__ import select_slice
from tests.compatibility.interop.upstream_suite.results import CLASSES

FIRST = date(2027, 12, 25)
"""The rotation that begins here crosses the end of a month and of a year."""

ROTATION = [Night(FIRST + timedelta(days)) for days in range(DAYS)]


def commands(campaign, *nights):
    return [step.command for night in nights for step in CAMPAIGNS[campaign](night)]


@pytest.mark.parametrize("campaign", CAMPAIGNS)
def test_every_night_runs_every_campaign_without_retries(campaign):
    for night in (*ROTATION, Night(FIRST, full=True)):
        steps = list(CAMPAIGNS[campaign](night))
        assert len({step.name for step in steps}) == len(steps) > 0
        assert [step for step in steps if re.search("--again|--retries", step.command)] == []


@pytest.mark.parametrize("nights", [ROTATION, [Night(FIRST, full=True)]], ids=["rotation", "all"])
def test_every_slice_file_and_stage_is_covered(nights):
    for campaign in ("tests", "mutation", "upstream", "zookeeper-3.10"):
        slices = {re.search(r"--slice.(\d+)/(\d+)", command).groups() for command in commands(campaign, *nights)}
        (count,) = {count for _, count in slices}
        assert sorted(int(number) for number, _ in slices) == list(range(1, int(count) + 1))
    assert set(" ".join(commands("containers", *nights)).split()) >= set(STAGES)
    linted = [word for command in commands("lint", *nights) for word in command.split() if word.endswith(".py")]
    assert len(linted) == len(set(linted)) > 0
    generators = [file for file in ROOT.glob("trioquorum/server/peer/**/*.py") if "yield" in file.read_text("utf-8")]
    assert {str(file.relative_to(ROOT)) for file in generators} <= set(linted)


def test_benchmark_tools_are_tested_in_full_every_night():
    for night in ROTATION:
        (command,) = commands("bench", night)
        assert command.endswith(" tests/project/bench")
        assert not re.search("--slice| -m | -k ", command)


def test_test_tools_that_ci_omits_are_tested_in_full_every_night():
    omitted = re.search(r'(?m)^test_tools="(.*)"$', (ROOT / ".ci/run").read_text())[1]
    assert [path for path in omitted.split() if not (ROOT / path).exists()] == []
    for night in ROTATION:
        (command,) = commands("tools", night)
        assert command.endswith(f" {omitted}")
        assert not re.search("--slice| -m | -k ", command)


def test_cases_that_ci_leaves_out_of_its_samples_run_every_night():
    for night in ROTATION:
        selections = re.findall(r"-m '(daily .*)'", "\n".join(commands("daily", night)))
        assert selections == ["daily and realtime", "daily and not realtime"]
        assert not any("--slice" in command for command in commands("daily", night))


def test_growth_of_ci_is_reported_in_shares_whatever_the_machines_speed(tmp_path):
    (tmp_path / "quick.seconds").write_text("30\n")
    (tmp_path / "quick.durations").write_text("40.0\ta.py::test[x::y]\n20.0\tb.py::test\n")
    (tmp_path / "slow.durations").write_text("20.0\ta.py::test_slow\n20.0\tnew.py::test\n")
    seconds = read_seconds(tmp_path)
    assert seconds == {"steps": {"quick": 30}, "test files": {"a.py": 60, "b.py": 20, "new.py": 20}}
    grown = describe_growth(seconds["test files"], to_shares(Counter({"a.py": 5, "b.py": 5})))
    assert grown == ["  +19.9 to 20.0 %    20 s  new.py", "  +10.0 to 60.0 %    60 s  a.py"]
    assert describe_growth(seconds["steps"], to_shares(Counter(quick=3))) == []


def test_upstream_slices_partition_the_classes():
    slices = [select_slice(f"{number}/{DAYS}") for number in range(1, DAYS + 1)]
    assert sorted(name for each in slices for name in each) == sorted(CLASSES)


def test_no_simulator_seed_runs_twice():
    def seeds(*nights):
        ranges = (re.search(r"--seed (\d+) --seeds (\d+)", each).groups() for each in commands("seeds", *nights))
        return [int(first) + offset for first, count in ranges for offset in range(int(count))]

    assert len(set(seeds(*ROTATION))) == len(seeds(*ROTATION))
    assert len(set(seeds(Night(FIRST, full=True)))) == 3000


def test_full_run_can_be_resumed_on_another_date():
    for steps in CAMPAIGNS.values():
        today, tomorrow = ([step.name for step in steps(Night(night.date, full=True))] for night in ROTATION[:2])
        assert today == tomorrow


@pytest.mark.slow
@pytest.mark.realtime
def test_same_date_gives_the_same_commands():
    def listed(day):
        return subprocess.check_output([sys.executable, "-m", "ops.ci.nightly", "--list", f"--date={day}"], cwd=ROOT)

    assert listed("2027-03-01") == listed("2027-03-01") != listed("2027-03-02")


@pytest.mark.realtime
async def test_second_run_repeats_only_the_interrupted_step(tmp_path, capsys):
    ran, resumed = tmp_path / "ran", tmp_path / "resumed"

    def step(name, script):
        return Step(name, f"sh -c 'echo {name} >>{ran}; {script}'", realtime=True)

    def table():
        return re.findall(r"^(\w+) +(\w+) +\d+ s$", capsys.readouterr().out, re.MULTILINE)

    campaigns = {
        "good": [step("one", "true")],
        "bad": [step("two", "false")],
        "long": [step("three", f"test -e {resumed} || exec sleep 600")],
    }
    runner = Runner(tmp_path / "results", campaigns)
    ran.touch()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(runner.run)
        while "three" not in ran.read_text():  # noqa: ASYNC110  # Only the file shows that the step has started.
            await trio.sleep(0.05)
        nursery.cancel_scope.cancel()
    assert not runner.report()
    assert table() == [("good", "passed"), ("bad", "failed"), ("long", "unfinished")]

    resumed.touch()
    runner = Runner(tmp_path / "results", campaigns)
    await runner.run()
    assert ran.read_text().split() == ["one", "two", "three", "three"]
    assert not runner.report()
    assert table() == [("good", "passed"), ("bad", "failed"), ("long", "passed")]
    assert Runner(tmp_path / "results", {"good": campaigns["good"]}).report()


@pytest.mark.realtime
async def test_real_time_steps_never_overlap(tmp_path):
    steps = [
        Step(str(n), f"sh -c 'mkdir {tmp_path}/busy && sleep 0.1 && rmdir {tmp_path}/busy'", True) for n in range(3)
    ]
    runner = Runner(tmp_path / "results", {"servers": steps, "seeds": [Step("one", "true")]})
    await runner.run()
    assert runner.report()
