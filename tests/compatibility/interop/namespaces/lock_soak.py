"""Five ``trioquorum lock`` wrappers on three servers, under random kills, pauses and partitions of both.

Usage: ``python -m tests.compatibility.interop.namespaces.lock_soak --minutes 10 --seed 1``

Every server and wrapper has its own network namespace. Faults of servers overlap with those of wrappers. A wrapper has
one fault at a time, because the guarantee excludes a failure of both the wrapper and its watchdog.
"""

import os
import random
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import msgspec
import trio
import typer

from tests.compatibility.interop.namespaces.network import CLIENT_PORT, Network, missing
from tests.compatibility.interop.namespaces.peers import SESSION_TIMEOUT_MAX_S, Peers
from tests.kit.launcher import MODULE, WITHIN_S
from tests.kit.lock_workers import WorkerLog, find_watchdog

SERVERS: Final = [1, 2, 3]
WRAPPERS: Final = [4, 5, 6, 7, 8]
FAULT_S_MAX: Final = 1.6 * SESSION_TIMEOUT_MAX_S
HOLDER_SHARE: Final = 0.75
"""The share of the wrappers' faults that are aimed at the latest holder."""

WRAPPER_FAULTS: Final = ("kill", "terminate", "pause", "partition", "kill watchdog", "pause watchdog", "end command")
SERVER_FAULTS: Final = ("kill", "pause", "partition", "partition from peers")
EXPECTED_CODES: Final = {0, 75, 76, 128 + signal.SIGTERM, -signal.SIGTERM, -signal.SIGKILL}

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


class Report(msgspec.Struct):
    """The result of a run. It has passed if there are no ``violations``."""

    commands: int
    faults: dict[str, int]
    exit_codes: dict[int, int]
    violations: list[str]


class Soak:
    """The processes of one run, and the tasks that restart and disturb them."""

    def __init__(self, folder: Path, network: Network, peers: Peers, log: WorkerLog) -> None:
        self.faults, self.exit_codes = Counter[str](), Counter[int]()
        self.output = folder / "wrappers.log"
        self._network, self._peers, self._log = network, peers, log
        self._wrappers: dict[int, subprocess.Popen[bytes]] = {}

    async def supervise(self, node: int) -> None:
        """Keep a wrapper running on ``node``, as systemd would."""
        hosts = ",".join(f"{self._network.address(i)}:{CLIENT_PORT}" for i in SERVERS)
        command = ["ip", "netns", "exec", self._network.namespace(node), "setpriv", "--pdeathsig", "KILL"]
        command += [sys.executable, *MODULE, "lock", "/soak", "-E", hosts, "--", *self._log.command(str(node))]
        while True:
            self._wrappers[node] = process = self._start(command)
            try:
                while process.poll() is None:  # noqa: ASYNC110  (``Popen`` has no event)
                    await trio.sleep(0.1)
                self.exit_codes[process.returncode] += 1
            finally:
                process.kill()
                process.wait()

    def _start(self, command: list[str]) -> subprocess.Popen[bytes]:
        """Start a wrapper from the main thread. Trio would use a worker thread, whose exit sends the death signal."""
        with self.output.open("ab") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)

    async def disturb_wrappers(self, rng: random.Random, until: float) -> None:
        while trio.current_time() < until:
            await trio.sleep(rng.uniform(0.5, 3))
            holders, fault, node = self._log.holders(), rng.choice(WRAPPER_FAULTS), rng.choice(WRAPPERS)
            if rng.random() < HOLDER_SHARE and holders:
                node = int(holders[-1])
            self.faults[f"wrapper: {fault}"] += 1
            await self._disturb_wrapper(node, fault, rng.uniform(0.1, FAULT_S_MAX))

    async def _disturb_wrapper(self, node: int, fault: str, seconds: float) -> None:
        process = self._wrappers[node]
        match fault:
            case "kill":
                process.kill()
            case "terminate":
                process.terminate()
            case "end command":
                self._log.end(str(node))
            case "pause":
                process.send_signal(signal.SIGSTOP)
                await trio.sleep(seconds)
                process.send_signal(signal.SIGCONT)
            case "partition":
                await self._partition("wrapper", node, SERVERS, seconds)
            case "kill watchdog":
                self._signal_watchdog(process, signal.SIGKILL)
            case "pause watchdog":
                self._signal_watchdog(process, signal.SIGSTOP)
                await self._partition("wrapper", node, SERVERS, seconds)  # The wrapper must end the command itself.
                self._signal_watchdog(process, signal.SIGCONT)
        await trio.lowlevel.checkpoint()

    def _signal_watchdog(self, wrapper: subprocess.Popen[bytes], number: int) -> None:
        if wrapper.poll() is None and (pid := find_watchdog(wrapper.pid)) is not None:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    async def disturb_servers(self, rng: random.Random, until: float) -> None:
        while trio.current_time() < until:
            await trio.sleep(rng.uniform(2, 10))
            fault, server, seconds = rng.choice(SERVER_FAULTS), rng.choice(SERVERS), rng.uniform(0.1, FAULT_S_MAX)
            self.faults[f"server: {fault}"] += 1
            if fault.startswith("partition"):
                await self._partition("server", server, SERVERS + WRAPPERS * (fault == "partition"), seconds)
            else:
                peers = self._peers
                begin, end = (peers.kill, peers.start) if fault == "kill" else (peers.pause, peers.resume)
                begin(server)
                await trio.sleep(seconds)
                end(server)

    async def _partition(self, name: str, node: int, others: list[int], seconds: float) -> None:
        self._network.cut(name, {way for it in others if it != node for way in ((node, it), (it, node))})
        await trio.sleep(seconds)
        self._network.heal(name)

    async def wait_for_handover(self) -> bool:
        """End the running command, and return whether another one starts."""
        count = len(self._log.holders())
        for name in self._log.holders()[-1:]:
            self._log.end(name)
        with trio.move_on_after(WITHIN_S):
            while len(self._log.holders()) == count:
                await trio.sleep(0.2)
        return len(self._log.holders()) > count


