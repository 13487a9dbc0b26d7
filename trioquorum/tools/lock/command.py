"""The wrapper's side of the watchdog: it starts the command, reports the lease, and waits until the group is empty.

``watchdog.py`` protects against a failure of the wrapper. This module protects against a failure of the watchdog: if
``GuardedCommand.run`` ends for any reason before the watchdog has finished, the wrapper kills the group itself.

The wrapper reaps every child of its process, as process 1 of a container must. It therefore needs the process to
itself.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio

from trioquorum.client.lease import Lease
from trioquorum.client.recipes.handles import LockHandle, get_hold
from trioquorum.process.lifecycle import notice
from trioquorum.tools.lock import watchdog
from trioquorum.tools.lock.terminal import handle_suspension, reclaim_terminal
from trioquorum.tools.lock.watchdog import (
    POLL_S,
    Channel,
    Message,
    adopt_orphans,
    encode_message,
    kill_strays,
    signal_group,
    signal_process,
    undo_locale_coercion,
)

GRACE_FRACTION: Final = 0.2
"""Share of the session timeout between SIGTERM and SIGKILL."""

START_FRACTION: Final = 0.3
"""Share of the session timeout that must be left of the lease to start, so that a renewal can precede SIGTERM."""

WATCHDOG_START_TIMEOUT_S: Final = 60.0
KILL_WARNING_S: Final = 5.0
"""The time after which the wrapper reports processes that have survived SIGKILL."""


class GuardedCommand:
    """A command that a watchdog process runs at most once. ``open_command`` creates it."""

    def __init__(self, channel: Channel, process: subprocess.Popen[bytes]) -> None:
        self.is_requested = False
        """True once the watchdog has been asked to start the command."""
        self.is_finished = False
        """True once the watchdog has reported that the group is empty or killed."""
        self.status: int | None = None
        """The exit status of a command that ended under the lock; a negative number is the signal that ended it."""
        self.exec_errno: int | None = None
        """The reason why the program could not be executed."""
        self._channel = channel
        self._watchdog = process
        self._is_ready = self._is_declined = self._is_unreachable = False
        self._group: int | None = None
        self._killed_strays: set[int] = set()
        self._suspended_by: int | None = None
        self._changed = trio.Event()

    @property
    def is_started(self) -> bool:
        """Whether the command has, or may have, begun to run."""
        return self.is_requested and not self._is_declined

    @property
    def has_watchdog(self) -> bool:
        """Whether the watchdog is running and accepts messages."""
        return not (self._channel.is_closed or self._is_unreachable)

    def forward_signal(self, number: int) -> None:
        """Send a signal to the command's group, or prevent the start. A signal handler may call this."""
        self._channel.send(Message.SIGNAL, number)

    async def wait_watchdog_ended(self) -> None:
        """Wait until the watchdog has exited or is unreachable."""
        await self._wait_until(lambda: not self.has_watchdog)

    async def run(self, lease: Lease, handle: LockHandle) -> None:
        """Run the command under a lock. Even if it is cancelled, this returns only when the group is empty."""

        def send_lease() -> None:
            expires_at = 0.0 if get_hold(handle).reason else lease.expires_at  # The session may outlive the lock.
            self._send(Message.LEASE, expires_at, GRACE_FRACTION * lease.timeout_s)

        lease.on_change = send_lease
        try:
            await self._wait_until(lambda: lease.expires_at - lease.clock() > START_FRACTION * lease.timeout_s)
            await trio.lowlevel.checkpoint_if_cancelled()
            self.is_requested = True
            send_lease()
            self._send(Message.START, handle.fencing_token)
            await self._supervise()
        finally:
            lease.on_change = lambda: None
            if self.is_requested:
                with trio.CancelScope(shield=True):
                    await self._end_group(handle.fencing_token)

    async def _supervise(self) -> None:
        """Wait until the watchdog has finished or failed, and meanwhile give the command access to the terminal."""
        while True:
            await self._wait_until(lambda: self.is_finished or not self.has_watchdog or bool(self._suspended_by))
            if self.is_finished or not self.has_watchdog:
                return
            assert self._group is not None
            assert self._suspended_by is not None
            if handle_suspension(self._group, self._suspended_by):
                self._suspended_by = None
                self._send(Message.SIGNAL, signal.SIGCONT)
            elif self._suspended_by in (signal.SIGTTIN, signal.SIGTTOU):
                await trio.sleep(POLL_S)  # No event reports that a running job has moved to the foreground.
            else:
                self._suspended_by = None

    async def _end_group(self, token: int) -> None:
        """Kill the group unless the watchdog has finished, and wait until the group is empty."""
        self._read_reports()  # The id of a group that has finished may belong to unrelated processes by now.
        if not self.is_finished:
            self._kill_group(token)
            self._watchdog.kill()
            await self._wait_until(lambda: self._channel.is_closed)  # A new child reports its group before that.
            self._kill_group(token)
            self.is_finished, self.status = False, None  # A late report would describe the wrapper's own SIGKILL.
        if (group := self._group) is None:
            return
        with trio.move_on_after(KILL_WARNING_S) as waiting:
            await self._wait_empty(group)
        if waiting.cancelled_caught:
            notice(f"waiting for process group {group} and its descendants, of which some have survived SIGKILL")
            await self._wait_empty(group)
        reclaim_terminal(group)

    def _kill_group(self, token: int) -> None:
        if self._group is not None and not self.is_finished:
            signal_group(self._group, signal.SIGKILL)
            if self._channel.is_closed:  # The wrapper adopts the watchdog's orphans, but may have other children too.
                self._killed_strays |= kill_strays(self._group, os.getpid(), token)
            else:
                self._killed_strays |= kill_strays(self._group, self._watchdog.pid)

    async def _wait_empty(self, group: int) -> None:
        while signal_group(group, 0) or any(signal_process(pid, 0) for pid in self._killed_strays):
            with trio.move_on_after(POLL_S):  # Only the exit of this process's own children is reported.
                await self._changed.wait()

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._changed.wait()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def _send(self, kind: Message, *values: object) -> None:
        if not self._channel.send(kind, *values):
            self._is_unreachable = True
        self._notify()

    def _read_reports(self) -> None:
        for kind, *values in self._channel.receive():
            match kind:
                case Message.READY:
                    self._is_ready = True
                case Message.FORKED:
                    (self._group,) = values
                case Message.NOT_STARTED:
                    self._is_declined = True
                case Message.EXEC_FAILED:
                    (self.exec_errno,) = values
                case Message.SUSPENDED:
                    (self._suspended_by,) = values
                case Message.KILLED:
                    self._killed_strays.update(values)
                case Message.ENDED:
                    self.is_finished, self.status = True, values[0]
        self._notify()

    async def _receive_reports(self) -> None:
        while not self._channel.is_closed:
            await trio.lowlevel.wait_readable(self._channel.socket)
            self._read_reports()

    async def _reap_children(self, child_events: AsyncIterator[int]) -> None:
        async for _ in child_events:
            with suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:  # noqa: ASYNC222  (it does not block)
                    pass
            self._notify()

    async def _prepare(self, words: Sequence[str]) -> None:
        """Send the command to the watchdog, and wait until the watchdog is ready or has failed.

        The words are not arguments of the watchdog, so that ``pkill -f`` with the command's name does not kill it.
        """
        unsent = encode_message(Message.COMMAND, *(os.fsencode(word).hex() for word in words))
        with trio.move_on_after(WATCHDOG_START_TIMEOUT_S), suppress(ConnectionError):
            while unsent:
                await trio.lowlevel.wait_writable(self._channel.socket)
                unsent = unsent[self._channel.socket.send(unsent) :]
            await self._wait_until(lambda: self._is_ready or not self.has_watchdog)
        self._is_unreachable = bool(unsent) or not self._is_ready


