"""The cost of three idle peers, the time of their cold start, and the CPU time of one command.

All systems idle side by side with default settings. The kernel's counters measure them alike, over all threads.
Flushes are counted with strace in a separate interval, because tracing adds wake-ups and CPU time.
"""

import re
import resource
import shutil
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

from bench.harness import machine
from bench.harness.loads import Figures
from bench.harness.race import RETRY_S, Runner, first_write
from bench.harness.report import number, spread, table
from bench.harness.warm_up import JitMeter, WarmUp
from bench.servers import etcd, java, syncobj
from bench.servers.base import HOST, SERVING_TIMEOUT_S, Servers, Trioquorum, ZooKeepers, mode
from tests.kit.launcher import checkout_variables

PEERS: Final = 3
COMMAND_RUNS: Final = 3
"""Runs of each Python command per round."""

START: Final = "start of all → first write, s"
FLUSHES: Final = "flushes/s"
COMMAND: Final = "CPU s of `ls /` on the command line"
COMMAND_RATIO: Final = "CPU of `ls /` ÷ that of `import trio`"
_FLUSH: Final = re.compile(r"\b(?:fsync|fdatasync|msync)\(|RWF_D?SYNC")

Samples = dict[str, dict[str, list[float]]]
"""The values of each round, by figure and then by system."""


class EmbeddedCluster(Servers):
    """Instances of a service that elects a leader through ``trioquorum.cluster``."""

    name = "cluster()"
    library = "trioquorum"

    def environment(self) -> dict[str, str]:
        return super().environment() | checkout_variables()

    def command(self, i: int) -> list[str]:
        members = {j: f"{HOST}:{ports.quorum}" for j, ports in self.peers.items()}
        arguments = [self.library, str(self.peers[i].client), members[i], *members.values()]
        return [sys.executable, "-m", "bench.scenarios.idle_instance", *arguments]

    def mode(self, i: int) -> str | None:
        return mode(self.peers[i].client)

    def fsyncs(self, i: int) -> int:
        """Return 0, because an instance reports no flush count."""
        return 0


class EmbeddedPySyncObj(EmbeddedCluster):
    """Instances of a service that embeds PySyncObj."""

    name = library = "pysyncobj"


def installed() -> list[type[Servers]]:
    """Return the systems that can be measured, and report the others on standard error."""
    missing: dict[type[Servers], str | None] = {
        Trioquorum: None,
        java.JavaZooKeeper: java.why_missing(),
        etcd.Etcd: etcd.why_missing(),
        EmbeddedCluster: None,
        EmbeddedPySyncObj: syncobj.why_missing(),
    }
    for reason in filter(None, missing.values()):
        print(reason, file=sys.stderr)
    return [kind for kind, reason in missing.items() if reason is None]


def run(kinds: Sequence[type[Servers]], rounds: int, seconds: float, warm_up_s: float, folder: Path) -> Samples:
    """Measure the idle systems, then commands, then cold starts. The first start warms the caches for the others.

    The warm-up is idle time too, because idling is the workload. Commands and cold starts are start-up figures.

    Raises:
        AssertionError: a system exited.
        RuntimeError: a system did not keep its leader while it was idle.
    """
    samples: Samples = defaultdict(lambda: defaultdict(list))
    with ExitStack() as stack:
        systems = [stack.enter_context(kind(folder / f"idle-{n}", PEERS)) for n, kind in enumerate(kinds)]
        for system in systems:
            system.start()
            system.wait_serving()
        modes = [_wait_for_leader(system) for system in systems]
        round_ = WarmUp("idle", warm_up_s).prepare(partial(_measure_idle, systems, seconds))
        for _ in range(rounds):
            for name, figures in round_()[1].items():
                for figure, value in figures.items():
                    samples[figure][name].append(value)
        if (later := [system.modes() for system in systems]) != modes:
            raise RuntimeError(f"the roles changed while the peers were idle: from {modes} to {later}")
        flushes = count_flushes([pid for system in systems for pid in system.pids().values()], seconds, folder)
        for system in systems:
            if all(pid in flushes for pid in system.pids().values()):
                samples[FLUSHES][system.name].append(statistics.mean(flushes[pid] for pid in system.pids().values()))
            else:
                print(f"{system.name}: flushes are not counted, as strace is missing or cannot attach", file=sys.stderr)
        for system in systems * rounds:
            _measure_command(system, samples)
    for round_ in range(rounds):
        for n, kind in enumerate(kinds[:: -1 if round_ % 2 else 1]):
            with kind(folder / f"start-{round_}-{n}", PEERS) as system:
                samples[START][kind.name].append(_cold_start_s(system))
    return samples


def _wait_for_leader(system: Servers) -> dict[int, str]:
    deadline = time.monotonic() + SERVING_TIMEOUT_S
    while list((modes := system.wait_serving()).values()).count("leader") != 1:
        if time.monotonic() > deadline:
            raise RuntimeError(f"{system.name} has no single leader: {modes}")
        time.sleep(0.1)
    return modes


