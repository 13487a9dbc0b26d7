"""A benchmark's output becomes a data file, and the published tables are those of the data files."""

import subprocess

import pytest

from bench.harness import publish


def cells(table):
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]]


@pytest.mark.parametrize("page", publish.PAGES, ids=lambda page: page.parent.name)
def test_published_tables_match_the_data_files(page):
    text = page.read_text()
    assert publish.fill(text, publish.tables(publish.RESULTS)) == text, "run python -m bench publish"


def test_every_table_has_a_place():
    text = "".join(page.read_text() for page in publish.PAGES)
    assert [name for name in publish.tables(publish.RESULTS) if text.count(f"<!-- table: {name} -->") != 1] == []


@pytest.mark.realtime
def test_output_of_a_run_reaches_its_table_and_survives_a_failed_run(tmp_path, monkeypatch):
    script = tmp_path / "benchmark.py"
    script.write_text(
        "from bench.harness.results import Lines\n"
        "rates = {'trioquorum': [1, 2, 6], 'java': [4, 4, 4], 'etcd': [float('nan')]}\n"
        "Lines(None).add_samples('set-1x1', {'rate_per_s': rates})\n"
        "print('| a summary |')\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(publish.machine.REPOSITORY))
    monkeypatch.setitem(publish.RUNS, "writer", f"python {script}")
    publish.measure("writer", [], tmp_path)
    script.write_text("raise SystemExit(1)")
    with pytest.raises(subprocess.CalledProcessError):
        publish.measure("writer", [], tmp_path)
    assert cells(publish.tables(tmp_path)["throughput"])[0][1:] == ["–", "2.00", "4.00", "–", "–"]


def test_ratio_has_its_range_by_round():
    row = ("run", "workload", "figure")
    figures = {row: {publish.COMPILED: [1, 2, 6], publish.JAVA: [4, 4, 4]}}
    table = publish.medians(figures, "", {"label": row}, [publish.COMPILED], ratio=True)
    assert cells(table) == [["label", "2.00", "0.500 (0.250–1.50)"]]


def test_runs_of_different_commits_are_named():
    setups = {"idle": {"commit": "a", "cores": 2}, "memory": {"commit": "b", "cores": 2}}
    expected = [["commit", "a (runs: idle)"], ["commit", "b (runs: memory)"], ["cores", "2"]]
    assert cells(publish.setup_table(setups)) == expected
