"""Run trioquorum with a sampling profiler: ``python -m bench.scenarios.profiling.sampler FILE serve …``.

SIGUSR1 starts sampling. SIGUSR2 stops it and writes one line per stack to FILE: the functions, outermost first and
separated by ``;``, then the count. The timer counts the process's CPU time, so waiting is not sampled, and the kernel
checks it once per tick. Python handles signals in the main thread between bytecodes, so time in a C function is
attributed to the calling line, and time in the log's thread to whatever the main thread is running.
"""

import signal
import sys
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

from trioquorum.cli import main as serve

EVERY_S: Final = 0.001
"""The requested sampling interval; the effective one is a kernel tick, which is longer."""
_WHERE: Final = ("/trioquorum/", "/trioquorum_transports/", "/site-packages/")

Stack = tuple[CodeType | int, ...]
"""Innermost first: the line, then the functions."""


class Sampler:
    """Counts stacks while sampling is enabled."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._stacks: Counter[Stack] = Counter()

    def install(self) -> None:
        """Install the signal handlers."""
        signal.signal(signal.SIGUSR1, self._begin)
        signal.signal(signal.SIGUSR2, self._end)
        signal.signal(signal.SIGPROF, self._sample)

    def _begin(self, number: int, frame: FrameType | None) -> None:
        """Start sampling. The wake-up descriptor is disabled, or Trio would wake up for every sample."""
        del number, frame
        signal.set_wakeup_fd(-1)
        self._stacks.clear()
        signal.setitimer(signal.ITIMER_PROF, EVERY_S, EVERY_S)

    def _end(self, number: int, frame: FrameType | None) -> None:
        del number, frame
        signal.setitimer(signal.ITIMER_PROF, 0)
        lines = [f"{_text(stack)} {count}\n" for stack, count in self._stacks.items()]
        unfinished = self._file.with_suffix(".part")
        unfinished.write_text("".join(lines))
        unfinished.replace(self._file)

    def _sample(self, number: int, frame: FrameType | None) -> None:
        del number
        if frame is None:
            return
        stack: list[CodeType | int] = [frame.f_lineno]
        at: FrameType | None = frame
        while at is not None:
            stack.append(at.f_code)
            at = at.f_back
        self._stacks[tuple(stack)] += 1


def _text(stack: Stack) -> str:
    line, *codes = stack
    names = [_name(code) for code in codes if isinstance(code, CodeType)]
    return ";".join(reversed([f"line {line}", *names]))


def _name(code: CodeType) -> str:
    file = code.co_filename
    for where in _WHERE:
        _, found, tail = file.rpartition(where)
        if found:
            file = tail
            break
    return f"{file}:{code.co_qualname}".replace(";", ",").replace(" ", "")


def main() -> None:
    """Serve, with the sampler in place."""
    Sampler(Path(sys.argv[1])).install()
    sys.argv[1:2] = []
    serve()


if __name__ == "__main__":
    main()
