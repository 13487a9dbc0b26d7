"""Cuts the power under servers and commands on one file system. Exits with 1 if a guarantee is violated."""

import argparse
import contextlib
import json
import os
import signal
import sys
import tempfile
from pathlib import Path
from time import monotonic as now

from tests.compatibility.interop.power_loss.disks import FILE_SYSTEMS, Disks
from tests.compatibility.interop.power_loss.scenarios import SCENARIOS, control
from tests.compatibility.interop.power_loss.trial import Trial


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("fs", choices=FILE_SYSTEMS)
    parser.add_argument("--scenario", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--phase", default="", help="cut only in the phases or commands that match this pattern")
    parser.add_argument("--cuts", type=int, default=12, help="the number of cuts per scenario")
    parser.add_argument("--seconds", type=float, default=30, help="the time after which a scenario stops cutting")
    parser.add_argument("--modes", default="none,all,some,sectors", help="the unflushed blocks that survive a cut")
    parser.add_argument("--write-ms", type=float, default=0.5, help="mean latency of a write; 0 keeps writes in order")
    parser.add_argument("--keep", type=Path, help="an existing directory for the files and logs of each fault")
    parser.add_argument("--program", type=os.path.abspath, default=Path(sys.executable).with_name("trioquorum"))
    options = parser.parse_args()
    options.program = Path(options.program)
    return options


def main():
    options, faults = parse_options(), 0
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    with tempfile.TemporaryDirectory(prefix="power-") as top, contextlib.closing(Disks(Path(top))) as disks:
        for name, scenario in [("control", control), *((name, SCENARIOS[name]) for name in options.scenario)]:
            trial = Trial(options, disks, options.fs, name, now() + options.seconds)
            try:
                with trial.judging("before any cut"):
                    scenario(trial)
            finally:
                trial.servers.kill()
            counts = f"{trial.cuts.total()} cuts, {len(trial.distinct)} writes, {len(trial.failures)} faults"
            print(f"{name} on {options.fs}: {counts}", json.dumps([trial.cuts, +trial.seen]), flush=True)
            faults += len(trial.failures)
    return int(faults > 0)


if __name__ == "__main__":
    sys.exit(main())
