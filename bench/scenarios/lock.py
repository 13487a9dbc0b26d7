"""``trioquorum lock`` next to ``etcdctl lock``: the time of a handover, and the cost of an idle holder.

Each runs on three servers of its own with default settings. A handover lasts from the moment at which the holder's
command is told to exit until the waiter's command prints its first line. The idle figures are those of the holder's own
processes, without its command.
"""

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.harness.report import number, spread, table
from bench.harness.results import Lines
from bench.scenarios.idle import PEERS, Samples, Usage
from bench.servers import etcd
from bench.servers.base import HOST, Servers, Trioquorum
from tests.kit.launcher import MODULE, WITHIN_S
from tests.kit.lock_workers import find_watchdog

HANDOVER: Final = "handover, ms"
WAKE_UPS: Final = "wake-ups/s of the busiest process"
SUMMED: Final = ("RSS, MiB", "CPU, % of a core")

HANDOVERS: Final = 3
"""The handovers of one round, of which the median is reported."""
QUEUE_S: Final = 2.0
"""The time for a wrapper to start and join the queue."""


class Contender:
    """A wrapper whose command prints a line, and then runs until ``finish``."""

    def __init__(self, servers: Servers, fifo: Path, stack: ExitStack) -> None:
        os.mkfifo(fifo)
        self._fifo = stack.enter_context(fifo.open("r+b", buffering=0))
        hosts = ",".join(f"{HOST}:{ports.client}" for ports in servers.peers.values())
        if isinstance(servers, etcd.Etcd):
            wrapper = ["etcdctl", f"--endpoints={hosts}", "lock", "/bench"]
        else:
            wrapper = [sys.executable, *MODULE, "lock", "/bench", "-E", hosts]
        command = [*wrapper, "--", "sh", "-c", 'echo; read line <"$0"', str(fifo)]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, env=servers.environment())
        stack.callback(self._close)

    def wait_started(self) -> None:
        if self.process.stdout is None or not self.process.stdout.readline():
            raise RuntimeError(f"the wrapper exited with {self.process.wait()} and did not run its command")

    def finish(self) -> None:
        self._fifo.write(b"\n")

    def _close(self) -> None:
        self.finish()
        try:
            self.process.communicate(timeout=WITHIN_S)
        finally:
            self.process.kill()


def measure_round(servers: Servers, idle_s: float) -> dict[str, float]:
    """Pass the lock on several times, and then measure its last holder."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        holder, handovers_ms = Contender(servers, Path(folder, "first"), stack), []
        holder.wait_started()
        for index in range(HANDOVERS):
            waiter = Contender(servers, Path(folder, str(index)), stack)
            time.sleep(QUEUE_S)
            began = time.perf_counter()
            holder.finish()
            waiter.wait_started()
            handovers_ms.append(1000 * (time.perf_counter() - began))
            holder = waiter
        before = [Usage(pid) for pid in (holder.process.pid, find_watchdog(holder.process.pid)) if pid is not None]
        time.sleep(idle_s)
        usage = [each.measure() for each in before]
    return {
        HANDOVER: statistics.median(handovers_ms),
        **{figure: sum(each[figure] for each in usage) for figure in SUMMED},
        WAKE_UPS: max(each["wake-ups/s"] for each in usage),
    }


def run(kinds: Sequence[type[Servers]], rounds: int, idle_s: float, folder: Path) -> Samples:
    """Measure the systems in turn. Only the servers of the measured system run."""
    samples: Samples = defaultdict(lambda: defaultdict(list))
    for round_ in range(rounds):
        for kind in kinds[:: -1 if round_ % 2 else 1]:
            with kind(folder / f"{kind.name}-{round_}", PEERS) as servers:
                servers.start()
                servers.wait_serving()
                for figure, value in measure_round(servers, idle_s).items():
                    samples[figure][kind.name].append(value)
    return samples


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench lock", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10.0, help="idle seconds per round")
    options = parser.parse_args(arguments)
    if shutil.which("etcd") is None or shutil.which("etcdctl") is None:
        sys.exit("the comparison needs etcd and etcdctl (Debian: apt-get install etcd-server etcd-client)")
    kinds = (Trioquorum, etcd.Etcd)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        samples = run(kinds, options.rounds, options.seconds, Path(folder))
    Lines(None).add_samples("lock", samples)
    rows = [
        [figure, *(f"{number(statistics.median(values))} ({spread(values)})" for values in by_system.values())]
        for figure, by_system in samples.items()
    ]
    print(table(["figure", *(kind.name for kind in kinds)], rows))
