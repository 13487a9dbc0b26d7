"""The watchdog process, which runs a command and ends it before the lease of its lock ends.

The process that holds the lock (the *wrapper*) cannot be relied on to stop the command, because it may be killed or
stopped. The command must therefore end unless the wrapper keeps reporting a later end of the lease::

    wrapper ── watchdog ── command ── the command's children

The wrapper, the watchdog and the command each have a process group, so a signal to one group spares the others.

====================================  =======  ==========================================
event                                 SIGTERM  SIGKILL
====================================  =======  ==========================================
only the grace period is left         at once  at the end of the lease
the wrapper dies                      at once  at the end of the lease
the command ends and leaves children  soon     after the grace period, within the lease
====================================  =======  ==========================================

A *stray* is a descendant of the command that has left the group but not the session, as GNU ``timeout`` does. On Linux,
strays get the signals in the table too, and the group counts as empty only when they are gone.

The watchdog exits when the group is empty or has been sent SIGKILL. It never blocks on the wrapper, and it keeps all
signals but SIGCHLD blocked, so that a signal to every process of a service does not end it before the command.

This file runs as a script that imports only the standard library, which keeps the process small. Its argument is the
descriptor of a socket to the wrapper, whose side is in ``command.py``.
"""

import ctypes
import errno
import json
import math
import os
import select
import shutil
import signal
import socket
import sys
import time
from contextlib import suppress
from enum import StrEnum
from typing import Any, Final, NoReturn

TOKEN_VARIABLE: Final = "TRIOQUORUM_FENCING_TOKEN"

POLL_S: Final = 0.5
"""The longest sleep while a command runs. No timer reports that the machine has resumed from a suspend."""

LINGER_S: Final = 1.0
"""How long the children of an ended command may finish by themselves, as ``tee`` does in ``exec > >(tee log)``."""

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


class Message(StrEnum):
    """The kinds of message between the wrapper and the watchdog. Each is one line of JSON: the kind, then values."""

    # To the watchdog
    COMMAND = "command"  # the words of the command, in hexadecimal
    LEASE = "lease"  # the end of the lease on the clock of ``elapsed_s``, and the grace period
    START = "start"  # the fencing token
    SIGNAL = "signal"  # the number of a signal to forward

    # To the wrapper
    READY = "ready"
    FORKED = "forked"  # the id of the command's process group
    NOT_STARTED = "not started"  # a signal has arrived, or the lease is about to end
    EXEC_FAILED = "exec failed"  # the errno
    SUSPENDED = "suspended"  # the number of the signal that has stopped the command
    KILLED = "killed"  # the ids of the strays that have been sent SIGKILL
    ENDED = "ended"  # the command's exit status, or None if the watchdog has ended the command


