"""The wrapper process of ``trioquorum lock``: it waits for the lock, runs the command, and chooses the exit code.

The command runs inside the block of an ordinary ``Lock``. A loss of the lock cancels that block, and the block does not
end before the command's process group is empty (``command.py``), so the lock is not released early. The only
exception is a process that survives SIGKILL.

With a period, the wrapper takes a ``TimedLease`` only once it holds the lock. Otherwise a wrapper that never gets the
lock would use up the period. A waiting wrapper watches the lease, and leaves as soon as another one has started.
"""

import errno
import os
import shutil
import signal
import socket
import sys
import uuid
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

import msgspec
import trio

from trioquorum.bulk.inheritance import inherit_lock_acl
from trioquorum.client import Client, State
from trioquorum.client.recipes import Lock, LockHandle, TimedLease
from trioquorum.client.recipes.handles import get_hold
from trioquorum.client.recipes.leases import LeaseRecord
from trioquorum.client.recipes.retry import AcquireTimeout, retry_across_sessions, retry_call, watch_for_change
from trioquorum.errors import Code, RequestFailed, TimedOut
from trioquorum.server.process.lifecycle import notice
from trioquorum.system.printable import printable
from trioquorum.tools.lock.command import GuardedCommand, open_command, report
from trioquorum.tools.lock.watchdog import JOB_CONTROL_SIGNALS

NOT_ACQUIRED: Final = 75
LOST: Final = 76
NOT_EXECUTABLE: Final = 126
NOT_FOUND: Final = 127
SIGNALLED: Final = 128

FORWARDED_SIGNALS: Final = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")

PERIOD_ZNODE: Final = "once-per"
"""The child of the lock's znode that is the path of the ``TimedLease``."""

PERIOD_TIMEOUT_S: Final = 2.0
"""How long a wrapper that leaves without the lock waits for the holder to take the period, or to return its own."""

RECONNECT_FRACTION: Final = 1 / 15
"""Share of the session timeout that the holder waits for one server's handshake. A frozen server accepts connections,
and the client's usual wait for it would last until the command gets SIGTERM."""
RECONNECT_S_MIN: Final = 1.0

ANNOUNCE_AFTER_S: Final = 0.5
HOLDER_CHARS_MAX: Final = 200

_LEASE_ENDING: Final = "the session was not confirmed in time; no quorum was reachable, or this process was paused"
_LEFTOVERS: Final = "processes that outlived the command were ended, so their work may be incomplete"


class Job(NamedTuple):
    """A command, the path of its lock, and the options of ``trioquorum lock``. None is an option that was omitted."""

    path: str
    words: Sequence[str]
    session_timeout_ms: int | None
    timeout_s: float | None
    period_s: float | None


class Outcome(NamedTuple):
    """The wrapper's exit code, and the line that it prints, if any."""

    code: int
    reason: str = ""
    is_interrupted: bool = False
    """True if SIGINT from the terminal or to the wrapper ended the command or the wait."""


async def run_job(
    job: Job, connection: AbstractAsyncContextManager[Client], identities: Sequence[tuple[str, bytes]]
) -> Outcome:
    """Run the job's command under its lock.

    Raises:
        ConnectFailed: no server granted a session.
        RequestFailed: the servers refused a request, and the command was not started.
    """
    async with open_command(job.words) as command:
        wrapper = Wrapper(job, command)
        with _handling_signals(wrapper.on_signal):
            await wrapper.run(connection, identities)
    outcome = wrapper.decide_outcome()
    if command.survivors:
        warning = f"these processes could not be killed, and still run without the lock: {command.survivors}"
        return outcome._replace(reason=f"{outcome.reason}; but {warning}" if outcome.reason else warning)
    return outcome


