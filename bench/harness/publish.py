"""Measure the published figures, and write their tables into the results page and the README.

    python -m bench publish all                # every run, in order
    python -m bench publish RUN [OPTION...]    # one run; the options are passed to its benchmark
    python -m bench publish                    # no measurement: only the tables

A run replaces ``bench/results/RUN.jsonl``. The first line of that file describes the commit and the machine, and each
other line has the values of one figure for one server, round by round.
"""

import re
import shlex
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from bench.harness import machine
from bench.harness.report import number, spread, table
from bench.servers import comparators

RESULTS: Final = machine.REPOSITORY / "bench/results"
PAGES: Final = (RESULTS / "README.md", machine.REPOSITORY / "README.md")
COMPILE: Final = "ops/packaging/compiled"
COMPILED: Final = "compiled"
PURE: Final = "pure Python"
JAVA: Final = "ZooKeeper"
CPU: Final = "CPU µs per unit"

_STEADY = "bench production --plain CHECKOUT --rounds 5 --seconds 1 get set insert multi-20 multi-read-50 locks"
_COMPARE = "bench compare --against java --against etcd --plain CHECKOUT --heat-up-s 20 --seconds 1.5"
RUNS: Final = {
    "compile": f"{COMPILE} true",
    "one-server": f"{COMPILE} python -m {_STEADY} herd --warm-up-s 15 --peers 1",
    "three-servers": f"{COMPILE} python -m {_STEADY} --warm-up-s 15 --tls all",
    "writer": f"{COMPILE} python -m {_COMPARE} --rounds 7 set-1x1",
    "throughput": f"{COMPILE} python -m {_COMPARE} --rounds 3 set-8x1 set-200x1 set-16x64 get-200x1 get-16x64",
    "failover": f"{COMPILE} python -m bench compare failover --against java",
    "memory": f"{COMPILE} python -m bench memory",
    "join": f"{COMPILE} python -m bench production join --znodes 1000000 --rounds 1 --alone",
    "idle": f"{COMPILE} python -m bench idle",
    "clients": "python -m bench clients --rounds 3 --seconds 1 --tasks 1 1000",
    "cluster": "python -m bench cluster --rounds 2 --seconds 1",
}
"""The command of each run. CHECKOUT stands for this checkout, whose pure Python build then takes part in the rounds."""

_MARKED_TABLE: Final = re.compile(r"(<!-- table: (\S+) -->\n).*?(<!-- end of table -->)", re.DOTALL)


class Series(msgspec.Struct):
    """The values of one figure for one server, round by round."""

    workload: str
    figure: str
    server: str
    values: list[float]


Row = tuple[str, str, str]
"""A figure's run, workload and name."""
Figures = Mapping[Row, Mapping[str, list[float]]]
"""The values of each figure, by server."""


# -- measuring ---------------------------------------------------------------------------------------------------------


def measure(run: str, options: Sequence[str], folder: Path) -> None:
    """Execute a run, and replace its data file in ``folder``.

    Raises:
        CalledProcessError: the benchmark failed; the data file is unchanged.
    """
    words = [*shlex.split(RUNS[run]), *options]
    setup = _describe_setup() | {"command": shlex.join(words)}
    command = [str(machine.REPOSITORY) if word == "CHECKOUT" else word for word in words]
    if command[0] == "python":
        command[0] = sys.executable
    if run == "compile":
        shutil.rmtree(machine.REPOSITORY / "build/compiled", ignore_errors=True)
    began = time.monotonic()
    output = subprocess.run(command, cwd=machine.REPOSITORY, stdout=subprocess.PIPE, text=True, check=True).stdout
    seconds = time.monotonic() - began
    series = parse(output, COMPILED if words[0] == COMPILE else PURE)
    if run == "compile":
        series = [Series("compile", "s", COMPILED, [round(seconds)])]
    (folder / f"{run}.jsonl").write_bytes(msgspec.json.Encoder().encode_lines([setup, *series]))
    print(f"{run}: {len(series)} series in {seconds:.0f} s", flush=True)


def parse(output: str, build: str) -> list[Series]:
    """Collect the figures in the JSON lines of a benchmark that ran in ``build``."""
    names = {"trioquorum": build, "plain build": PURE, "java": JAVA}
    found: dict[tuple[str, str, str], list[float]] = defaultdict(list)
    for record in (msgspec.json.decode(line) for line in output.splitlines() if line.startswith("{")):
        server = record.get("server") or record.get("contestant")
        for figure, value in record.get("figures", {}).items():
            if value is not None:  # A client that hangs has no value.
                found[record["workload"], figure, names.get(server, server)].append(round(value, 4))
    return [Series(*key, values) for key, values in found.items()]


def _describe_setup() -> dict[str, Any]:
    """Describe the machine, the versions, and the last commit that changed the product."""
    facts = machine.description(Path(tempfile.gettempdir()))
    for comparator in comparators.COMPARATORS.values():
        if comparator.why_missing() is None:
            facts |= comparator.versions()

    def git(*arguments: str) -> str:
        command = ["git", *arguments, "--", "trioquorum", "transports"]
        return subprocess.check_output(command, cwd=machine.REPOSITORY, text=True).strip()

    del facts["build"]
    return facts | {"commit": git("log", "-1", "--format=%h") + ("-dirty" if git("status", "--porcelain") else "")}


