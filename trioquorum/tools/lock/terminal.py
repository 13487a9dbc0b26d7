"""Job control for a command that runs in a process group of its own.

Only a terminal's foreground group may read from it, and some programs skip their prompts in the background. A command
that is run interactively therefore starts as the foreground group.

In a pipeline, the wrapper's group stays in the foreground until the command uses the terminal, because a pager in that
group needs the keyboard too. The kernel then stops the command with SIGTTIN or SIGTTOU, and the wrapper makes it the
foreground group and continues it.
"""

import os
import signal
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from trioquorum.tools.lock.watchdog import pass_terminal, read_foreground_group


def is_interactive() -> bool:
    """Return whether the command should have the terminal whenever the wrapper's job is in the foreground."""
    if os.getpgrp() == 0:  # The group is outside this PID namespace, so the terminal could not be returned to it.
        return False
    with suppress(OSError):
        modes = [os.fstat(descriptor).st_mode for descriptor in (0, 1, 2)]
        is_in_pipeline = any(stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) for mode in modes)
        # A group's leader was started by an interactive shell, so no calling script needs the terminal.
        return not is_in_pipeline and (os.getpgrp() == os.getpid() or (os.isatty(0) and os.isatty(1)))
    return False


def handle_suspension(group: int, number: int, *, is_forwarded: bool) -> bool:
    """Act on the signal ``number``, which has stopped the command. Return whether the command should continue now.

    After Ctrl-Z, or a read by a background job, the wrapper's group stops too, so that the shell notices. The call
    then returns only when the shell has resumed the job. If the wrapper has forwarded SIGTSTP (``is_forwarded``), only
    the wrapper remains to be stopped.
    """
    own_group, foreground = os.getpgrp(), read_foreground_group()
    if is_forwarded:
        suspend_wrapper()
    elif number in (signal.SIGTTIN, signal.SIGTTOU):
        if foreground not in (own_group, group, None):
            os.killpg(0, number)
        pass_terminal(own_group, group)
        return read_foreground_group() == group
    elif foreground == group:  # Programs that handle Ctrl-Z, such as ``top`` and ``su``, stop with SIGSTOP.
        pass_terminal(group, own_group)
        with _signal_action(signal.SIGTSTP, signal.SIG_DFL):
            os.killpg(0, signal.SIGTSTP)
    else:
        return False
    if is_interactive():
        pass_terminal(own_group, group)
    return True


def suspend_wrapper() -> None:
    """Stop this process as an unhandled SIGTSTP would, and return when it is continued."""
    with _signal_action(signal.SIGTSTP, signal.SIG_DFL):
        signal.raise_signal(signal.SIGTSTP)


def signal_callers(number: int) -> None:
    """Send a signal to the other processes of the wrapper's group, such as the script that has called the wrapper."""
    with _signal_action(number, signal.SIG_IGN):
        os.killpg(0, number)


@contextmanager
def _signal_action(number: int, action: signal.Handlers) -> Iterator[None]:
    handler = signal.signal(number, action)
    try:
        yield
    finally:
        signal.signal(number, handler)
