"""Process lifecycle: run until a signal arrives, then exit with a code and a one-line explanation.

``run_until_signalled`` is the root task of every server, and ``print_error`` reports how it failed. ``start_python``
starts every child process of a server or of ``trioquorum ensemble``.
"""

import errno
import gc
import os
import signal
import sys
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable
from enum import IntEnum
from pathlib import Path
from typing import Any, Final

import trio

from trioquorum.errors import ConfigError, CorruptLog, CorruptSnapshot, DiskFailed, StorageError, leaves
from trioquorum.invariants import InvariantViolation
from trioquorum.server.process.huge_pages import collapse_memory
from trioquorum.server.process.output import QueuedStream
from trioquorum.system.platforms.files import describe_write_error
from trioquorum.system.platforms.processes import has_terminal, is_hangup, python_executable, shutdown_signals
from trioquorum.transport import Address

# Exit codes and error messages


class Exit(IntEnum):
    """The subset of ZooKeeper's ``ExitCode`` that trioquorum uses."""

    FINISHED = 0
    UNEXPECTED = 1
    CONFIG = 2
    DATA_DIR = 3
    STORAGE = 10
    PORT = 14


def explain(error: BaseException) -> tuple[Exit, str]:
    """Return the exit code for ``error`` and a one-line message that says what happened and what to do.

    In an exception group the most severe error wins: an invariant violation, then a storage error, then the rest in
    order.
    """
    return _explain(min(leaves(error), key=_severity))


def _severity(error: BaseException) -> int:
    match error:
        case InvariantViolation():
            return 0
        case StorageError():
            return 1
        case ConfigError() | OSError():
            return 2
        case Exception():
            return 3
    return 4


def _explain(error: BaseException) -> tuple[Exit, str]:
    match error:
        case ConfigError():
            return Exit.CONFIG, _line(error)
        case CorruptLog() | CorruptSnapshot() | DiskFailed():
            return Exit.STORAGE, _line(error)
        case StorageError():
            return Exit.DATA_DIR, _line(error)
        case InvariantViolation():
            return Exit.UNEXPECTED, f"a safety rule broke, so this server stopped: {_line(error)}"
        case OSError() if "://" in str(error.filename) or error.errno == errno.EADDRINUSE:
            return Exit.PORT, _port(error)
        case OSError() if error.filename is not None:
            cause = describe_write_error(Path(_text(error.filename)), error)
            return Exit.DATA_DIR, f"{_text(error.filename)}: {cause}; fix that or choose a different location"
        case OSError() if error.errno == errno.ENOSPC:
            return Exit.DATA_DIR, f"{error.strerror}; free some space or choose a different location"
    return Exit.UNEXPECTED, f"stopped by an unexpected {type(error).__name__}: {_line(error)}"


def _port(error: OSError) -> str:
    if error.filename is None:
        return f"a port is already in use: {_line(error)}; stop what listens there or choose another"
    address = Address.parse(_text(error.filename))
    match error.errno:
        case errno.EADDRINUSE:
            return f"port {address.port} of {address.host} is already in use; stop what listens there or choose another"
        case errno.EACCES | errno.EPERM:
            return f"port {address.port} of {address.host} requires privileges; choose one above 1023"
        case errno.EADDRNOTAVAIL:
            return f"{address.host} is not an address of this machine; correct {address} in the configuration"
        case errno.EINVAL if address.scheme == "wss":
            return f"cannot listen on {address}: {error.strerror}, or pass --link-certificate"
    return f"cannot listen on {address}: {error.strerror}; choose another address"


def _text(filename: object) -> str:
    return filename.decode(errors="replace") if isinstance(filename, bytes) else str(filename)


def _line(error: BaseException) -> str:
    return " ".join(str(error).split()) or type(error).__name__


# Signals. SIGHUP stops a server only if it has a terminal; it never reloads the configuration.