# -- tables ------------------------------------------------------------------------------------------------------------


def load(folder: Path) -> tuple[dict[str, dict[str, Any]], Figures]:
    """Return the setup of each run that has a data file in ``folder``, and all figures."""
    setups = {}
    figures: dict[Row, dict[str, list[float]]] = defaultdict(dict)
    for run in RUNS:
        if (file := folder / f"{run}.jsonl").exists():
            first, *others = file.read_bytes().splitlines()
            setups[run] = msgspec.json.decode(first)
            for series in (msgspec.json.decode(line, type=Series) for line in others):
                figures[run, series.workload, series.figure][series.server] = series.values
    return setups, figures


def setup_table(setups: Mapping[str, Mapping[str, Any]]) -> str:
    """State the commit, the hardware and the versions once. If runs differ, list each value with its runs."""
    labels = {"commit": "commit", "cpu": "processor", "cores": "cores", "python": "Python", "zookeeper": JAVA}
    labels |= {"java": "Java", "etcd": "etcd", "pysyncobj": "PySyncObj"}
    rows = []
    for fact, label in labels.items():
        runs_by_value = defaultdict(list)
        for run, setup in setups.items():
            if fact in setup:
                runs_by_value[str(setup[fact])].append(run)
        for value, runs in runs_by_value.items():
            rows.append([label, value if len(runs_by_value) == 1 else f"{value} (runs: {', '.join(runs)})"])
    return table(["measured with", ""], rows)


def medians(figures: Figures, title: str, rows: Mapping[str, Row], servers: Sequence[str], *, ratio: bool) -> str:
    """Return a table of medians with a column for each server, and optionally the ratio of two of them."""
    lines = []
    for label, row in rows.items():
        by_server = figures.get(row, {})
        cells = [number(statistics.median(by_server[it])) if it in by_server else "–" for it in servers]
        lines.append([label, *cells, *([_ratio(by_server)] if ratio else [])])
    return table([title, *servers, *([f"{COMPILED} ÷ {JAVA}"] if ratio else [])], lines)


def _ratio(by_server: Mapping[str, list[float]]) -> str:
    """Return the ratio of the medians, and the range of the ratio by round if there were several rounds."""
    ours, theirs = by_server.get(COMPILED), by_server.get(JAVA)
    if not ours or not theirs or not all(theirs):
        return "–"
    by_round = [a / b for a, b in zip(ours, theirs, strict=True)]
    ratio = number(statistics.median(ours) / statistics.median(theirs))
    return f"{ratio} ({spread(by_round)})" if len(by_round) > 1 else ratio


def _load_rows(figure: str, workloads: Iterable[str]) -> dict[str, Row]:
    labels = {
        "set-1x1": "writes, 1 waiting client",
        "set-8x1": "writes, 8 waiting clients",
        "set-200x1": "writes, 200 waiting clients",
        "set-16x64": "writes, 16 pipelining clients",
        "get-200x1": "reads, 200 waiting clients",
        "get-16x64": "reads, 16 pipelining clients",
    }
    return {labels[name]: ("writer" if name == "set-1x1" else "throughput", name, figure) for name in workloads}


def _compile_gain(figures: Figures) -> str:
    """Return the time to compile, and the range of the CPU time that compiling saves in the production workloads."""
    gains = [
        statistics.median(by_server[PURE]) / statistics.median(by_server[COMPILED])
        for (_, _, figure), by_server in figures.items()
        if figure == CPU and by_server.keys() >= {PURE, COMPILED}
    ]
    [seconds] = figures.get(("compile", "compile", "s"), {}).get(COMPILED, [None])
    rows = [
        ["CPU time of pure Python ÷ compiled, over all production workloads", spread(gains) if gains else "–"],
        ["seconds to compile", "–" if seconds is None else number(seconds)],
    ]
    return table(["figure", "value"], rows)


def _instructions(file: Path) -> str:
    """Return the main rows of the file that ``python -m bench instructions --record`` writes."""
    counts = msgspec.json.decode(file.read_bytes())["counts"] if file.exists() else {}
    labels = {
        "get-1": "a read, alone",
        "get-64": "a read in a batch of 64",
        "set-1": "a write, alone",
        "set-64": "a write in a batch of 64",
        "multi-20": "a multi of 20 operations",
    }
    rows = []
    for name, label in labels.items():
        found = [counts.get(f"{name}, three peers, {build}") for build in ("compiled", "pure")]
        rows.append([label, *("–" if count is None else number(count) for count in found)])
    return table(["instructions for", COMPILED, PURE], rows)


