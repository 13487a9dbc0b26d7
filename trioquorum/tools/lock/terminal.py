"""Job control for a command that runs in a process group of its own.

Only a terminal's foreground group may read from it. The wrapper's group stays in the foreground until the command uses
the terminal, because a pager or script in that group needs the keyboard too. The kernel then stops the command with
SIGTTIN or SIGTTOU, and the wrapper makes it the foreground group and continues it.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from trioquorum.portable import signal_blocked


def handle_suspension(group: int, number: int) -> bool:
    """Act on the signal ``number``, which has stopped the command. Return whether the command should continue now.

    After Ctrl-Z, or a read by a background job, the wrapper's group stops too, so that the shell notices. The call
    then returns only when the shell has resumed the job.
    """
    with suppress(OSError), _open_terminal() as terminal:
        if number == signal.SIGTSTP and os.tcgetpgrp(terminal) == group:
            _set_foreground(terminal, os.getpgrp())
            os.killpg(0, number)
            return True
        if number in (signal.SIGTTIN, signal.SIGTTOU):
            if os.tcgetpgrp(terminal) not in (os.getpgrp(), group):
                os.killpg(0, number)
            if os.tcgetpgrp(terminal) == os.getpgrp():
                _set_foreground(terminal, group)
            return os.tcgetpgrp(terminal) == group
    return False


def reclaim_terminal(group: int) -> None:
    """Make the wrapper's group the foreground group again, if the command's ``group`` has the terminal."""
    with suppress(OSError), _open_terminal() as terminal:
        if os.tcgetpgrp(terminal) == group:
            _set_foreground(terminal, os.getpgrp())


@contextmanager
def _open_terminal() -> Iterator[int]:
    terminal = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
    try:
        yield terminal
    finally:
        os.close(terminal)


def _set_foreground(terminal: int, group: int) -> None:
    with signal_blocked(signal.SIGTTOU):  # Otherwise the call would stop a process in the background.
        os.tcsetpgrp(terminal, group)
