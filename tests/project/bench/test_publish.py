"""A benchmark's output becomes a data file unless it is refused, and the tables are those of the data files."""

import json
import re
import shlex
import subprocess

import pytest
import typer

from bench.__main__ import app
from bench.harness import data_files, publish, tables
from bench.harness.data_files import COMPILED, JAVA, PURE, Series
from bench.harness.workload import chosen
from bench.scenarios import cores
from bench.servers import java

WARM = [0.01, 0.0, 0.049]


def cells(table):
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]]


def output(workload, server, **figures):
    """Return the JSON lines of a benchmark, from the values of each figure by round."""
    return "".join(
        json.dumps({"workload": workload, "server": server, "figures": {figure: value}}) + "\n"
        for figure, values in figures.items()
        for value in values
    )


@pytest.mark.parametrize("page", publish.PAGES, ids=lambda page: page.parent.name)
def test_published_tables_match_the_data_files(page):
    text = page.read_text()
    assert tables.fill(text, tables.generate(publish.RESULTS)) == text, "run python -m bench publish"


@pytest.mark.parametrize("run", publish.RUNS)
def test_published_run_is_complete_and_compares_with_the_pinned_release(run):
    setup, series = data_files.read(publish.RESULTS / f"{run}.jsonl")
    assert publish.find_refusals(run, series) == []
    assert setup["release"]
    pinned = re.search(r"<artifactId>zookeeper</artifactId>\s*<version>(.*?)<", java.POM.read_text())[1]
    assert setup.get("zookeeper") == (pinned if run in tables.RUNS_WITH_ZOOKEEPER else None)


@pytest.mark.parametrize("run", publish.RUNS)
def test_published_run_names_the_version_of_each_compared_server(run):
    setup, series = data_files.read(publish.RESULTS / f"{run}.jsonl")
    versioned = {"zookeeper", "etcd", "pysyncobj"}
    assert versioned & setup.keys() == versioned & {it.server.lower() for it in series}


def test_every_table_has_a_place():
    text = "".join(page.read_text() for page in publish.PAGES)
    assert [name for name in tables.generate(publish.RESULTS) if text.count(f"<!-- table: {name} -->") != 1] == []


@pytest.mark.parametrize("run", [run for run, command in publish.RUNS.items() if "compiled python" in command])
def test_command_of_a_run_is_valid_and_has_enough_rounds_of_its_published_workloads(run):
    command, *arguments = shlex.split(publish.RUNS[run].replace("CHECKOUT", "."))[4:]
    options = typer.main.get_command(app).commands[command].make_context(command, arguments).params
    assert options["rounds"] >= data_files.ROUNDS_MIN
    assert {workload for it, workload, _ in tables.PUBLISHED_ROWS if it == run} == set(options.get("names", [run]))
    if command == "compare":
        assert {workload.rounds for workload in chosen(options["names"]).values()} == {None}


@pytest.mark.realtime
def test_output_of_a_run_reaches_its_table_and_survives_a_failed_or_refused_run(tmp_path, monkeypatch):
    file = tmp_path / "output"
    ours = output("failover", "trioquorum", failover_s=[1, 2, 6]) + "| a summary |\n"
    monkeypatch.setattr(publish, "OUTPUTS", tmp_path)
    monkeypatch.setitem(publish.RUNS, "failover", f"cat {file}")
    file.write_text(ours + output("failover", "java", failover_s=[4, 4, 4], jit_share=WARM))
    publish.measure("failover", [], tmp_path)
    file.write_text(ours + output("failover", "java", failover_s=[9, 9, 9], jit_share=[0.5, 0, 0]))
    with pytest.raises(publish.RunRefused, match=r"50\.0%"):
        publish.measure("failover", [], tmp_path)
    file.unlink()
    with pytest.raises(subprocess.CalledProcessError):
        publish.measure("failover", [], tmp_path)
    assert cells(tables.generate(tmp_path)["failover"])[0][1:] == ["–", "2.00", "4.00", "0.500 (0.250–1.50)"]
    assert data_files.read(tmp_path / "failover.jsonl")[1][1].jit_share == WARM