def tables(folder: Path) -> dict[str, str]:
    """Return every table by the name that marks its place in a page. A figure that was not measured is a dash."""
    setups, figures = load(folder)
    builds = (COMPILED, PURE, JAVA)

    def compared(title: str, rows: Mapping[str, Row], servers: Sequence[str] = builds) -> str:
        return medians(figures, title, rows, servers, ratio=True)

    def listed(title: str, rows: Mapping[str, Row], servers: Sequence[str]) -> str:
        return medians(figures, title, rows, servers, ratio=False)

    def cpu_rows(run: str) -> dict[str, Row]:
        names = ("get", "set", "insert", "multi-20", "multi-read-50", "locks", "herd")
        return {f"`{name}`": (run, name, CPU) for name in names if name in RUNS[run].split()}

    waiting = ("set-1x1", "set-8x1", "set-200x1", "get-200x1")
    rates = _load_rows("rate_per_s", (*waiting[:3], "set-16x64", "get-200x1", "get-16x64"))
    latencies = {
        f"{label}: {name}": row
        for workload in waiting
        for name, figure in (("median", "p50_ms"), ("99th percentile", "p99_ms"))
        for label, row in _load_rows(figure, [workload]).items()
    }
    headline = {
        "writes per second, one client that waits for each reply": ("writer", "set-1x1", "rate_per_s"),
        "writes per second, 16 pipelining clients": ("throughput", "set-16x64", "rate_per_s"),
        "reads per second, 200 clients": ("throughput", "get-200x1", "rate_per_s"),
        "CPU µs for a transaction of 20 writes, on one server": ("one-server", "multi-20", CPU),
    }
    failover = {"from `kill -9` of the leader to the next write": ("failover", "failover", "failover_s")}
    memory = {
        "a znode with 100 bytes of data": ("memory", "memory", "znode_bytes"),
        "a watch": ("memory", "memory", "watch_bytes"),
        "a session and its connection": ("memory", "memory", "session_bytes"),
    }
    join = {
        "resident memory of a server, MiB": ("join", "join", "its RSS, MiB"),
        "seconds until an empty server has joined": ("join", "join", "s until it serves"),
    }
    idle = {
        "resident memory, MiB": ("idle", "idle", "RSS, MiB"),
        "CPU, % of a core": ("idle", "idle", "CPU, % of a core"),
        "wake-ups per second": ("idle", "idle", "wake-ups/s"),
        "seconds from start to the first write": ("idle", "idle", "start of all → first write, s"),
    }
    clients = {
        f"{label}, {tasks:,} at a time": ("clients", f"{call}-{tasks}", "calls/s")
        for tasks in (1, 1000)
        for call, label in (("get", "reads"), ("set", "writes"))
    }
    libraries = ("trioquorum, Trio", "trioquorum, asyncio", "trioquorum, threads", "kazoo", "aiozk")
    cluster = {row[2]: row for row in sorted(figures) if row[0] == "cluster"}
    return {
        "setup": setup_table(setups),
        "headline": listed("", headline, builds),
        "throughput": compared("operations per second", rates, (*builds, "etcd")),
        "latency": listed("milliseconds", latencies, (*builds, "etcd")),
        "one-server": compared("CPU µs, one server, no TLS", cpu_rows("one-server")),
        "three-servers": compared("CPU µs, three servers, TLS", cpu_rows("three-servers")),
        "failover": listed("seconds", failover, (COMPILED, JAVA)),
        "memory": listed("bytes for", memory, (COMPILED, JAVA)),
        "join": listed("with a million znodes", join, (COMPILED,)),
        "idle": listed("per process", idle, (COMPILED, JAVA, "etcd", "cluster()", "pysyncobj")),
        "clients": listed("calls per second", clients, libraries),
        "cluster": listed("", cluster, (PURE, "pysyncobj", "pysyncobj-10ms")),
        "instructions": _instructions(folder / "instructions.json"),
        "compiling": _compile_gain(figures),
    }


def fill(page: str, by_name: Mapping[str, str]) -> str:
    """Replace the text between each ``<!-- table: NAME -->`` and ``<!-- end of table -->`` with that table."""
    return _MARKED_TABLE.sub(lambda found: f"{found[1]}\n{by_name[found[2]]}\n\n{found[3]}", page)


def write_pages() -> None:
    """Regenerate the tables of all pages from the data files."""
    by_name = tables(RESULTS)
    for page in PAGES:
        page.write_text(fill(page.read_text(), by_name))


def main(arguments: Sequence[str]) -> None:
    """Execute the requested runs, and regenerate the tables. A run that fails does not stop the others."""
    usage = f"{__doc__}\nThe runs are: {', '.join(RUNS)}"
    if list(arguments) == ["--help"]:
        print(usage)
        return
    runs = list(RUNS) if arguments == ["all"] else arguments[:1]
    if not RUNS.keys() >= set(runs):
        sys.exit(usage)
    failed = []
    for run in runs:
        try:
            measure(run, arguments[1:], RESULTS)
        except subprocess.CalledProcessError as error:
            print(error.output)  # The rounds that were completed.
            failed.append(run)
    write_pages()
    if failed:
        sys.exit(f"these runs failed, and their data files are unchanged: {', '.join(failed)}")
