"""The current process, its signals and its child processes on Linux, macOS and Windows."""

import ctypes
import errno
import json
import os
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NoReturn
from weakref import WeakSet

import trio

from trioquorum.system.platforms import WINDOWS, libc

if sys.platform == "win32":
    import _winapi
    import msvcrt
else:
    import resource

TYPER_EXPANDS_WILDCARDS: Final = WINDOWS
"""Whether Typer expands wildcards in arguments, because the shell does not."""

# This process

_OPEN_FILES_FALLBACK: Final = 10_240
"""macOS reports an unlimited hard limit, but may refuse a soft limit above this value (OPEN_MAX)."""


def open_files_max() -> int | None:
    """Return this process's limit on open descriptors; ``None`` if it has none."""
    if sys.platform == "win32":
        return None
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if soft == resource.RLIM_INFINITY else soft


def raise_open_file_limit() -> None:
    """Raise the soft limit on open files, which includes connections, as far as the system allows.

    Services and macOS shells start with a low soft limit for the sake of old programs, and are expected to raise it.
    """
    if sys.platform == "win32":
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, _OPEN_FILES_FALLBACK):
        if soft == resource.RLIM_INFINITY or (wanted != resource.RLIM_INFINITY and wanted <= soft):
            return
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return


def blocks_read() -> int:
    """Return the number of blocks that this process has read from disk; 0 on Windows."""
    if sys.platform == "win32":
        return 0
    return resource.getrusage(resource.RUSAGE_SELF).ru_inblock


def user_id() -> int | None:
    """Return the effective user id; ``None`` on Windows."""
    if sys.platform == "win32":
        return None
    return os.geteuid()


def lower_priority(increment: int) -> None:
    """Lower this process's scheduling priority, where possible."""
    if sys.platform != "win32":
        with suppress(OSError):
            os.nice(increment)


def after_fork(callback: Callable[[], object]) -> None:
    """Run ``callback`` in the child after each fork. Windows has no fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=callback)


LISTENERS: Final[WeakSet[socket.socket]] = WeakSet()
"""The listening sockets, which a forked child must not keep. ``bind_listener`` adds them."""
LOCKS: Final[dict[int, int]] = {}  # the id of the process that opened each descriptor


def _release_inherited() -> None:
    """Drop the locks and listening sockets in a forked child, which would block a restart if the parent is killed.

    The null device replaces each descriptor, so that closing it later cannot close an unrelated file.
    """
    for fd in {*LOCKS, *(each.fileno() for each in LISTENERS)} - {-1}:
        with suppress(OSError), Path(os.devnull).open("rb") as null:
            os.dup2(null.fileno(), fd, inheritable=False)


after_fork(_release_inherited)


def use_utf8_output() -> None:
    """Write UTF-8 and plain LF to redirected output on Windows, whose default code page cannot encode most text."""
    if WINDOWS:
        for stream in (sys.stdout, sys.stderr):
            if hasattr(stream, "reconfigure") and not stream.isatty():
                stream.reconfigure(encoding="utf-8", errors=stream.errors, newline="\n")


_INPUT_POLL_S: Final = 0.02


async def read_input_pipe() -> AsyncGenerator[bytes, None]:  # noqa: ASYNC900  (it holds nothing to clean up)
    """Yield the data that arrives on standard input, which must be a pipe, until its end."""
    if sys.platform == "win32":
        # A thread that blocks in a read would also block every other use of the handle, such as loading a DLL.
        with suppress(BrokenPipeError):
            while True:
                available = _winapi.PeekNamedPipe(msvcrt.get_osfhandle(0))[0]
                if available:
                    yield os.read(0, available)  # noqa: ASYNC119  (suppress() has no cleanup)
                await trio.sleep(_INPUT_POLL_S)
    else:
        os.set_blocking(0, False)
        while True:
            await trio.lowlevel.wait_readable(0)
            if not (data := os.read(0, 1 << 16)):
                return
            yield data


# Signals


def shutdown_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that stop a server; SIGHUP is excluded under ``nohup``."""
    if sys.platform == "win32":
        return signal.SIGINT, signal.SIGTERM, signal.SIGBREAK
    ignored = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return (signal.SIGINT, signal.SIGTERM) if ignored else (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def is_hangup(number: int) -> bool:
    """Return whether the signal is SIGHUP, which Windows does not have."""
    return bool(number == getattr(signal, "SIGHUP", None))


def has_terminal() -> bool:
    """Return whether this process has a controlling terminal, whose closing sends SIGHUP; services have none."""
    if sys.platform == "win32":
        return False
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True


@contextmanager
def signal_blocked(number: signal.Signals) -> Iterator[None]:
    """Block a signal during the block; processes started in it inherit the mask. Windows has no signal masks."""
    if sys.platform == "win32":
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, (number,))
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


# Child processes