class Watchdog:
    """Runs one command for the wrapper at the other end of ``channel``."""

    def __init__(self, channel: "Channel") -> None:
        self._channel = channel
        self._words: list[bytes] = []
        self._expires_at, self._grace_s = -math.inf, 0.0
        self._is_signalled = False
        self._group: int | None = None
        self._status: int | None = None
        self._lingers_until = math.inf
        self._is_aborted = False  # SIGTERM was sent while the command was still running.
        self._kill_at = math.inf  # finite once SIGTERM has been sent
        self._child_events, writer = os.pipe()
        os.set_blocking(writer, False)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        adopt_orphans()

    def run(self) -> None:
        """Serve the wrapper until the command's group is empty or killed, or the wrapper leaves before the start."""
        self._channel.send(Message.READY)
        while self._group is None:
            if self._channel.is_closed:
                return
            self._handle_messages(None)
        is_empty = False
        try:
            while not (is_empty := self._check_group(self._group)) and elapsed_s() < self._kill_deadline:
                due = self._kill_deadline if self._kill_at < math.inf else self._expires_at - self._grace_s
                self._handle_messages(max(0.0, min(POLL_S, due - elapsed_s())))
        finally:
            if not is_empty:
                signal_group(self._group, signal.SIGKILL)
                self._channel.send(Message.KILLED, *kill_strays(self._group, os.getpid()))
        self._channel.send(Message.ENDED, None if self._is_aborted else self._status)

    @property
    def _kill_deadline(self) -> float:
        return min(self._kill_at, self._expires_at)

    @property
    def _is_lease_ending(self) -> bool:
        return elapsed_s() >= self._expires_at - self._grace_s

    def _handle_messages(self, timeout_s: float | None) -> None:
        """Wait for a message, an event of a child or the timeout, and then act on all messages."""
        poll = select.poll()
        poll.register(self._child_events, select.POLLIN)
        if not self._channel.is_closed:
            poll.register(self._channel.socket, select.POLLIN)
        if self._child_events in dict(poll.poll(None if timeout_s is None else 1000 * timeout_s)):
            os.read(self._child_events, 4096)
        token = None
        for kind, *values in self._channel.receive():
            match kind:
                case Message.COMMAND:
                    self._words = [bytes.fromhex(word) for word in values]
                case Message.LEASE:
                    self._expires_at, self._grace_s = values
                case Message.START:
                    (token,) = values
                case Message.SIGNAL if self._group is None:
                    self._is_signalled = True
                case Message.SIGNAL if self._group is not None:
                    signal_group(self._group, values[0])
        if token is not None and not self._channel.is_closed:
            self._start(token)

    def _start(self, token: int) -> None:
        if not (pid := os.fork()):
            try:
                self._exec(token)
            except OSError as error:
                self._channel.send(Message.EXEC_FAILED, error.errno)
            finally:
                os._exit(1)
        self._group = pid
        with suppress(OSError):  # The child does the same, because either process may run first.
            os.setpgid(pid, pid)

    def _exec(self, token: int) -> NoReturn:
        """Replace the forked child with the command.

        The child reports its group itself, so the wrapper knows the group even if the watchdog is killed at this point.
        """
        os.setpgid(0, 0)
        _set_process_option(_PR_SET_PDEATHSIG, signal.SIGKILL)  # This helps if the wrapper is killed as well.
        is_reported = self._channel.send(Message.FORKED, os.getpid())
        environment = os.environ | {TOKEN_VARIABLE: str(token)}
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the command would inherit that.
            signal.signal(number, signal.SIG_DFL)
        if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, [])
        if self._is_signalled or self._is_lease_ending or not is_reported:
            self._channel.send(Message.NOT_STARTED)
            os._exit(1)
        program, *arguments = self._words
        try:
            os.execvpe(program, self._words, environment)
        except OSError as error:
            if error.errno != errno.ENOEXEC:
                raise
        # As in a shell, an executable file without "#!" is a shell script.
        os.execve("/bin/sh", [b"sh", shutil.which(program) or program, *arguments], environment)

    def _check_group(self, group: int) -> bool:
        """Send SIGTERM to the group if that is due, and reap children. Return whether the group is empty."""
        # The lease is checked first: after a pause, it is unknown whether the command ended in time.
        if self._status is None and not self._is_aborted and (self._channel.is_closed or self._is_lease_ending):
            self._is_aborted = True
            self._terminate(group, self._expires_at)
        has_children = True
        try:
            while (child := os.waitpid(-1, os.WNOHANG | os.WUNTRACED))[0]:
                if child[0] == group and os.WIFSTOPPED(child[1]):
                    self._channel.send(Message.SUSPENDED, os.WSTOPSIG(child[1]))
                elif child[0] == group:
                    self._status = os.waitstatus_to_exitcode(child[1])
                    self._lingers_until = elapsed_s() + LINGER_S
        except ChildProcessError:
            has_children = False  # Orphans are adopted, so no stray is left either.
        if self._status is None:
            return False
        if not signal_group(group, 0) and not (has_children and find_strays(group, os.getpid())):
            return True
        if elapsed_s() >= self._lingers_until or self._is_aborted or self._channel.is_closed or self._is_lease_ending:
            self._terminate(group, elapsed_s() + self._grace_s)
        return False

    def _terminate(self, group: int, kill_at: float) -> None:
        """Send SIGTERM unless it has been sent, and schedule SIGKILL. A renewal of the lease does not postpone it."""
        if self._kill_at == math.inf and elapsed_s() < self._expires_at:
            strays = find_strays(group, os.getpid())
            for number in (signal.SIGTERM, signal.SIGCONT):  # A stopped process could not clean up.
                signal_group(group, number)
                for pid in strays:
                    signal_process(pid, number)
        self._kill_at = min(self._kill_at, kill_at)


