"""The benchmark of schedules produces each of its figures."""

import pytest

from bench.scenarios import schedules


@pytest.mark.nightly
@pytest.mark.realtime
def test_every_figure_is_measured(capsys):
    schedules.main(["--running", "1", "--listed", "3", "--rounds", "1", "--seconds", "0.2"])
    values = [float(line.split("|")[2].replace(",", "")) for line in capsys.readouterr().out.splitlines()[2:]]
    assert (values[:2], len(values)) == ([4, 1], 8)
    assert min(values) >= 0