@asynccontextmanager
async def open_command(words: Sequence[str]) -> AsyncIterator[GuardedCommand]:
    """Start a watchdog for the command ``words``. It starts before the wait for the lock, to shorten the handover."""
    adopt_orphans()
    undo_locale_coercion()
    ours, theirs = socket.socketpair()
    with ours, trio.open_signal_receiver(signal.SIGCHLD) as child_events:
        with theirs:
            command = GuardedCommand(Channel(ours), _start_watchdog(theirs))
        async with trio.open_nursery() as nursery:
            # ``run`` needs both tasks to end the group, even after a cancellation.
            helpers = trio.CancelScope(shield=True)

            async def run_helpers() -> None:
                with helpers:
                    async with trio.open_nursery() as tasks:
                        tasks.start_soon(command._receive_reports)
                        tasks.start_soon(command._reap_children, child_events)

            nursery.start_soon(run_helpers)
            try:
                await command._prepare(words)
                yield command
            finally:
                helpers.cancel()


def _start_watchdog(channel: socket.socket) -> subprocess.Popen[bytes]:
    """Start a watchdog with all signals blocked. It inherits the caller's descriptors, to pass them to the command."""
    channel.set_inheritable(True)
    arguments = [sys.executable, "-S", "-P", watchdog.__file__, str(channel.fileno())]
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        return subprocess.Popen(arguments, close_fds=False, process_group=0)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
