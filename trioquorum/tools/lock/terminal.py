"""Job control for a command that runs in a process group of its own.

Only a terminal's foreground group may read from it, and some programs skip their prompts in the background. A command
that is run interactively therefore starts as the foreground group.

In a pipeline, the wrapper's group stays in the foreground until the command uses the terminal, because a pager in that
group needs the keyboard too. The kernel then stops the command with SIGTTIN or SIGTTOU, and the wrapper makes it the
foreground group and continues it. The same applies if the wrapper may not signal its calling script, which can then get
Ctrl-C only from the terminal. Once the command has the terminal, Ctrl-C no longer reaches such a script, and suspending
it takes a second Ctrl-Z. In both cases, a program such as Ansible may skip its prompts, because it starts in the
background.
"""

import os
import signal
import stat
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from trioquorum.tools.lock.watchdog import (
    RELAY_MARKER,
    has_own_proc,
    pass_terminal,
    read_foreground_group,
    read_proc,
    signal_process,
)

_USER_SWITCHERS: Final = (b"sudo", b"su", b"runuser", b"doas")
"""Programs that only wait for their child. Unlike a script, they have no next step that Ctrl-C must prevent."""


def is_interactive() -> bool:
    """Return whether the command should have the terminal whenever the wrapper's job is in the foreground."""
    if os.getpgrp() == 0:  # The group is outside this PID namespace, so the terminal could not be returned to it.
        return False
    if _has_unreachable_caller():
        return False
    with suppress(OSError):
        modes = [os.fstat(descriptor).st_mode for descriptor in (0, 1, 2)]
        is_in_pipeline = any(stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) for mode in modes)
        # A group's leader was started by an interactive shell, so no calling script needs the terminal.
        return not is_in_pipeline and (os.getpgrp() == os.getpid() or (os.isatty(0) and os.isatty(1)))
    return False


def _has_unreachable_caller() -> bool:
    """Return whether the wrapper's group has a calling script that the wrapper may not signal."""
    pid = os.getppid() if has_own_proc() else 0
    while status := read_proc(str(pid), "stat"):
        name, _, fields = status.partition(b" (")[2].rpartition(b") ")
        parent, group = map(int, fields.split()[1:3])
        if group != os.getpgrp():
            break
        if name not in _USER_SWITCHERS and not signal_process(pid, 0):
            return True
        pid = parent
    return False


@contextmanager
def sharing_terminal(get_command_group: Callable[[], int | None]) -> Iterator[None]:
    """Keep the wrapper running when another process of its group uses the terminal, so that it renews the lock.

    The kernel stops the whole group in that case. A calling program stays stopped, because its shell reports that at
    once and takes the terminal. But a shell that has started the wrapper itself, as in ``lock ... | less``, reports
    nothing while the wrapper runs. There, the wrapper returns the terminal to its group, or stops in the background.
    """

    def return_terminal(number: int, _: object) -> None:
        if (group := get_command_group()) is not None:
            pass_terminal(group, os.getpgrp())
        if read_foreground_group() in (os.getpgrp(), None):
            _signal_rest_of_group(signal.SIGCONT)
        else:
            _suspend_own_group(number)

    action = return_terminal if _is_started_by_job_control() else signal.SIG_IGN
    with ExitStack() as stack:
        for number in (signal.SIGTTIN, signal.SIGTTOU):
            if signal.getsignal(number) is not signal.SIG_IGN:
                stack.enter_context(_signal_action(number, action))
        yield


def _is_started_by_job_control() -> bool:
    """Return whether the wrapper's parent is in another group of the same session, as an interactive shell is."""
    with suppress(OSError):
        return os.getsid(os.getppid()) == os.getsid(0) and os.getpgid(os.getppid()) != os.getpgrp()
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
            _suspend_own_group(number)
        pass_terminal(own_group, group)
        return read_foreground_group() == group
    elif foreground == group:  # Programs that handle Ctrl-Z, such as ``top`` and ``su``, stop with SIGSTOP.
        pass_terminal(group, own_group)
        _suspend_own_group(signal.SIGTSTP)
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
    """Pass a signal from the terminal to the rest of the wrapper's group: a calling script, or an outer relay."""
    _signal_rest_of_group(signal.Signals[RELAY_MARKER])
    _signal_rest_of_group(number)


def _suspend_own_group(number: int) -> None:
    with _signal_action(number, signal.SIG_DFL):
        os.killpg(0, number)


def _signal_rest_of_group(number: int) -> None:
    with _signal_action(number, signal.SIG_IGN):
        os.killpg(0, number)


@contextmanager
def _signal_action(number: int, action: signal.Handlers | Callable[[int, object], None]) -> Iterator[None]:
    handler = signal.signal(number, action)
    try:
        yield
    finally:
        signal.signal(number, handler)
