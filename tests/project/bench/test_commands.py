"""Every benchmark is a subcommand of ``python -m bench``, and the commands of earlier versions are aliases."""

import runpy
import sys
from typing import get_args

import pytest

from bench.__main__ import list_workloads
from bench.harness.workload import Measure, Workload

ALIASES = {
    "bench.publish": ("publish", "three-servers"),
    "bench.production": ("production", "--znodes"),
    "bench.clients": ("clients", "--tasks"),
    "bench.cluster": ("cluster", "--seconds"),
    "bench.cores": ("cores", "--seconds"),
    "bench.fresh_servers": ("fresh-servers", "--many"),
}


@pytest.mark.parametrize("module", ALIASES)
def test_alias_passes_its_arguments_to_the_subcommand(module, monkeypatch, capsys):
    command, own_word = ALIASES[module]
    monkeypatch.setattr(sys, "argv", [module, "--help"])
    with pytest.raises(SystemExit) as exited:
        runpy.run_module(module, run_name="__main__")
    output = capsys.readouterr().out
    assert exited.value.code == 0
    assert f"python -m bench {command}" in output
    assert own_word in output


def test_list_describes_each_workload(capsys):
    list_workloads()
    assert "throughput and latency of 80% get and 20% set; 16 clients, 64 in flight on each" in capsys.readouterr().out
    assert len({Workload(measure=measure).describe() for measure in get_args(Measure)}) == len(get_args(Measure))
