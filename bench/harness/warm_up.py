"""The warm-up rule for every benchmark that measures a JVM.

A JVM is slow until it has compiled its hot code. How long that takes depends on the machine and on the workload, and a
different workload leaves other code uncompiled, so neither a fixed time nor a separate warm-up load is reliable.

A round is *warm* if, in each JVM, the compiler threads used under 5 % of the CPU time during that round. A scenario
measures this with ``JitMeter``, and reports it as the figure ``jit_share``. ``WarmUp`` repeats the scenario's own
round until the JVMs are warm, and afterwards repeats any round that was cold again.

The repetitions have a time limit. After it, cold rounds are kept with their share, so that an experiment still has a
result, but ``python -m bench publish`` refuses them. Start-up figures are exempt, because a starting JVM is always
cold.
"""

import statistics
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Annotated, Any, Final, TypeVar

import typer

from bench.harness import machine

JIT_SHARE: Final = "jit_share"
"""The name of the figure with the compiler threads' share of the CPU time. Only a JVM's rounds have it."""
WARM_BELOW: Final = 0.05
STABLE_S: Final = 5.0
"""The warm-up ends when the rounds of this many seconds are warm on average, because compilers work in bursts."""
LIMIT_S: Final = 600.0
REPORT_EVERY_S: Final = 10.0

LimitOption = Annotated[
    float,
    typer.Option(
        "--warm-up-s",
        "--heat-up-s",
        "--settle-s",
        min=0,
        help="The limit on the seconds of warm-up for each workload, which ends as soon as a JVM is warm. "
        "Other servers run one round that is not counted. 0 disables the warm-up.",
    ),
]

Result = TypeVar("Result", bound=tuple[Mapping[str, float], Any])
"""The figures of a round, and any details."""


class WarmUp:
    """The warm-up of one ensemble for one workload. Discarded rounds may take ``limit_s`` seconds in total."""

    def __init__(self, label: str, limit_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._label = label
        self._limit_s = limit_s
        self._clock = clock
        self._spent_s = 0.0
        self._next_report_s = 0.0

    def prepare(self, round_: Callable[[], Result]) -> Callable[[], Result]:
        """Warm up with ``round_``, and return a function that measures its next warm round."""
        self.run(round_)
        return partial(self.measure, round_)

    def warm_again(self, load: Callable[[], Result]) -> dict[str, float]:
        """Warm up with the whole time limit, for a measurement that restarts a server and so cannot be repeated warm.

        Returns the ``jit_share`` of the last round of ``load``, or no figure if the servers are not JVMs.
        """
        self._spent_s = self._next_report_s = 0.0
        figures, _ = self.prepare(load)()
        return {name: value for name, value in figures.items() if name == JIT_SHARE}

    def run(self, round_: Callable[[], Result]) -> None:
        """Repeat ``round_`` and discard its results, until the JVMs are warm. Other servers run it once."""
        recent: list[tuple[float, float]] = []
        while self._spent_s < self._limit_s:
            began = self._clock()
            share = round_()[0].get(JIT_SHARE)
            if share is None:
                return
            self._discard(began, share)
            recent = [(at, it) for at, it in recent if at > self._spent_s - STABLE_S] + [(self._spent_s, share)]
            if self._spent_s >= STABLE_S and is_warm(share) and is_warm(statistics.mean(it for _, it in recent)):
                self._report(f"warm after {self._spent_s:.0f} s")
                return

    def measure(self, round_: Callable[[], Result]) -> Result:
        """Return the result of the next warm round, or of a cold one if the time limit is used up."""
        while True:
            began = self._clock()
            result = round_()
            share = result[0].get(JIT_SHARE)
            if share is None or is_warm(share):
                return result
            if self._spent_s >= self._limit_s:
                self._report(f"keeping a cold round ({share:.1%}), because the warm-up limit is {self._limit_s:g} s")
                return result
            self._discard(began, share)

    def _discard(self, began: float, share: float) -> None:
        self._spent_s += self._clock() - began
        if self._spent_s >= self._next_report_s:
            self._next_report_s = self._spent_s + REPORT_EVERY_S
            self._report(
                f"warming up for {self._spent_s:.0f} of at most {self._limit_s:g} s; "
                f"the compiler threads use {share:.1%} of the CPU time, and under {WARM_BELOW:.0%} is warm"
            )

    def _report(self, text: str) -> None:
        print(f"{self._label}: {text}", file=sys.stderr, flush=True)


class JitMeter:
    """The share of the CPU time that the compiler threads of some JVMs have used since this object was created."""

    def __init__(self, pids: Iterable[int]) -> None:
        self._before = {pid: (machine.jit_cpu_s(pid), machine.cpu_s(pid)) for pid in pids}

    def read(self) -> dict[str, float]:
        """Return the highest share of any JVM as the figure ``jit_share``, or no figure if there is no JVM."""
        shares = []
        for pid, (jit_s, total_s) in self._before.items():
            jit_s = machine.jit_cpu_s(pid) - jit_s
            shares.append(jit_s and jit_s / (machine.cpu_s(pid) - total_s))
        return {JIT_SHARE: max(shares)} if shares else {}


def is_warm(share: float) -> bool:
    """Return whether a JVM whose compiler threads use this share of its CPU time is warm."""
    return share < WARM_BELOW
