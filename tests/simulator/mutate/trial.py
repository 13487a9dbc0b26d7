"""Run checks in a forked process, with timeouts that machine load cannot trigger."""

import gc
import os
import resource
import signal
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from itertools import zip_longest
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import msgspec

from tests.simulator.mutate.checks import Check

MEMORY_BYTES: Final = 6 << 30

MESSAGE_CHARS: Final = 200


class Outcome(msgspec.Struct, frozen=True):
    """The result of one check. ``triggered`` is a hexadecimal bit mask of the bugs whose probes it has reached."""

    failure: str
    cpu_s: float = 0
    wall_s: float = 0
    triggered: str = "0"


class Trial(msgspec.Struct, frozen=True):
    """A check with its timeouts. It fails after ``cpu_s`` of CPU time, or if it is asleep after ``wall_s``."""

    check: Check
    cpu_s: float
    wall_s: float


def run_forked(trials: Sequence[Trial], prepare: Callable[[], set[int] | None]) -> Generator[tuple[Check, Outcome]]:
    """Fork, call ``prepare``, and yield the outcome of each trial, up to and including the first failure.

    ``prepare`` plants a bug, or plants probes and returns the set that they fill.
    """
    if not trials:
        return
    results, sender = Pipe(duplex=False)
    child = os.fork()
    if not child:
        try:
            _run(trials, prepare, sender)
        finally:
            os._exit(1)
    sender.close()
    try:
        error = results.recv()
        if error:
            raise RuntimeError(f"cannot prepare the trial: {error}")
        for trial in trials:
            outcome = _receive(results, child, trial)
            yield trial.check, outcome
            if outcome.failure:
                break
    finally:
        with suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)  # The group includes any server that a test has started.
        os.waitpid(child, 0)
        results.close()


def _receive(results: Connection, child: int, trial: Trial) -> Outcome:
    while not results.poll(trial.wall_s):
        if _is_asleep(child) and not results.poll():  # It may have ended since the timeout.
            return Outcome(f"still blocked after {trial.wall_s:.0f} s")
    try:
        return results.recv()
    except EOFError:
        ended = os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
        if ended is not None and ended.si_status == signal.SIGPROF:
            return Outcome(f"still running after {trial.cpu_s:.0f} s of CPU time")
        return Outcome("the process died")


def _is_asleep(process: int) -> bool:
    """Return whether no thread of ``process`` is running, waiting for a CPU, or waiting for a disk."""
    for stat in Path(f"/proc/{process}/task").glob("*/stat"):
        with suppress(OSError):  # The thread has ended.
            if stat.read_text().rpartition(") ")[2][0] in "RD":
                return False
    return True


def _run(trials: Sequence[Trial], prepare: Callable[[], set[int] | None], sender: Connection) -> None:
    os.setpgid(0, 0)
    gc.freeze()  # Otherwise the first full collection copies the parent's whole heap.
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
    for stream in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
    try:
        triggered = prepare()
    except Exception as error:  # noqa: BLE001  (the parent raises it)
        sender.send(repr(error))
        return
    sender.send("")
    for trial, following in zip_longest(trials, trials[1:]):
        signal.setitimer(signal.ITIMER_PROF, trial.cpu_s)  # Its signal ends the process.
        cpu_began, wall_began = _cpu_time(), time.perf_counter()
        failure = trial.check.run(following and following.check).strip().partition("\n")[0][:MESSAGE_CHARS]
        mask = sum(1 << number for number in list(triggered or ()))
        sender.send(Outcome(failure, _cpu_time() - cpu_began, time.perf_counter() - wall_began, f"{mask:x}"))
        if failure:
            return
        if triggered:
            triggered.clear()


def _cpu_time() -> float:
    """Return the CPU time of this process and of its finished children."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system
