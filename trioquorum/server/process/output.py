"""Writes log output from a thread, so that a stalled reader cannot block the event loop.

A pipe whose reader hangs blocks its writer, and so does a file on a hung disk. Lines therefore go through a bounded
queue. When it is full, new lines are dropped and counted, and the count is reported once the output works again.

Audit records have a larger bound of their own, so other lines never displace them. Beyond it they are dropped too:
making writes wait for the log would let a log shipper stop the ensemble.
"""

import atexit
import io
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Generic, TextIO, TypeVar

from trioquorum.system.platforms.processes import after_fork

LOG: Final = "log"
AUDIT: Final = "audit"
QUEUE_BYTES_MAX: Final = {LOG: 1 << 20, AUDIT: 4 << 20}
"""The bound on the queued lines of each output."""

EXIT_TIMEOUT_S: Final = 1.0
"""How long an exiting process waits for an output that accepts nothing."""
EXIT_TIMEOUT_S_MAX: Final = 5.0
BATCH_BYTES: Final = 4096
"""A pipe accepts this much atomically, so the lines of processes that share it are not mixed."""
RETRY_S: Final = 0.01

DROPPED_LINES: Final[Counter[str]] = Counter()
"""The lines that this process has dropped, by output."""

Line = TypeVar("Line")


class OutputQueue(Generic[Line]):
    """Passes lines to ``write`` in a thread, in order. ``write`` may block, or raise ``OSError``.

    ``on_dropped`` is called in that thread with an output's name and the number of lines lost since the last call.
    The thread ends after ``idle_s`` without lines; ``None`` means never.
    """

    def __init__(self, write: Callable[[list[Line]], object], idle_s: float | None) -> None:
        self.on_dropped: Callable[[str, int], object] = lambda output, lines: None
        self._write = write
        self._idle_s = idle_s
        self._reset()
        atexit.register(self.drain)
        after_fork(self._reset)

    def _reset(self) -> None:
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._lines: deque[tuple[Line, int, str]] = deque()
        self._bytes: Counter[str] = Counter()  # includes the lines being written
        self._unreported: Counter[str] = Counter()
        self._running = self._busy = False
        self._reporter: int | None = None  # the thread that reports dropped lines now; its report is never dropped

    def put(self, line: Line, size: int, output: str = LOG) -> None:
        """Queue a line of ``size`` bytes, or drop it if the queue of ``output`` is full. Never blocks."""
        with self._lock:  # This is cheaper than entering the condition.
            if self._bytes[output] >= QUEUE_BYTES_MAX[output] and threading.get_ident() != self._reporter:
                self._count_dropped(output)
                return
            self._lines.append((line, size, output))
            self._bytes[output] += size
            if not self._busy:  # A busy thread looks for further lines before it waits.
                self._changed.notify_all()
            if not self._running:
                with suppress(RuntimeError):  # No thread can start now; the next line tries again.
                    threading.Thread(target=self._run, name="trioquorum log", daemon=True).start()
                    self._running = True

    def drain(self) -> None:
        """Wait until everything is written, or the output has stalled. Blocks, so call it only before exiting."""
        deadline = time.monotonic() + EXIT_TIMEOUT_S_MAX
        with self._changed:
            while self._lines or self._busy:
                if not self._changed.wait(min(EXIT_TIMEOUT_S, deadline - time.monotonic())):
                    return

    def _count_dropped(self, output: str) -> None:
        self._unreported[output] += 1
        DROPPED_LINES[output] += 1

    def _run(self) -> None:
        while batch := self._next_batch():
            failed = False
            try:
                self._write([line for line, _, _ in batch])
            except Exception:  # noqa: BLE001 - a broken pipe or logging handler must not end the thread
                failed = True
            with self._changed:
                for _, size, output in batch:
                    self._bytes[output] -= size
                    if failed:
                        self._count_dropped(output)
                if not failed and self._unreported and self._bytes[LOG] < QUEUE_BYTES_MAX[LOG] // 2:
                    unreported, self._unreported = self._unreported, Counter()
                else:
                    unreported = Counter()
            self._reporter = threading.get_ident()
            for output, lines in unreported.items():
                self.on_dropped(output, lines)
            self._reporter = None

    def _next_batch(self) -> list[tuple[Line, int, str]]:
        """Wait for lines, and remove about ``BATCH_BYTES`` of them. Return none if the thread should end."""
        with self._changed:
            self._busy = False
            self._changed.notify_all()
            self._running = self._busy = bool(self._changed.wait_for(lambda: self._lines, self._idle_s))
            batch: list[tuple[Line, int, str]] = []
            size, size_max = 0, self._batch_bytes()
            while self._lines and (not batch or size + self._lines[0][1] <= size_max):
                batch.append(self._lines.popleft())
                size += batch[-1][1]
            return batch

    def _batch_bytes(self) -> int:
        """Return the batch size. A busy event loop yields to this thread only every few ms, so a backlog needs more."""
        return max(BATCH_BYTES, self._bytes.total() // 2)


class QueuedStream(io.TextIOBase):
    """A replacement for the standard error stream ``stream`` that never blocks."""

    def __init__(self, stream: TextIO) -> None:
        self.queue: OutputQueue[bytes] = OutputQueue(self._write_lines, None)
        self._stream = stream
        # Unbuffered: the interpreter aborts at exit if a blocked thread holds the lock of the buffer.
        self._raw: Any = getattr(stream.buffer, "raw", stream.buffer)
        self._local = threading.local()  # each thread's unfinished line

    def isatty(self) -> bool:
        """Return whether the replaced stream is a terminal."""
        return self._stream.isatty()

    def fileno(self) -> int:
        """Return the descriptor of the replaced stream."""
        return self._stream.fileno()

    def queue_lines(self, text: str, output: str = LOG) -> None:
        """Queue complete lines, which count towards the bound of ``output``."""
        data = text.encode(self._stream.encoding, "backslashreplace")
        self.queue.put(data, len(data), output)

    def write(self, text: str, /) -> int:
        """Queue the complete lines of ``text``, and keep the rest until its line is complete."""
        lines, newline, self._local.rest = (getattr(self._local, "rest", "") + text).rpartition("\n")
        if newline:
            self.queue_lines(lines + newline)
        return len(text)

    def _write_lines(self, lines: list[bytes]) -> None:
        rest = memoryview(b"".join(lines))
        while rest:
            written = self._raw.write(rest)
            if written is None:  # The descriptor is non-blocking, and full.
                time.sleep(RETRY_S)
            else:
                rest = rest[written:]
