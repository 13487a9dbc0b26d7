"""The benchmark of the recipes counts the requests of both libraries."""

import pytest

from bench.scenarios import recipes


@pytest.mark.long
@pytest.mark.realtime
def test_every_scenario_runs(capsys, monkeypatch):
    monkeypatch.setattr(recipes, "SCENARIOS", {name: (each[0], (1,)) for name, each in recipes.SCENARIOS.items()})
    recipes.main([])
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in capsys.readouterr().out.splitlines()[2:]]
    assert [row[0] for row in rows] == list(recipes.SCENARIOS)
    requests_min = {"queue-put": 1, "cache-children": 0}
    assert all(float(count) >= requests_min.get(row[0], 2) for row in rows for count in row[2:4])