async def play(folder: Path, seed: int, seconds: float) -> Report:
    """Inject faults for ``seconds``, and check the workers' log, the exit codes and a final handover."""
    with Network(SERVERS + WRAPPERS) as network, Peers(folder, network, SERVERS) as peers:
        with WorkerLog(folder / "workers.log") as log:
            soak = Soak(folder, network, peers, log)
            peers.start(*SERVERS)
            async with trio.open_nursery() as wrappers:
                for node in WRAPPERS:
                    wrappers.start_soon(soak.supervise, node)
                violations = [] if await soak.wait_for_handover() else ["no command started before the faults"]
                until = trio.current_time() + seconds
                async with trio.open_nursery() as faults:
                    faults.start_soon(soak.disturb_wrappers, random.Random(f"wrappers {seed}"), until)
                    faults.start_soon(soak.disturb_servers, random.Random(f"servers {seed}"), until)
                violations += [] if await soak.wait_for_handover() else ["no command started after the faults"]
                wrappers.cancel_scope.cancel()
            await trio.sleep(SESSION_TIMEOUT_MAX_S)  # The last watchdog ends its command.
        violations += [f"server {i} exited with {code}" for i, code in peers.take_ended()]
    violations += log.violations()
    violations += [f"a wrapper exited with {code}" for code in soak.exit_codes.keys() - EXPECTED_CODES]
    violations += ["a wrapper was killed by no fault"] * (
        soak.exit_codes[-signal.SIGKILL] > soak.faults["wrapper: kill"]
    )
    violations += ["a wrapper printed a traceback"] * ("Traceback" in soak.output.read_text())
    return Report(len(log.holders()), dict(sorted(soak.faults.items())), dict(soak.exit_codes), violations)


@app.command()
def main(
    minutes: Annotated[float, typer.Option(min=0.1, help="The duration of the faults.")] = 10.0,
    seed: Annotated[int, typer.Option(help="The seed of the faults.")] = 1,
    folder: Annotated[Path | None, typer.Option(help="An empty directory for the logs [default: temporary].")] = None,
) -> None:
    """Run five wrappers on three servers under faults, and check that their commands never overlap. Needs root."""
    if (reason := missing()) is not None:
        print(reason, file=sys.stderr)
        raise typer.Exit(2)
    with tempfile.TemporaryDirectory(prefix="trioquorum-", ignore_cleanup_errors=True) as scratch:
        report = trio.run(play, folder or Path(scratch), seed, 60 * minutes)
    print(msgspec.json.format(msgspec.json.encode(report)).decode())
    raise typer.Exit(bool(report.violations))


if __name__ == "__main__":
    app()