def python_executable() -> tuple[str, dict[str, str]]:
    """Return this interpreter's program, and the environment variables that it needs.

    In a virtual environment on Windows ``sys.executable`` is a launcher, and pausing it would not pause Python.
    """
    base: str = getattr(sys, "_base_executable", sys.executable)
    if WINDOWS and base != sys.executable:
        return base, {"__PYVENV_LAUNCHER__": sys.executable}
    return sys.executable, {}


def own_process_group() -> dict[str, Any]:
    """Return the ``Popen`` options for a child that does not receive the terminal's Ctrl-C."""
    if sys.platform == "win32":
        return {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
    return {"start_new_session": True}


def set_paused(process: trio.Process, *, paused: bool) -> None:
    """Pause or resume a child process. Does nothing if it has exited."""
    if sys.platform != "win32":
        process.send_signal(signal.SIGSTOP if paused else signal.SIGCONT)
    elif process.poll() is None:
        handle = _winapi.OpenProcess(_winapi.PROCESS_ALL_ACCESS, False, process.pid)
        try:
            ntdll = ctypes.WinDLL("ntdll")
            (ntdll.NtSuspendProcess if paused else ntdll.NtResumeProcess)(ctypes.c_void_p(handle))
        finally:
            _winapi.CloseHandle(handle)


async def request_shutdown(process: trio.Process) -> None:
    """Ask a child process, which may be paused, to shut down cleanly.

    Windows has no SIGTERM between processes, so there the child must stop at the end of its standard input.
    """
    set_paused(process, paused=False)
    if WINDOWS and process.stdin is not None:
        await process.stdin.aclose()
    else:
        process.terminate()


def resolve_command(name: str) -> str:
    """Return the program to pass to ``Popen`` for a command. On Windows ``Popen`` alone does not find ``npm.cmd``."""
    return (shutil.which(name) or name) if WINDOWS else name


CAN_EXEC: Final = not WINDOWS
"""Whether ``exec_command`` and ``start_companion`` are available."""

_PARENT_POLL_S: Final = 0.02


def exec_command(command: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    """Replace this process with ``command``. As in a shell, an executable text file without ``#!`` is a shell script.

    Raises:
        OSError: the program is not found, or cannot be executed.
    """
    assert sys.platform != "win32"
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the command would inherit that.
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(command[0], list(command), environment)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    os.execve("/bin/sh", ["sh", shutil.which(command[0]) or command[0], *command[1:]], environment)


def start_companion(
    service: AbstractContextManager[dict[str, str]], report: Callable[[BaseException], int]
) -> dict[str, str] | int:
    """Enter ``service`` in a forked process, which leaves it when this process exits, even after ``exec_command``.

    Return the value of ``service``. The companion passes any error to ``report``; if it fails to start, return the
    exit code that ``report`` returned. This process must have no threads.

    The companion has its own session, so the terminal's signals do not reach it, and it keeps no inherited descriptor
    but standard error. Where there are pidfds, it is not a child of this process either, so that a command can wait
    for all its children, or kill them.
    """
    assert sys.platform != "win32"
    pid, pidfd = os.getpid(), None
    with suppress(OSError):
        pidfd = libc.open_pidfd(pid)
    reader, writer = os.pipe()
    if child := os.fork():
        os.close(writer)
        if pidfd is not None:
            os.close(pidfd)
            with suppress(ChildProcessError):  # SIGCHLD may be ignored.
                os.waitpid(child, 0)
        with os.fdopen(reader, "rb") as pipe:
            started: dict[str, str] | int = json.loads(pipe.readline() or "1")
        return started

    def reply(value: object) -> None:
        with suppress(BrokenPipeError):
            os.write(writer, json.dumps(value).encode() + b"\n")

    try:
        os.setsid()
        if pidfd is None or not os.fork():
            _close_descriptors(keep={2, writer, pidfd})
            with service as value:
                reply(value)
                if pidfd is not None:
                    select.select([pidfd], [], [])
                while os.getppid() == pid and pidfd is None:
                    time.sleep(_PARENT_POLL_S)
    except (Exception, BaseExceptionGroup) as error:  # noqa: BLE001  (top level: report the error and exit)
        reply(report(error))
    finally:
        os._exit(0)


def _close_descriptors(keep: set[int | None]) -> None:
    """Close all descriptors except ``keep``, and open the null device in place of standard input and output."""
    inherited = {0, 1}
    with suppress(OSError):
        inherited |= {int(each.name) for each in Path("/dev/fd").iterdir()}
    for fd in inherited - keep:
        with suppress(OSError):
            os.close(fd)
    for _ in range(2):
        os.open(os.devnull, os.O_RDWR)


def shell_quote(word: str) -> str:
    """Quote one argument of a command that is printed for the user to copy."""
    if WINDOWS:
        return f'"{word}"' if not word or any(char in " \t&|<>^(),;'" for char in word) else word
    return shlex.quote(word)
