"""``trioquorum.cluster`` next to PySyncObj: how long a service has no leader, and how fast its leader can write.

::

    python -m bench cluster --rounds 5

Three instances of each run on loopback with their default settings, in turn, round by round. An instance that leads
appends a timestamp to a common file every 5 ms. For PySyncObj, leading is being its Raft leader, which needs no lease
and so can overlap with a successor in a partition. PySyncObj does not flush its journal, and trioquorum does.
"""

import argparse
import asyncio
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import trioquorum
from bench.harness.results import Lines
from tests.kit.launcher import free_ports, wait_until
from trioquorum.client.recipes import Election

KINDS = ("trioquorum", "pysyncobj", "pysyncobj-10ms")
"""The last one batches for 10 ms instead of the default 100 ms, as in the other comparisons."""

DEPTHS = (1, 200)
BEAT_S = 0.005
SETTLE_S = 3.0
VALUE = bytes(100)


async def lead(me: str, folder: Path, write: Callable[[], Awaitable[object]], leads: Callable[[], bool]) -> None:
    """Append timestamps while leading; when the file ``depth`` appears, measure the write rate at that depth."""
    with (folder / "beats").open("a", buffering=1) as beats:
        while leads():
            beats.write(f"{time.monotonic()} {me}\n")
            if (order := folder / "depth").exists():
                depth, seconds = order.read_text().split()
                order.unlink()
                publish(folder / "rate", f"{await write_rate(write, int(depth), float(seconds))}")
            await asyncio.sleep(BEAT_S)


async def write_rate(write: Callable[[], Awaitable[object]], depth: int, seconds: float) -> float:
    """Return acknowledged writes per second, with ``depth`` of them in flight."""
    began, done = time.monotonic(), 0

    async def writer() -> None:
        nonlocal done
        while time.monotonic() < began + seconds:
            await write()
            done += 1

    await asyncio.gather(*(writer() for _ in range(depth)))
    return done / (time.monotonic() - began)


def publish(file: Path, text: str) -> None:
    """Write a file atomically."""
    file.with_suffix(".tmp").write_text(text)
    file.with_suffix(".tmp").replace(file)


async def ours(me: str, members: list[str], folder: Path) -> None:
    """Run one instance of a service with an embedded cluster."""
    async with trioquorum.cluster(me, members, folder / me.rpartition(":")[2]) as client:
        await client.retry(client.ensure, "/value")
        (folder / f"ready-{members.index(me)}").touch()
        write = lambda: client.set("/value", VALUE)  # noqa: E731
        await Election(client, "/leader").run(lambda place: lead(me, folder, write, lambda: not place.lost))


async def theirs(me: str, members: list[str], folder: Path, *, tuned: bool) -> None:
    """Run one instance of a service with PySyncObj."""
    from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf
    from pysyncobj.batteries import ReplDict

    periods = {"appendEntriesPeriod": 0.01, "autoTickPeriod": 0.01} if tuned else {}
    own = folder / me.rpartition(":")[2]
    values, loop = ReplDict(), asyncio.get_running_loop()
    conf = SyncObjConf(journalFile=f"{own}.journal", fullDumpFile=f"{own}.dump", **periods)
    node = SyncObj(me, [each for each in members if each != me], conf, consumers=[values])

    async def write() -> None:
        done: asyncio.Future[int] = loop.create_future()
        values.set("value", VALUE, callback=lambda _, error: loop.call_soon_threadsafe(done.set_result, error))
        if await done != FAIL_REASON.SUCCESS:
            raise RuntimeError(f"a write failed with {done.result()}")

    try:
        while True:
            if node.isReady():
                (folder / f"ready-{members.index(me)}").touch()
                await lead(me, folder, write, node._isLeader)
            await asyncio.sleep(BEAT_S)
    finally:
        node.destroy()