async def next_shutdown_signal(signals: AsyncIterator[int], *, terminal: bool) -> int:
    """Wait for the next shutdown signal and return it. SIGHUP is ignored without a ``terminal``."""
    while True:
        number = await anext(signals)
        if terminal or not is_hangup(number):
            return number


# Child processes


def environment() -> dict[str, str]:
    """Return the environment in which a child ``python -m`` imports the same modules as this process.

    By default it searches the working directory first. In a checkout that would mix the sources with the installation's
    compiled modules.
    """
    return os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "PYTHONSAFEPATH": "1"}


async def start_python(*arguments: str, **options: Any) -> trio.Process:
    """Start a child process of this interpreter; ``options`` are passed to ``subprocess.Popen``.

    Raises:
        OSError: the process cannot be created.
    """
    python, variables = python_executable()
    return await trio.lowlevel.open_process([python, *arguments], env=environment() | variables, **options)


async def wait_or_kill(process: trio.Process, timeout_s: float) -> None:
    """Wait for ``process`` to exit, and kill it when the timeout expires."""
    with trio.move_on_after(timeout_s):
        await process.wait()
        return
    process.kill()
    await process.wait()


# Running

STOP_TIMEOUT_S: Final = 7.0
SHUTDOWN_HOOK_TIMEOUT_S: Final = 4.0
GC_THRESHOLDS: Final = (20_000, 20, 50)


def tune_gc() -> None:
    """Tune the garbage collector for a server, which creates few cycles; the defaults cost a sixth of its CPU time.

    A batch of writes has thousands of live objects, so a collection would run in the middle of each batch.
    """
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


async def run_until_signalled(
    run: Callable[[], Awaitable[object]],
    stop_timeout_s: float = STOP_TIMEOUT_S,
    shutdown_hook: Callable[[], Awaitable[object]] | None = None,
    meanwhile: Callable[[], Awaitable[object]] | None = None,
) -> None:
    """Call ``run`` and cancel it on SIGINT or SIGTERM, or on SIGHUP if the process has a terminal.

    Except on SIGINT, the shutdown hook runs first, with a timeout. ``meanwhile`` runs concurrently and may finish
    earlier.

    A second signal, or a shutdown that exceeds ``stop_timeout_s``, terminates the process immediately.
    """
    async with trio.open_nursery() as nursery:
        scope = trio.CancelScope()

        async def work() -> None:
            with scope:
                await run()
            nursery.cancel_scope.cancel(reason="the server ended")

        async def shut_down(number: int) -> None:
            if shutdown_hook is not None and number != signal.SIGINT:
                with trio.move_on_after(SHUTDOWN_HOOK_TIMEOUT_S):
                    await shutdown_hook()
            scope.cancel(reason="signal")
            await trio.lowlevel.checkpoint()

        terminal = has_terminal()
        with trio.open_signal_receiver(*shutdown_signals()) as signals:
            nursery.start_soon(work, name="peer")
            nursery.start_soon(collapse_memory, name="huge pages")
            if meanwhile is not None:
                nursery.start_soon(meanwhile, name="background")
            number = await next_shutdown_signal(signals, terminal=terminal)
            nursery.start_soon(shut_down, number, name="shutdown")
            with trio.move_on_after(stop_timeout_s) as timeout:
                await next_shutdown_signal(signals, terminal=terminal)
            # The server is still running, or this task would have been cancelled. Exiting is safe: every acknowledged
            # write is on disk.
            if timeout.cancelled_caught:
                notice("did not stop in time; exiting anyway")
            else:
                notice("received a second signal; exiting immediately")
            if isinstance(sys.stderr, QueuedStream):
                sys.stderr.queue.drain()
            os._exit(Exit.UNEXPECTED)


def notice(line: str) -> None:
    """Write a line to stderr."""
    print(f"trioquorum: {line}", file=sys.stderr)


def print_error(error: BaseException) -> Exit:
    """Report ``error`` on stderr and return the exit code."""
    code, line = explain(error)
    if code is Exit.UNEXPECTED:
        traceback.print_exception(error)
    notice(line)
    return code