@pytest.mark.parametrize(
    ("server", "figures", "reason"),
    [
        ("java", {"failover_s": [4, 4, 4], "jit_share": [0.01, 0.05, 0.01]}, "used 5.0%"),
        ("java", {"failover_s": [4, 4, 4], "jit_share": [0.01, 0.01]}, "unknown"),
        ("java", {"failover_s": [4, 4, 4]}, "unknown"),
        ("java", {"failover_s": [4, 4], "jit_share": [0.01, 0.01]}, "3 rounds are required"),
        ("trioquorum", {"failover_s": [4, 4]}, "3 rounds are required"),
        ("trioquorum", {"failover_s": [4, None, 4, 4]}, "not measured"),
        ("trioquorum", {"start_s": [4, 4, 4]}, "not measured"),
    ],
)
def test_refused_series_is_a_dash_if_it_is_stored(server, figures, reason, tmp_path):
    series = data_files.parse(output("failover", server, **figures), COMPILED)
    [refusal] = publish.find_refusals("failover", series)
    assert reason in refusal
    data_files.write(tmp_path / "failover.jsonl", {}, series)
    assert set(cells(tables.generate(tmp_path)["failover"])[0][1:]) == {"–"}


def test_only_start_up_figures_are_exempt_from_the_warm_up():
    figures = dict.fromkeys(("restart_s", "replay_s", "snapshot_s", "ping_max_ms"), (1, 1, 1))
    series = data_files.parse(output("data", "java", **figures, jit_share=[0.5] * 3), COMPILED)
    assert [it.figure for it in series if it.why_refused()] == ["snapshot_s", "ping_max_ms"]
    assert [it.figure for it in series if it.start_up and not it.jit_share] == ["restart_s", "replay_s"]


@pytest.mark.parametrize(("measured_ms", "refused"), [(0.05, True), (0.45, False), (0.55, False), (0.8, True)])
def test_measured_round_trip_must_be_that_of_the_workload(measured_ms, refused):
    series = Series("set-1x1-network", "round_trip_ms", COMPILED, [measured_ms] * 3)
    assert (series.why_refused() is not None) == refused


def test_ratio_of_each_build_has_its_range_by_round():
    row = ("run", "workload", "figure")
    figures = {row: {COMPILED: [1, 2, 6], PURE: [8, 8, 4], JAVA: [4, 4, 4]}}
    table = tables.medians(figures, tables.Table("", {"label": row}, [COMPILED, PURE], better=1))
    assert cells(table) == [["label", "2.00", "8.00", "0.500 (0.250–1.50)", "2.00 (1.00–2.00)"]]


def test_ratio_is_shown_only_where_its_range_includes_one():
    close, clear = ("run", "workload", "close"), ("run", "workload", "clear")
    figures = {close: {COMPILED: [3, 4, 5], PURE: [1] * 3, JAVA: [4] * 3}, clear: {COMPILED: [8] * 3, JAVA: [4] * 3}}
    table = tables.medians(figures, tables.Table("", {"a": close, "b": clear}, [COMPILED, PURE], better=1))
    assert cells(table) == [["a", "4.00", "1.00", "1.00 (0.750–1.25)"], ["b", "8.00", "–", ""]]


def test_occasional_requests_show_their_ratios_even_for_a_clear_result(tmp_path):
    text = output("set-occasional", "trioquorum", p50_ms=[1, 2, 3]) + output("set-occasional", "floor", p50_ms=[1] * 3)
    text += output("set-occasional", "plain build", p50_ms=[8] * 3)
    text += output("set-occasional", "java", p50_ms=[4] * 3, jit_share=WARM)
    data_files.write(tmp_path / "occasional.jsonl", {}, data_files.parse(text, COMPILED))
    medians, ratios = ["2.00", "8.00", "4.00", "–", "1.00"], ["0.500 (0.250–0.750)", "2.00 (2.00–2.00)"]
    assert cells(tables.generate(tmp_path)["occasional"])[0][1:] == medians + ratios


def test_table_of_io_workers_compares_the_main_process_with_and_without_one(tmp_path):
    load = next(iter(cores.LOADS))
    figures = {
        cores.name_figure(load, cores.Alone.name, cores.MAIN_US): [8, 8, 8],
        cores.name_figure(load, cores.WithWorker.name, cores.MAIN_US): [2, 4, 6],
        cores.name_figure(load, cores.WithWorker.name, cores.EXTRA_US): [7, 7, 7],
        cores.name_figure(load, cores.Observed.name, cores.MAIN_US): [5, 5, 5],
    }
    data_files.write(tmp_path / "cores.jsonl", {}, data_files.parse(output("cores", "trioquorum", **figures), COMPILED))
    measured, *missing = cells(tables.generate(tmp_path)["cores"])
    assert measured == [f"compiled: {load}", "8.00", "4.00", "0.500 (0.250–0.750)", "7.00", "5.00"]
    assert {cell for row in missing for cell in row[1:]} == {"–"}


