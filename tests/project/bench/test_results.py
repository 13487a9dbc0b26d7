"""Benchmark results and the reports generated from them."""

from pathlib import Path

import msgspec
import pytest

from bench.harness import report
from bench.harness.results import Lines, Results, Run, percentile_ms, ratio_of_medians, ratios, read
from bench.harness.workload import Goal, Workload

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# Runs, their figures, and ratios between them.


def run(contestant: str, round_: int, workload: str = "w", **figures: float) -> Run:
    return Run(
        workload=workload, contestant=contestant, round=round_, load_average=1.0, setup=Workload(), figures=figures
    )


def test_results_file_round_trip(tmp_path: Path) -> None:
    file = tmp_path / "new" / "r.jsonl"
    lines = Lines(file)
    setup = Workload(mix={"get": 4, "set": 1}, goals={"rate_per_s": Goal(2, 3)})
    one = msgspec.structs.replace(run("a", 0, rate_per_s=5.0), setup=setup, latency_us=[(1.5, 3)])
    lines.add({"machine": {"cores": 2}})
    lines.add(one)
    lines.add({"part": "codec", "what": "another line"})
    assert read([file]) == Results([{"cores": 2}], [one])


def test_ratios_pair_runs_by_round() -> None:
    a = [run("a", n, rate_per_s=rate) for n, rate in ((0, 10.0), (1, 30.0), (2, 20.0))]
    b = [run("b", n, rate_per_s=rate) for n, rate in ((1, 10.0), (0, 10.0), (2, 5.0))]
    found = Results([], a + b)
    assert ratios(found, "w", "rate_per_s", "a", "b") == [1, 3, 4]
    assert ratio_of_medians(found, "w", "rate_per_s", "a", "b") == 2
    assert ratios(found, "w", "p99_ms", "a", "b") == []
    assert ratio_of_medians(found, "w", "p99_ms", "a", "b") is None


def test_ratios_do_not_mix_result_files(tmp_path: Path) -> None:
    """trioquorum is faster in the second file than in the first, and each other server appears in only one file."""
    files = [tmp_path / "1", tmp_path / "2"]
    for file, rate, other in zip(files, (10.0, 100.0), ("b", "c"), strict=True):
        lines = Lines(file)
        lines.add({"machine": {"cores": 2}})
        for round_ in range(2):
            lines.add(run("a", round_, rate_per_s=rate))
            lines.add(run(other, round_, rate_per_s=5.0))
    found = read(files)
    assert [it.session for it in found.of("w", "a")] == [0, 0, 1, 1]
    assert ratios(found, "w", "rate_per_s", "a", "b") == [2, 2]
    assert ratios(found, "w", "rate_per_s", "a", "c") == [20, 20]
    assert ratio_of_medians(found, "w", "rate_per_s", "a", "b") == 2
    assert ratio_of_medians(found, "w", "rate_per_s", "a", "c") == 20
    assert ratio_of_medians(found, "w", "rate_per_s", "b", "c") is None


def test_percentiles_are_weighted_by_count() -> None:
    histogram = [(1000.0, 98), (5000.0, 1), (9000.0, 1)]
    assert percentile_ms(histogram, 0.5) == 1.0
    assert percentile_ms(histogram, 0.99) == 5.0
    assert percentile_ms(histogram, 1.0) == 9.0
    assert percentile_ms([], 0.5) == 0.0


# ----------------------------------------------------------------------------------------------------------------------
# Reports, and comparisons with earlier results.

GOALS = {"rate_per_s": Goal(3, 5), "p99_ms": Goal(0.8, 0.4)}


def results(ours: dict[str, float], theirs: dict[str, float], setup: Workload, name: str = "it") -> list[Run]:
    return [
        Run(
            workload=name,
            contestant=contestant,
            round=round_,
            load_average=2.0,
            setup=setup,
            figures=figures,
            latency_us=[(100.0 * n, 1000 // n) for n in range(1, 50)],
        )
        for round_ in range(3)
        for contestant, figures in ((report.OURS, ours), (report.JAVA, theirs))
    ]


@pytest.mark.parametrize(
    ("rate", "p99", "verdicts"), [(2.0, 0.9, ["no", "no"]), (3.0, 0.8, ["yes", "yes"]), (6.0, 0.1, ["aim", "aim"])]
)
def test_goal_verdicts(rate: float, p99: float, verdicts: list[str]) -> None:
    runs = results({"rate_per_s": rate, "p99_ms": p99}, {"rate_per_s": 1, "p99_ms": 1}, Workload(goals=GOALS))
    table = report.goals(Results([], runs)).splitlines()
    assert [line.split("|")[-2].strip() for line in table[2:]] == verdicts


def test_floor_relative_and_absolute_goals() -> None:
    setup = Workload(floor_goals={"rate_per_s": Goal(0.33, 0.5)}, own_goals={"p99_ms": Goal(50, 20)})
    runs = results({"rate_per_s": 40.0, "p99_ms": 51.0}, {"rate_per_s": 100.0}, setup)
    for run in runs:
        run.contestant = {report.JAVA: report.FLOOR}.get(run.contestant, run.contestant)
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in report.goals(Results([], runs)).splitlines()]
    assert [(row[3], row[5], row[-1]) for row in rows[2:]] == [("floor", "0.40", "yes"), ("–", "–", "no")]


def test_rate_that_the_generator_may_have_limited_has_a_star() -> None:
    runs = results({"rate_per_s": 50_000, "generator_share": 0.95}, {"rate_per_s": 9_000}, Workload())
    text = report.overview(Results([], runs))
    assert "50,000*" in text
    assert "9,000*" not in text


def test_report_with_single_contestant() -> None:
    runs = [run for run in results({"rate_per_s": 5.0}, {}, Workload()) if run.contestant == report.OURS]
    found = Results([], runs)
    assert report.goals(found) == ""
    assert report.overview(found).count("\n") == 2


def test_report_has_ratio_per_comparator() -> None:
    rates = {report.OURS: 60.0, report.JAVA: 30.0, "etcd": 20.0}
    runs = [
        Run(
            workload="w",
            contestant=who,
            round=0,
            load_average=1,
            setup=Workload(),
            figures={"rate_per_s": rate},
        )
        for who, rate in rates.items()
    ]
    head, _, row = ([cell.strip() for cell in line.split("|")[1:-1]] for line in overview_lines(Results([], runs)))
    found = dict(zip(head, row, strict=False))
    assert found["trioquorum ÷ java"] == "2.00"
    assert found["trioquorum ÷ etcd"] == "3.00"


def overview_lines(results: Results) -> list[str]:
    return report.overview(results).splitlines()