class Wrapper:
    """One attempt to run a job."""

    def __init__(self, job: Job, command: GuardedCommand) -> None:
        self._job = job
        self._command = command
        self._identifier = f"{socket.gethostname()} pid {os.getpid()}"
        self._period_path = f"{job.path}/{PERIOD_ZNODE}"
        self._period_record = f"{self._period_path}/lease_holder"
        self._trio_token = trio.lowlevel.current_trio_token()
        self._scope = trio.CancelScope()
        self._early_outcome: Outcome | None = None  # why the command is not started
        self._loss = ""
        self._refusal = ""  # the refused login or certificate that explains a loss

    def on_signal(self, number: int) -> None:
        """Forward a signal to the command, or end the wait for the lock. This runs in a signal handler."""
        self._command.forward_signal(number)
        if (name := signal.Signals(number).name) in JOB_CONTROL_SIGNALS:
            return
        # The sender of another signal may have intended a reload, and would not expect the wrapper to exit.
        reason = "" if name in ("SIGTERM", "SIGINT") else f"{name} ended the wait for {self._job.path}"
        outcome = Outcome(SIGNALLED + number, reason, is_interrupted=number == signal.SIGINT)
        self._trio_token.run_sync_soon(self._stop_waiting, outcome)

    def _stop_waiting(self, outcome: Outcome) -> None:
        """Leave with ``outcome``, unless the command starts nevertheless. The first outcome is kept."""
        self._early_outcome = self._early_outcome or outcome
        if not self._command.is_requested:
            self._scope.cancel()

    async def run(
        self, connection: AbstractAsyncContextManager[Client], identities: Sequence[tuple[str, bytes]]
    ) -> None:
        """Connect, wait for the lock, run the command, and release the lock."""
        with self._scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._monitor_watchdog)
                async with connection as client:
                    nursery.start_soon(self._report_outages, client)  # noqa: ASYNC111 - it only reads the state
                    for scheme, secret in identities:
                        await client.add_auth(scheme, secret)
                    try:
                        await self._run_locked(client)
                    except (TimedOut, ValueError) as error:  # ValueError: the period's znode contains no lease.
                        refusal = _describe_refusal(client)
                        reason = f"{self._job.path} was not acquired: {refusal}" if refusal else str(error)
                        self._stop_waiting(Outcome(NOT_ACQUIRED, reason))
                nursery.cancel_scope.cancel()

    async def _monitor_watchdog(self) -> None:
        await self._command.wait_watchdog_ended()
        if not self._command.is_requested:
            self._stop_waiting(Outcome(NOT_ACQUIRED, f"{self._job.path} was not acquired: the watchdog process failed"))

    async def _report_outages(self, client: Client) -> None:
        """While waiting for the lock, print each new error of an outage that has lasted for a session timeout."""
        dialer = client.shared_session.dialer
        began_at, reported = dialer.disconnected_at, set[str]()
        while not self._command.is_requested:
            if began_at != dialer.disconnected_at:
                began_at, reported = dialer.disconnected_at, set()
            timeout_s = client.session_timeout_ms / 1000
            outage_s = client.shared_session.clock.now() - began_at if client.state is State.CONNECTING else 0.0
            if outage_s >= timeout_s and dialer.failure not in reported:
                reported.add(dialer.failure)
                failure = dialer.main_failure.describe_for_command()
                problem = f"no connection for {outage_s:.0f} s; last attempt: {failure}"
                report(printable(f"still waiting for {self._job.path}: {problem}"))
            await trio.sleep(timeout_s - outage_s % timeout_s)

    async def _run_locked(self, client: Client) -> None:
        job, began = self._job, trio.current_time()
        await self._inherit_acl(client)
        if job.period_s is not None and await self._is_period_taken(client, job.timeout_s or None):
            self._stop_waiting(await self._describe_skip(client))
            return
        timeout_s = None if job.timeout_s is None else max(0.0, began + job.timeout_s - trio.current_time())
        lock = Lock(client, job.path, self._identifier, timeout=timeout_s)
        failure: Exception | None = None
        async with trio.open_nursery() as while_waiting:
            observers = trio.CancelScope()
            while_waiting.start_soon(self._observe, client, lock, observers)
            try:
                await self._hold(client, lock, observers.cancel)
            except (TimedOut, RequestFailed, ValueError) as error:
                failure = error
            if isinstance(failure, TimedOut) and job.period_s is not None:
                await trio.sleep(PERIOD_TIMEOUT_S)  # Cron starts all wrappers at once, so the holder may be starting.
            observers.cancel()
        if failure is not None and not self._command.is_requested:
            raise failure

    async def _inherit_acl(self, client: Client) -> None:
        """Set the ACL with which the recipes create the znodes of the lock and of the period."""

        async def read_acl(session: Client) -> None:
            acl = await retry_call(partial(inherit_lock_acl, session, self._job.path))
            assert acl is not None
            client.shared_session.default_acl = acl

        with AcquireTimeout(client, self._job.timeout_s).enforced(self._job.path):
            await retry_across_sessions(client, read_acl)

    async def _hold(self, client: Client, lock: Lock, on_acquired: Callable[[], object]) -> None:
        handle: LockHandle | None = None
        try:
            async with lock as handle:
                on_acquired()
                async with self._taking_period(client) as is_due:
                    if is_due:
                        await self._run_command(client, handle)
                    else:
                        skip = await self._describe_skip(client)
                        self._early_outcome = self._early_outcome or skip
        except RequestFailed as error:
            if handle is None or error.code is not Code.SESSIONEXPIRED:
                raise
            self._loss = get_hold(handle).reason

    async def _run_command(self, client: Client, handle: LockHandle) -> None:
        if self._job.session_timeout_ms not in (None, granted_ms := client.session_timeout_ms):
            notice(f"the servers have changed the session timeout to {granted_ms / 1000:g} s, which is their limit")
        session = client.shared_session
        session.dialer.attempt_timeout_s = max(RECONNECT_S_MIN, RECONNECT_FRACTION * session.lease.timeout_s)
        try:
            await self._command.run(session.lease, handle)
        finally:
            self._refusal = _describe_refusal(client)

    async def _observe(self, client: Client, lock: Lock, scope: trio.CancelScope) -> None:
        """Run the tasks that accompany the wait for the lock, until ``scope`` is cancelled."""
        with scope:
            async with trio.open_nursery() as nursery:
                if _reports_to_terminal():
                    nursery.start_soon(self._announce_holder, lock)
                if self._job.period_s is not None:
                    nursery.start_soon(self._watch_period, client)

    async def _announce_holder(self, lock: Lock) -> None:
        await trio.sleep(ANNOUNCE_AFTER_S)
        with suppress(RequestFailed, TimedOut):
            if (contenders := await lock.contenders()) and contenders[0].name != self._identifier:
                holder = printable(contenders[0].name[:HOLDER_CHARS_MAX] or contenders[0])
                advice = "; --timeout limits this wait" if self._job.timeout_s is None else ""
                notice(f"waiting for {printable(self._job.path)}, which is held by {holder}{advice}")

    # The period

    async def _is_period_taken(self, client: Client, timeout_s: float | None = None) -> bool:
        return await TimedLease(client, self._period_path).holder(timeout=timeout_s) is not None

    async def _describe_skip(self, client: Client) -> Outcome:
        """Return the outcome for a period that is taken. It has a reason only on a terminal, because cron mails it."""
        if not _reports_to_terminal():
            return Outcome(0)
        period = "the current period"
        with trio.move_on_after(PERIOD_TIMEOUT_S), suppress(RequestFailed, msgspec.DecodeError):
            lease = msgspec.json.decode((await client.get(self._period_record))[0] or b"", type=LeaseRecord)
            period = f"the period that ends at {lease.end.replace('T', ' ')} UTC"
        advice = f"to end that period now, delete the znode {self._period_record}"
        return Outcome(0, f"skipped the command, because it was already started in {period}; {advice}")

    async def _watch_period(self, client: Client) -> None:
        """End the wait once another wrapper takes the period. After a failure, the check under the lock decides."""
        record = self._period_record
        with suppress(RequestFailed, TimedOut, ValueError):
            while True:
                with watch_for_change(client, record) as change:
                    exists = await retry_call(partial(client.exists, record, change.seen))
                    if exists and await self._is_period_taken(client):
                        self._stop_waiting(await self._describe_skip(client))
                        return
                    await change.wait()

    @asynccontextmanager
    async def _taking_period(self, client: Client) -> AsyncIterator[bool]:
        """Yield whether the command is due. If it is due but the block does not start it, return the period."""
        if self._job.period_s is None:
            yield True
            return
        lease, holder, is_due = TimedLease(client, self._period_path), f"{self._identifier} {uuid.uuid4().hex}", True
        try:
            is_due = await lease.take(holder, self._job.period_s)
            yield is_due
        finally:
            if is_due and (not self._command.is_started or self._command.exec_errno):
                with trio.move_on_after(PERIOD_TIMEOUT_S, shield=True), suppress(RequestFailed, TimedOut, ValueError):
                    await lease.give_up(holder)

    # The result

    def decide_outcome(self) -> Outcome:
        """Return the exit code and the message, after ``run`` has returned."""
        command, path, program = self._command, self._job.path, self._job.words[0]
        reason = self._refusal or self._loss or _LEASE_ENDING
        if not command.is_started:
            return self._early_outcome or Outcome(NOT_ACQUIRED, f"{path} was lost before the command started: {reason}")
        if command.exec_errno == errno.ENOENT and shutil.which(program):
            return Outcome(NOT_FOUND, f"{program} cannot be executed: its interpreter was not found; check its #! line")
        if command.exec_errno == errno.ENOENT:
            return Outcome(NOT_FOUND, f"command not found: {program}")
        if command.exec_errno is not None:
            return Outcome(NOT_EXECUTABLE, f"{program} cannot be executed: {os.strerror(command.exec_errno)}")
        if command.status is not None:
            code = command.status if command.status >= 0 else SIGNALLED - command.status
            is_interrupted = command.has_received_sigint and command.status == -signal.SIGINT
            return Outcome(code, _LEFTOVERS if command.has_leftovers else "", is_interrupted)
        if not command.is_finished and not self._loss:
            reason = "the watchdog process failed"
        return Outcome(LOST, f"{path} was lost, and the command was ended: {reason}")


def _reports_to_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty()


def _describe_refusal(client: Client) -> str:
    """Describe the login, ticket or certificate that keeps ``client`` disconnected, or return an empty string."""
    session = client.shared_session
    if client.state is State.AUTH_FAILED:
        return f"authentication failed; {session.core.end_reason or 'check the user name and password in --auth-file'}"
    failure = session.dialer.main_failure
    return f"cannot reconnect to {failure.describe_for_command()}" if failure.cause.is_about_credentials else ""


def die_of_sigint() -> None:
    """End this process with SIGINT, because a shell aborts its script after Ctrl-C only if its child dies that way.

    In process 1 of a container, the kernel discards the signal and this function returns.
    """
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.raise_signal(signal.SIGINT)


@contextmanager
def _handling_signals(handle: Callable[[int], object]) -> Iterator[None]:
    """Pass the forwarded signals to ``handle``. A signal that is ignored, as under ``nohup``, stays ignored."""
    numbers = [signal.Signals[name] for name in (*FORWARDED_SIGNALS, *JOB_CONTROL_SIGNALS)]
    before = {
        number: signal.signal(number, lambda number, _: handle(number))
        for number in numbers
        if signal.getsignal(number) is not signal.SIG_IGN
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