class Channel:
    """One end of the socket between the wrapper and the watchdog. No method blocks."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        sock.set_inheritable(False)
        self.socket = sock
        self.is_closed = False
        """True once ``receive`` has found that the other process has closed its end."""
        self._received = b""

    def send(self, kind: Message, *values: object) -> bool:
        """Send a short message. Return False if the other process has ended, or has long stopped reading."""
        line = encode_message(kind, *values)
        try:
            return self.socket.send(line) == len(line)
        except OSError:
            return False

    def receive(self) -> list[list[Any]]:
        """Return the messages that have arrived."""
        try:
            while data := self.socket.recv(65536):
                self._received += data
            self.is_closed = True
        except BlockingIOError:
            pass
        except ConnectionError:
            self.is_closed = True
        *lines, self._received = self._received.split(b"\n")
        return [json.loads(line) for line in lines]


def encode_message(kind: Message, *values: object) -> bytes:
    """Return a message as it is sent through the socket."""
    return json.dumps([kind, *values]).encode() + b"\n"


def elapsed_s() -> float:
    """Read the clock of ``client/clock.py``, which counts the time that the machine is suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group, or none if ``number`` is 0. Return whether the group has any process."""
    try:
        os.killpg(group, number)
    except ProcessLookupError:
        return False
    except PermissionError:  # Its processes belong to another user.
        return True
    return True


def signal_process(pid: int, number: int) -> bool:
    """Send a signal to a process, or none if ``number`` is 0. Return whether it exists and may be signalled."""
    try:
        os.kill(pid, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def find_strays(group: int, ancestor: int, token: int | None = None) -> set[int]:
    """Return the descendants of ``ancestor`` that are in this process's session but not in ``group``.

    If ``ancestor`` may have unrelated descendants, pass the fencing token. The result is then limited to processes that
    have the token in their environment, and their descendants. It is empty without a ``/proc`` of this PID namespace.
    """
    if f"\nNSpid:\t{os.getpid()}\n".encode() not in _read_proc("self", "status"):
        return set()
    children: dict[int, list[tuple[int, bool]]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208  (pathlib would enlarge the process)
        if fields := _read_proc(name, "stat").rpartition(b") ")[2].split():
            parent, its_group, session = map(int, fields[1:4])
            children.setdefault(parent, []).append((int(name), its_group != group and session == os.getsid(0)))
    marker = f"{TOKEN_VARIABLE}={token}".encode()
    strays, pending = set(), [(ancestor, token is None)]
    while pending:
        parent, is_parent_related = pending.pop()
        for pid, is_stray in children.pop(parent, []):
            is_related = is_parent_related or marker in _read_proc(str(pid), "environ").split(b"\0")
            pending.append((pid, is_related))
            if is_related and is_stray:
                strays.add(pid)
    return strays


def kill_strays(group: int, ancestor: int, token: int | None = None) -> set[int]:
    """Send SIGKILL to the result of ``find_strays``, and to strays that are forked meanwhile. Return their ids."""
    killed: set[int] = set()
    while new := {pid for pid in find_strays(group, ancestor, token) - killed if signal_process(pid, signal.SIGKILL)}:
        killed |= new
    return killed


def _read_proc(process: str, name: str) -> bytes:
    """Return the content of a process's file in ``/proc``, or no bytes if the file cannot be read."""
    with suppress(OSError), open(f"/proc/{process}/{name}", "rb") as file:  # noqa: PTH123
        return file.read()
    return b""


def undo_locale_coercion() -> None:
    """Restore the ``LC_CTYPE`` that this process was started with, which Python overwrites in the C locale."""
    with suppress(OSError), open("/proc/self/environ", "rb") as file:  # noqa: PTH123
        initial = dict(entry.partition(b"=")[::2] for entry in file.read().split(b"\0"))
        os.environb.pop(b"LC_CTYPE", None)
        if b"LC_CTYPE" in initial:
            os.environb[b"LC_CTYPE"] = initial[b"LC_CTYPE"]


def adopt_orphans() -> None:
    """Become the parent of orphaned descendants. A zombie stays in its group, and not every init process reaps it."""
    _set_process_option(_PR_SET_CHILD_SUBREAPER, 1)


def _set_process_option(option: int, value: int) -> None:
    """Call ``prctl``, if the system has it. Only Linux does."""
    if (prctl := getattr(ctypes.CDLL(None), "prctl", None)) is not None:
        prctl(option, ctypes.c_ulong(value))


if __name__ == "__main__":
    undo_locale_coercion()
    Watchdog(Channel(socket.socket(fileno=int(sys.argv[1])))).run()
    os._exit(0)  # The wrapper releases the lock sooner if the interpreter skips its shutdown.