@pytest.mark.parametrize(
    ("figure", "value", "shown"),
    [
        ("stop_disconnects", 4.0, "4"),
        ("stop_disconnected_percent", 33.3333, "only its own clients"),
        ("stop_disconnected_percent", 41.6667, "41.7 %"),
        ("stop_disconnected_percent", 100.0, "all"),
    ],
)
def test_disconnects_are_whole_numbers_and_say_who_is_affected(figure, value, shown):
    row = ("failover-clients", "failover-clients", figure)
    assert cells(tables.medians({row: {PURE: [value] * 3}}, tables.Table("", {"": row}, [PURE]))) == [["", shown]]


WRITER = ("writer", "set-1x1", tables.RATE)
EIGHT_WRITERS = ("throughput", "set-8x1", tables.RATE)
MULTI_CPU = ("one-server", "multi-20", tables.CPU)


@pytest.mark.parametrize(
    ("ratios", "added"),
    [
        pytest.param({}, [], id="no figures"),
        pytest.param({WRITER: (2, 2), MULTI_CPU: (0.5, 0.5)}, [], id="all won"),
        pytest.param({WRITER: (2, 2), EIGHT_WRITERS: (0.8, 0.1), MULTI_CPU: (2, 2)}, [MULTI_CPU], id="worst loss"),
        pytest.param({WRITER: (2, 2), MULTI_CPU: (0.5, 1.5)}, [MULTI_CPU], id="only pure Python loses"),
        pytest.param({WRITER: (2, 0.9), MULTI_CPU: (0.5, 1.5)}, [], id="a loss of pure Python is already shown"),
        pytest.param({WRITER: (0.9, 0.7), EIGHT_WRITERS: (1.2, 1), MULTI_CPU: (0.5, 1)}, [MULTI_CPU], id="best win"),
        pytest.param({WRITER: (0.9, 0.7), MULTI_CPU: (1.1, 2)}, [], id="all lost"),
    ],
)
def test_readme_shows_a_won_and_a_lost_row(ratios, added):
    figures = {row: {COMPILED: [compiled], PURE: [pure], JAVA: [1]} for row, (compiled, pure) in ratios.items()}
    assert list(tables.headline_rows(figures).values()) == [*tables.HEADLINE.values(), *added]


def test_unknown_run_is_named_with_the_known_ones():
    with pytest.raises(SystemExit, match=r"There is no run 'nope'\. The runs are: .*failover"):
        publish.main(["nope"])


def test_runs_of_different_releases_are_named():
    setups = {"idle": {"release": "a", "cores": 2}, "memory": {"release": "b", "cores": 2}}
    expected = [["trioquorum", "a (runs: idle)"], ["trioquorum", "b (runs: memory)"], ["cores", "2"]]
    assert cells(tables.setup_table(setups)) == expected


@pytest.mark.realtime
def test_commit_made_during_a_run_is_not_recorded(tmp_path, monkeypatch):
    commit = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", "commit", "-qam", "change"]
    (tmp_path / "trioquorum").write_text("old")
    for command in (["git", "init", "-q"], ["git", "add", "."], commit):
        subprocess.run(command, cwd=tmp_path, check=True)
    measured = subprocess.check_output(["git", "log", "--format=%h"], cwd=tmp_path, text=True).strip()
    (tmp_path / "output").write_text(output("failover", "trioquorum", failover_s=[1, 2, 6]))
    monkeypatch.setattr(publish.machine, "REPOSITORY", tmp_path)
    monkeypatch.setattr(publish, "OUTPUTS", tmp_path)
    monkeypatch.setitem(publish.RUNS, "failover", f"sh -c 'echo new >trioquorum && {shlex.join(commit)} && cat output'")
    publish.measure("failover", [], tmp_path)
    assert data_files.read(tmp_path / "failover.jsonl")[0]["commit"] == measured