class Service:
    """Three running instances."""

    def __init__(self, folder: Path, processes: dict[str, subprocess.Popen[bytes]]) -> None:
        self._folder, self._processes = folder, processes

    def _beats(self) -> list[tuple[float, str]]:
        lines = (self._folder / "beats").read_text().split("\n")[:-1]
        return [(float(at), me) for at, me in map(str.split, lines)]

    def wait_settled(self) -> None:
        """Wait until all instances have joined and one leads."""
        wait_until("one leads", lambda: len(list(self._folder.glob("ready-*"))) == 3 and self._beats(), 120)
        time.sleep(SETTLE_S)

    def write_rate(self, depth: int, seconds: float) -> float:
        """Let the leader write; return its writes per second."""
        (rate := self._folder / "rate").unlink(missing_ok=True)
        publish(self._folder / "depth", f"{depth} {seconds}")
        time.sleep(seconds)
        wait_until("the leader reports", rate.exists, 120)
        return float(rate.read_text())

    def failover_s(self, stop: signal.Signals) -> float:
        """Signal the leader; return the time until another instance leads."""
        leader, began = self._beats()[-1][1], time.monotonic()
        self._processes[leader].send_signal(stop)
        time.sleep(0.3)  # Polling the file would compete for the CPU.
        later: list[float] = wait_until(
            "another one leads", lambda: [at for at, me in self._beats() if me != leader and at > began], 120
        )
        return later[0] - began


@contextmanager
def service(kind: str) -> Iterator[Service]:
    """Start three instances of ``kind``."""
    members = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with ExitStack() as stack:
        folder, processes = Path(stack.enter_context(tempfile.TemporaryDirectory())), {}
        (folder / "beats").touch()
        for me in members:
            instance = ["--instance", kind, me, ",".join(members), str(folder)]
            command = [sys.executable, "-m", "bench.scenarios.cluster", *instance]
            processes[me] = stack.enter_context(subprocess.Popen(command))
            stack.callback(processes[me].kill)
        running = Service(folder, processes)
        running.wait_settled()
        yield running


def main(arguments: Sequence[str]) -> None:
    """Measure, and print a table of medians and ranges."""
    parser = argparse.ArgumentParser("python -m bench cluster", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each measurement of the write rate")
    parser.add_argument("--instance", nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.instance:
        kind, me, members, folder = options.instance
        signal.signal(signal.SIGINT, signal.default_int_handler)  # A background shell ignores it.
        given = (me, members.split(","), Path(folder))
        try:
            asyncio.run(ours(*given) if kind == "trioquorum" else theirs(*given, tuned=kind.endswith("ms")))
        except KeyboardInterrupt:
            pass
        return
    figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for number in range(1, options.rounds + 1):
        for kind in KINDS:
            with service(kind) as running:
                figures["ms without a leader after kill -9"][kind].append(1000 * running.failover_s(signal.SIGKILL))
            with service(kind) as running:
                for depth in DEPTHS:
                    figures[f"writes/s, {depth} in flight"][kind].append(running.write_rate(depth, options.seconds))
                time.sleep(1)
                figures["ms without a leader after a clean stop"][kind].append(1000 * running.failover_s(signal.SIGINT))
        if number < options.rounds:
            print(f"after round {number}:\n{format_table(figures)}", file=sys.stderr)
    Lines(None).add_samples("cluster", figures)
    print(format_table(figures))


def format_table(figures: dict[str, dict[str, list[float]]]) -> str:
    """Return a Markdown table with the median and range of each figure for each library."""
    lines = [f"| | {' | '.join(KINDS)} |\n|{'---|' * (len(KINDS) + 1)}"]
    for figure, by_kind in sorted(figures.items()):
        cells = (f"{statistics.median(each):,.0f} ({min(each):,.0f}–{max(each):,.0f})" for each in by_kind.values())
        lines.append(f"| {figure} | {' | '.join(cells)} |")
    return "\n".join(lines)


if __name__ == "__main__":
    main(sys.argv[1:])
