"""``python -m tests.kit.crashing ORDERS …``: run ``trioquorum`` in a process that kills itself at a named crash point.

The file ORDERS, if it exists, names the point and the pass (``snapshot.unnamed 1``). On reaching it, the process
renames the file to ``<ORDERS>.done`` and sends itself SIGKILL, without any cleanup or flush. The points are in
subclasses of the real disk, so the server has no hooks for them.

``append.stalled`` does not kill: it stalls the disk until ORDERS is deleted.
"""

import functools
import inspect
import os
import signal
import sys
import time
from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final

from trioquorum import cli
from trioquorum.server.peer import environment
from trioquorum.server.storage import disk as disk_module
from trioquorum.server.storage.async_log_file import NowaitFile, write
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.disk import RealDisk
from trioquorum.server.storage.disk_interface import AppendFile

RUNNING: Final = (
    ("append.torn", "append.unflushed", "append.flushed")
    + ("roll.closed", "roll.begun")
    + ("snapshot.writing", "snapshot.unnamed", "snapshot.named")
    + ("purge.next",)
)  # fmt: skip
"""Crash points of a serving peer, while clients write and snapshots are due."""

STARTING: Final = ("start.reading", "start.cutting", "start.cut")
"""Crash points during startup: while the files are read, and before and after the log's tail is truncated."""

EPOCHS: Final = ("epoch.accepting", "epoch.accepted", "epoch.beginning", "epoch.begun")
"""Crash points of an election: before and after the renames of acceptedEpoch, then of currentEpoch."""

TRUNCATING: Final = ("truncate.cutting", "truncate.cut")
"""Crash points of a TRUNC: before and after the log is truncated."""

TAKING_OVER: Final = ("takeover.unnamed", "takeover.named")
"""Crash points of a SNAP: before and after the leader's snapshot is renamed into place."""

POINTS: Final = (*RUNNING, *STARTING, *EPOCHS, *TRUNCATING, *TAKING_OVER)

_EPOCH_FILES: Final = {
    "acceptedEpoch": ("epoch.accepting", "epoch.accepted"),
    "currentEpoch": ("epoch.beginning", "epoch.begun"),
}

_doing: ContextVar[str] = ContextVar("_doing", default="")


class _Orders:
    """The crash point that the file ORDERS requests."""

    def __init__(self) -> None:
        self.path = Path()
        self._passes = 0

    def due(self, point: str) -> bool:
        """Count a pass of ``point``, and return whether the process must crash now."""
        try:
            ordered, at_pass = self.path.read_text().split()
        except FileNotFoundError:
            return False
        if ordered != point:
            return False
        self._passes += 1
        return self._passes >= int(at_pass)

    def die(self) -> None:
        """Mark the request as done, and kill this process."""
        self.path.rename(f"{self.path}.done")
        os.kill(os.getpid(), signal.SIGKILL)

    def reached(self, point: str) -> None:
        """Kill this process if a crash is due at ``point``."""
        if self.due(point):
            self.die()


_orders = _Orders()


class CrashingDisk(RealDisk):
    """A real disk with crash points."""

    async def read_at(self, name: str, at: int, size: int) -> bytes:
        if _doing.get() == "start":
            _orders.reached("start.reading")
        return await super().read_at(name, at, size)

    async def create(self, name: str) -> AppendFile:
        file = await super().create(name)
        _orders.reached("roll.begun")
        return file

    async def truncate(self, name: str, size: int) -> None:
        before, after = {"start": ("start.cutting", "start.cut"), "truncate": TRUNCATING}.get(_doing.get(), ("", ""))
        _orders.reached(before)
        await super().truncate(name, size)
        _orders.reached(after)

    async def remove(self, name: str) -> None:
        await super().remove(name)
        if _doing.get() == "purge":
            _orders.reached("purge.next")

    def _rename_into_place(self, temporary: Path, name: str) -> None:
        before, after = _EPOCH_FILES.get(name, (f"{_doing.get()}.unnamed", f"{_doing.get()}.named"))
        _orders.reached(before)
        super()._rename_into_place(temporary, name)
        _orders.reached(after)


class _CrashingNowaitFile(NowaitFile):
    def flush(self) -> None:
        data = self._data
        while _orders.due("append.stalled"):
            time.sleep(0.01)
        if _orders.due("append.torn"):
            write(self._fd, data[: len(data) // 2], self.size)
            _orders.die()
        if _orders.due("append.unflushed"):
            write(self._fd, data, self.size)
            _orders.die()
        if _orders.due("append.flushed"):
            write(self._fd, data, self.size)
            os.fdatasync(self._fd)
            _orders.die()
        super().flush()


class _CrashingAppendFile(disk_module._RealAppendFile):
    async def aclose(self) -> None:
        await super().aclose()
        if _doing.get() == "snapshot":
            _orders.reached("roll.closed")


class _CrashingStream(disk_module._StreamFile):
    async def write(self, chunk: bytes) -> None:
        await super().write(chunk)
        if _doing.get() == "snapshot":
            await self.drain()  # The crash must leave a partial file, even of a snapshot that is smaller than a piece.
            _orders.reached("snapshot.writing")


def _told(name: str, what: str) -> None:
    """Wrap the ``Database`` method ``name`` to record ``what`` as the current operation, also for its threads."""
    method: Callable[..., Any] = getattr(Database, name)

    @functools.wraps(method)
    async def knowing(*args: Any, **more: Any) -> Any:
        token = _doing.set(what)
        try:
            return await method(*args, **more)
        finally:
            _doing.reset(token)

    setattr(Database, name, staticmethod(knowing) if inspect.ismethod(method) else knowing)


def main() -> None:
    """Run the command line with disks that have crash points."""
    _orders.path = Path(sys.argv.pop(1))
    replaced: tuple[tuple[Any, str, Any], ...] = (
        (environment, "RealDisk", CrashingDisk),
        (disk_module, "NowaitFile", _CrashingNowaitFile),
        (disk_module, "_RealAppendFile", _CrashingAppendFile),
        (disk_module, "_StreamFile", _CrashingStream),
    )
    for owner, name, ours in replaced:
        setattr(owner, name, ours)
    _told("load", "start")
    _told("take_snapshot", "snapshot")
    _told("purge", "purge")
    _told("truncate", "truncate")
    _told("replace", "takeover")
    cli.main()


if __name__ == "__main__":
    main()
