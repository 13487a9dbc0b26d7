"""Runs the instance of a data directory in a thread of whichever worker process holds the directory's lock.

The other workers are on standby (``embedding/standby.py``). They are clients of the holder, and try the lock whenever
they have no connection to it, so one of them takes over when that process ends.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from anyio.abc import ByteStream

from trioquorum.client.servers import Server
from trioquorum.embedding.instance import Instance, InstanceConfig, is_disk_full
from trioquorum.embedding.standby import PORT_FILE, HolderMonitor
from trioquorum.embedding.status import ClusterStatus
from trioquorum.errors import ConnectFailed, StorageError, first_cause
from trioquorum.events import Events
from trioquorum.peer.run import Surroundings
from trioquorum.portable import lock_file, open_file, unlock_file
from trioquorum.process.program_log import LOGGER, log_events
from trioquorum.process.trio_thread import ThreadEnded, TrioThread
from trioquorum.transport import LOOPBACK

LOCK_RETRY_DELAY_S: Final = 0.1
RETRY_DELAY_S: Final = 1.0
STOP_DELAY_S: Final = 0.1
"""Time for the successor of a lock that this instance has released to confirm its lease, before a handover."""

LOCK_FILE: Final = "cluster.lock"
SIZE_FILE: Final = "cluster-size"
"""Versions that cannot resize refuse a directory unless this file holds the length of their list."""

_STARTING: Final = "this instance is starting"


class InstanceHost:
    """The thread of one worker. Its methods may be called from any thread."""

    def __init__(self, config: InstanceConfig) -> None:
        self._config = config
        self._folder = config.server.data_dir
        self._instance: Instance | None = None
        self._holder: HolderMonitor | None = None
        self._unavailable = _STARTING
        self._written: dict[str, str] = {}
        self._failure: BaseException | None = None
        self._started = False
        self._thread = TrioThread[None]("trioquorum cluster", self._on_ended)

    def start(self) -> None:
        """Start the thread, and raise any error of the first start of the instance."""
        self._thread.start(self._main)

    def stop(self) -> None:
        """Stop the instance, if this worker runs it, and the thread."""
        if self._instance is not None and self._instance.peer_address is not None:
            with suppress(ThreadEnded):
                self._thread.run(partial(trio.sleep, STOP_DELAY_S))
        self._thread.stop()

    def _on_ended(self, failure: BaseException | None) -> None:
        self._failure = failure
        self._unavailable = f"this instance has stopped{f': {failure}' if failure else ''}"
        if failure is not None:
            LOGGER.error("the embedded peer has stopped", exc_info=failure)

    def status(self) -> ClusterStatus:
        """Return the latest status of the instance, whichever process runs it."""
        source = self._instance or self._holder
        return ClusterStatus(me=self._config.me, waiting_for=self._unavailable) if source is None else source.status

    def port(self) -> int:
        """Return the loopback port for clients.

        Raises:
            ConnectFailed: no process is known to run this instance.
        """
        instance, holder = self._instance, self._holder
        if instance is not None and instance.address is not None:
            return instance.address.port
        if holder is not None and (port := holder.port):
            return port
        raise ConnectFailed(f"the embedded peer is unavailable: {self.status().waiting_for}")

    async def dial(self) -> ByteStream:
        """Connect to the local peer, or else to the gateway, which relays to another member."""
        if self._failure is not None:
            raise ConnectFailed(f"the embedded peer has stopped: {self._failure}")
        instance, holder, peer_port = self._instance, self._holder, 0
        if instance is not None and (address := instance.peer_address) is not None:
            peer_port = address.port
        elif holder is not None:
            peer_port = holder.peer_port
            with suppress(ThreadEnded):
                self._thread.call_soon(holder.recheck)
        if peer_port:
            with suppress(OSError):
                return await Server(LOOPBACK, peer_port)()
        return await Server(LOOPBACK, self.port())()

    async def _main(self, *, task_status: trio.TaskStatus[None]) -> None:
        def report_started() -> None:
            if not self._started:
                self._started = True
                task_status.started()

        fd = await self._open_lock_file(report_started)
        try:
            await self._stand_by(fd, report_started)
            try:
                while True:
                    try:
                        await self._run_instance(report_started)
                    except* OSError as errors:
                        if not self._started:
                            raise
                        LOGGER.warning("cannot take over the embedded peer yet: %s", first_cause(errors))
                    await trio.sleep(RETRY_DELAY_S)
            finally:
                unlock_file(fd)  # A forked child shares the lock, so closing the descriptor would not release it.
        finally:
            os.close(fd)

    async def _open_lock_file(self, report_started: Callable[[], object]) -> int:
        folder = self._folder
        await trio.lowlevel.checkpoint()
        while True:
            try:
                folder.mkdir(parents=True, exist_ok=True)
                return open_file(folder / LOCK_FILE, os.O_RDWR | os.O_CREAT)
            except OSError as error:
                if not is_disk_full(error):
                    raise StorageError(f"{folder} cannot be used: {error.strerror}; choose another data_dir") from None
            if not self._started:
                self._unavailable = f"the disk of {folder} is full"
                LOGGER.warning("waiting for free space: the disk of %s is full", folder)
                report_started()
            await trio.sleep(RETRY_DELAY_S)

    async def _stand_by(self, fd: int, report_started: Callable[[], object]) -> None:
        """Wait for the lock, and meanwhile copy the status of its holder.

        Raises:
            ConfigError: the holder is another member.
        """
        self._unavailable = _STARTING
        await trio.lowlevel.checkpoint()
        try:
            while not _try_lock(fd):
                self._holder = self._holder or HolderMonitor(self._config, report_started)
                retry_at = trio.current_time() + LOCK_RETRY_DELAY_S
                await self._holder.follow()
                await trio.sleep_until(retry_at)
        finally:
            self._holder = None

    async def _run_instance(self, report_started: Callable[[], object]) -> None:
        events, port_file = Events(), self._folder / PORT_FILE
        log_events(events, self._config.me)
        port_file.unlink(missing_ok=True)
        self._written.clear()
        self._instance = instance = Instance(self._config, events, Surroundings(), self._write_files)
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(instance.run, name="instance")
                report_started()
        finally:
            self._instance = None
            port_file.unlink(missing_ok=True)

    def _write_files(self) -> None:
        """Update the files for other processes. On a full disk the next round tries again."""
        instance = self._instance
        assert instance is not None
        assert instance.address is not None
        files, roster = {PORT_FILE: str(instance.address.port)}, instance.peer_report().roster
        if roster is not None:
            is_founder = not roster.version and self._config.me in roster.voters
            files[SIZE_FILE] = f"{len(roster.seats)}{'' if is_founder else ' (resized by a newer trioquorum)'}"
        for name, text in files.items():
            if self._written.get(name) != text:
                unfinished = self._folder / f"{name}.tmp"
                try:
                    unfinished.write_text(f"{text}\n", encoding="utf-8")
                    unfinished.replace(self._folder / name)
                    self._written[name] = text
                except OSError as error:
                    if not is_disk_full(error):
                        raise
                    instance.obstacle = f"the disk of {self._folder} is full"


def _try_lock(fd: int) -> bool:
    try:
        lock_file(fd)
    except BlockingIOError:
        return False
    return True
