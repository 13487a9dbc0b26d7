"""The life of a trioquorum process: it runs until a signal, and ends with an exit code and a line that says why.

``until_signalled`` is the top task of every server, and ``print_error`` its end. Every Python process that a server or
``trioquorum ensemble`` needs is started by ``start_python``.
"""

import contextlib
import errno
import gc
import os
import resource
import signal
import sys
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable
from enum import IntEnum
from typing import Any, Final

import trio

from trioquorum.errors import ConfigError, CorruptLog, CorruptSnapshot, DiskFailed, StorageError, leaves
from trioquorum.invariants import InvariantViolation
from trioquorum.process.huge_pages import collapse_memory
from trioquorum.transport import Address

# Exit codes (config §9), and the line that explains an error


class Exit(IntEnum):
    """ZooKeeper's exit codes, as far as we have a use for them."""

    FINISHED = 0
    UNEXPECTED = 1
    CONFIG = 2
    DATA_DIR = 3
    STORAGE = 10
    PORT = 14


def explain(error: BaseException) -> tuple[Exit, str]:
    """The exit code for ``error``, and one line that says what happened and what to do.

    Of an exception group the weightiest error counts: a broken safety rule, then a failed disk, then the rest in the
    order in which they are inside.
    """
    return _explain(min(leaves(error), key=_rank))


def _rank(error: BaseException) -> int:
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
            return Exit.DATA_DIR, f"{_text(error.filename)}: {error.strerror}; correct that or name another place"
    return Exit.UNEXPECTED, f"stopped by an unexpected {type(error).__name__}: {_line(error)}"


def _port(error: OSError) -> str:
    if error.filename is None:
        return f"a port is already in use: {_line(error)}; stop what listens there or choose another"
    address = Address.parse(_text(error.filename))
    match error.errno:
        case errno.EADDRINUSE:
            return f"port {address.port} of {address.host} is already in use; stop what listens there or choose another"
        case errno.EACCES | errno.EPERM:
            return f"port {address.port} of {address.host} is not for this user; choose one above 1023"
        case errno.EADDRNOTAVAIL:
            return f"{address.host} is not an address of this machine; correct {address} in the configuration"
    return f"cannot listen on {address}: {error.strerror}; choose another address"


def _text(filename: object) -> str:
    return filename.decode(errors="replace") if isinstance(filename, bytes) else str(filename)


def _line(error: BaseException) -> str:
    return " ".join(str(error).split()) or type(error).__name__


# Signals. SIGHUP ends a server only if it has a terminal; no configuration is ever reloaded.


def signals_that_end() -> tuple[signal.Signals, ...]:
    """Those to wait for; under ``nohup`` SIGHUP is none of them."""
    ignored = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return (signal.SIGINT, signal.SIGTERM) if ignored else (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def has_terminal() -> bool:
    """Whether this process ends with a terminal; services have none."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True


async def next_end(signals: AsyncIterator[int], *, terminal: bool) -> int:
    """The next signal that ends the server. Without a ``terminal`` SIGHUP does not."""
    while True:
        number = await anext(signals)
        if terminal or number != signal.SIGHUP:
            return number


# Child processes


def environment() -> dict[str, str]:
    """Variables with which ``python -m`` finds modules where this process does.

    By default it looks into the working directory first. In a checkout it would mix the sources there with the compiled
    modules of what is installed.
    """
    return os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "PYTHONSAFEPATH": "1"}


async def start_python(*arguments: str, **options: Any) -> trio.Process:
    """A process of this Python; ``options`` are those of ``subprocess.Popen``.

    Raises:
        OSError: the system does not let us.
    """
    return await trio.lowlevel.open_process([sys.executable, *arguments], env=environment(), **options)


async def wait_or_kill(process: trio.Process, patience_s: float) -> None:
    """Wait until ``process`` has ended, and kill it when that takes longer."""
    with trio.move_on_after(patience_s):
        await process.wait()
        return
    process.kill()
    await process.wait()


# Running

STOP_TIMEOUT_S: Final = 5.0
FAREWELL_S: Final = 2.0
GC_THRESHOLDS: Final = (20_000, 20, 50)


def collect_seldom() -> None:
    """For the process of a server, which makes hardly any cycles: by default a sixth of its time goes into looking.

    A batch of writes has thousands of objects under way, so the collector would run in the middle of each.
    """
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


def allow_many_files() -> None:
    """For the process of a server: open as many files, connections among them, as the system lets it.

    Services are started with a low limit for the sake of old programs, and are meant to raise it.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        # Some systems name a hard limit that they do not grant.
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


async def until_signalled(
    run: Callable[[], Awaitable[object]],
    stop_timeout_s: float = STOP_TIMEOUT_S,
    farewell: Callable[[], Awaitable[object]] | None = None,
    meanwhile: Callable[[], Awaitable[object]] | None = None,
) -> None:
    """Run until SIGINT or SIGTERM cancel it; SIGTERM leaves ``farewell`` up to ``FAREWELL_S`` before.

    ``meanwhile`` runs concurrently, and may end sooner.
    So does SIGHUP where there is a terminal; elsewhere it changes nothing.

    A second signal, or ``stop_timeout_s`` without an end after the first, ends the process.
    """
    async with trio.open_nursery() as nursery:
        scope = trio.CancelScope()

        async def work() -> None:
            with scope:
                await run()
            nursery.cancel_scope.cancel(reason="the server ended")

        async def leave(number: int) -> None:
            if farewell is not None and number != signal.SIGINT:
                with trio.move_on_after(FAREWELL_S):
                    await farewell()
            scope.cancel(reason="signal")
            await trio.lowlevel.checkpoint()

        terminal = has_terminal()
        with trio.open_signal_receiver(*signals_that_end()) as signals:
            nursery.start_soon(work, name="peer")
            nursery.start_soon(collapse_memory, name="huge pages")
            if meanwhile is not None:
                nursery.start_soon(meanwhile, name="background")
            number = await next_end(signals, terminal=terminal)
            nursery.start_soon(leave, number, name="shutdown")
            with trio.move_on_after(stop_timeout_s):
                await next_end(signals, terminal=terminal)
            # The work still runs, or this task would have been cancelled. Nothing acknowledged can be lost by leaving:
            # what was acknowledged is on disk.
            notice("did not stop in time; leaving anyway")
            os._exit(Exit.UNEXPECTED)


def notice(line: str) -> None:
    """Write a line to stderr."""
    print(f"trioquorum: {line}", file=sys.stderr)


def print_error(error: BaseException) -> Exit:
    """Write what happened to stderr; the exit code."""
    code, line = explain(error)
    if code is Exit.UNEXPECTED:
        traceback.print_exception(error)
    notice(line)
    return code