class Usage:
    """The kernel's counters for one process at one moment."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._at = time.monotonic()
        self._cpu_s = machine.cpu_s(pid)
        self._written = machine.read_counter(Path(f"/proc/{pid}/io"), "write_bytes:")
        self._wake_ups: dict[Path, int] = {}
        for file in Path(f"/proc/{pid}/task").glob("*/status"):
            with suppress(FileNotFoundError, ProcessLookupError):  # The thread has ended.
                self._wake_ups[file] = machine.read_counter(file, "voluntary_ctxt_switches:")

    def measure(self) -> dict[str, float]:
        """Return the rates since this moment, and the current memory. Wake-ups of threads that ended are missed."""
        now = Usage(self._pid)
        seconds = now._at - self._at
        return {
            "RSS, MiB": machine.rss_kib(self._pid) / 1024,
            "CPU, % of a core": 100 * (now._cpu_s - self._cpu_s) / seconds,
            "wake-ups/s": sum(count - self._wake_ups.get(it, 0) for it, count in now._wake_ups.items()) / seconds,
            "bytes written/s": (now._written - self._written) / seconds,
        }


def _measure_idle(systems: Sequence[Servers], seconds: float) -> tuple[Figures, dict[str, Figures]]:
    """Return the ``jit_share`` of the JVMs, and each system's figures as the mean of its peers."""
    meter = JitMeter(pid for system in systems for pid in system.jvm_pids())
    before = {system.name: [Usage(pid) for pid in system.pids().values()] for system in systems}
    time.sleep(seconds)
    jit_share = meter.read()
    found = {}
    for system in systems:
        system.check_alive()
        peers = [usage.measure() for usage in before[system.name]]
        found[system.name] = {figure: statistics.mean(peer[figure] for peer in peers) for figure in peers[0]}
        found[system.name] |= jit_share if system.is_jvm else {}
    return jit_share, found


def count_flushes(pids: Sequence[int], seconds: float, folder: Path) -> dict[int, float]:
    """Return the flushes per second of each process that strace can attach to."""
    if shutil.which("strace") is None:
        return {}
    attached: dict[int, float] = {}
    with ExitStack() as stack:
        for pid in pids:
            command = ["strace", "-f", "-e", "trace=fsync,fdatasync,msync,pwritev2", f"-p{pid}", f"-o{folder}/{pid}"]
            tracer = stack.enter_context(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
            stack.callback(tracer.wait)
            stack.callback(tracer.terminate)
            if tracer.stderr is not None and f"{pid} attached" in tracer.stderr.readline():
                attached[pid] = time.monotonic()
        time.sleep(seconds)
        return {
            pid: len(_FLUSH.findall((folder / str(pid)).read_text())) / (time.monotonic() - since)
            for pid, since in attached.items()
        }


def _measure_command(system: Servers, samples: Samples) -> None:
    def cpu_s(*command: str) -> float:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        environment = system.environment()
        subprocess.run(command, check=True, capture_output=True, env=environment, cwd=system.folder, timeout=120)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

    if isinstance(system, java.JavaZooKeeper):
        samples[COMMAND][system.name].append(cpu_s(*system.client_command(), "ls", "/"))
    elif isinstance(system, Trioquorum):
        command = (sys.executable, *system.module, "ls", "/", "--hosts", f"{HOST}:{system.peers[1].client}")
        cpu_s(*command)  # fills the bytecode cache
        for _ in range(COMMAND_RUNS):
            samples[COMMAND][system.name].append(ours := cpu_s(*command))
            samples[COMMAND_RATIO][system.name].append(ours / cpu_s(sys.executable, "-c", "import trio"))


def _cold_start_s(system: Servers) -> float:
    began = system.start()
    if isinstance(system, ZooKeepers):
        return first_write([Runner(it.client, "first") for it in system.peers.values()], system.check_alive) - began
    has_written = system.try_write if isinstance(system, etcd.Etcd) else system.mode
    while not any(has_written(i) for i in system.peers):
        system.check_alive()
        if time.perf_counter() > began + SERVING_TIMEOUT_S:
            raise RuntimeError(f"{system.name}: no write was acknowledged within {SERVING_TIMEOUT_S:.0f} s")
        time.sleep(RETRY_S)
    return time.perf_counter() - began


def summary(samples: Samples) -> str:
    """Return a table of medians and ranges, with trioquorum's ratio to ZooKeeper."""
    names = list(dict.fromkeys(name for by_system in samples.values() for name in by_system))
    rows = []
    for figure, by_system in samples.items():
        medians = {name: statistics.median(values) for name, values in by_system.items()}
        ranges = {name: f" ({spread(values)})" for name, values in by_system.items() if len(set(values)) > 1}
        cells = [number(medians[name]) + ranges.get(name, "") if name in medians else "–" for name in names]
        ours, theirs = medians.get(Trioquorum.name), medians.get(java.JavaZooKeeper.name)
        rows.append([figure, *cells, f"{ours / theirs:.2f}" if ours is not None and theirs else "–"])
    return table(["figure", *names, "trioquorum ÷ java"], rows)
