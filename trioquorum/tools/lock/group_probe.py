"""Detects whether a signal was sent to the wrapper alone, or to its whole process group.

The wrapper must forward a signal in the way that it was sent. A supervisor signals one process, and a server's workers
would lose their tasks if they got that signal too. A terminal, ``kill %1`` and GNU ``timeout`` signal a group, and a
shell would postpone its trap if its foreground child did not get that signal too.

The kernel does not report the difference. The wrapper therefore keeps an idle ``cat`` in its group, with all signals
blocked. A signal that is pending in that process was sent to the group.
"""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from trioquorum.tools.lock.watchdog import has_own_proc, read_pending_mask


class GroupProbe:
    """An idle process in the wrapper's group. It exits when the wrapper dies, because its input then ends."""

    def __init__(self) -> None:
        self._process = _start_idle_process()

    def has_received(self, number: int) -> bool:
        """Return whether the group has received a signal since the last ``reset``. A signal handler may call this.

        Without ``cat`` or Linux's ``/proc``, only the signals that a terminal generates count as sent to the group.
        """
        if (pending := self._read_pending_mask()) is None:
            return number in (signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH)
        return bool(pending & (1 << (number - 1)))

    def reset(self) -> None:
        """Forget the received signals. This replaces the process, because its pending signals cannot be cleared."""
        if self._read_pending_mask():
            self._replace(_start_idle_process())

    def close(self) -> None:
        """End the idle process."""
        self._replace(None)

    def _replace(self, process: subprocess.Popen[bytes] | None) -> None:
        previous, self._process = self._process, process
        if previous is not None:
            with previous:
                previous.kill()

    def _read_pending_mask(self) -> int | None:
        return None if self._process is None else read_pending_mask(self._process.pid)


def _start_idle_process() -> subprocess.Popen[bytes] | None:
    if has_own_proc():
        with suppress(OSError), all_signals_blocked():
            null = subprocess.DEVNULL
            return subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE, stdout=null, stderr=null)
    return None


@contextmanager
def all_signals_blocked() -> Iterator[None]:
    """Block all signals, so that a process that is started in the block inherits that mask."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
