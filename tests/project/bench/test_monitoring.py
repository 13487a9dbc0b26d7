"""The benchmark of the page, ``top`` and the audit log measures each of them at two depths."""

import pytest

from bench.scenarios import monitoring


@pytest.mark.long
@pytest.mark.realtime
def test_every_variant_runs(capsys, monkeypatch):
    monkeypatch.setattr(monitoring.top, "WINDOW_S", 0.05)
    monitoring.main(["--rounds", "1", "--seconds", "0.05"])
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in capsys.readouterr().out.splitlines()[2:]]
    variants = ("audit log", "open page", "plain", "top")
    assert [row[:2] for row in rows] == [[variant, str(depth)] for variant in variants for depth in monitoring.DEPTHS]
