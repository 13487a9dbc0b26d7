"""Records which locks the running code holds, so that its client calls can be refused after a lock is lost.

A client call does not name a lock, so the client looks the caller's locks up in a context variable, the *record*::

    handle = await lock.acquire()          # 1
    ...                                    # 2: an outage begins, and the lock is lost
    await client.retry(save_progress)      # 3
    await lock.release()                   # 4

1. ``acquire`` adds a ``Scope`` to the record. The scope has the lock's handle and its ``Hold``, which is the state of
   the lock's znode. A ``with`` block adds a scope too. Tasks that start later inherit both with their context.
2. Each request passes ``checked_holds`` to ``check_call``. Once the znode is gone, that raises ``SessionExpiredError``,
   which this package calls a *refusal*. The code after ``acquire`` may never release the lock, so its refusals end one
   session timeout after the program has learned of the loss. ``loss.py`` has the exact rules.
3. ``retry`` can wait for longer than that timeout, and would then overwrite the next holder's data. So it adds a
   ``_RetryScope``, which refuses writes for as long as the ``retry`` runs. That scope lets reads and ``ensure`` pass,
   because they cannot change the next holder's data, and programs retry them before they acquire the lock again.
4. ``release`` removes the scope. Without a handle, it must find out which acquisition to end, so the record also lists
   the *attempts* on each lock object. Each attempt is a ``Claim``, and the task or thread that made it is its *party*.
   ``ownership.py`` has the rules for that choice.

A refusal only tells the program to stop, because the client cannot know which calls need the lock. To protect its data,
a program uses ``Transaction.check_lock``, which the servers enforce.

A record is immutable, so a copy of a context keeps the record that it inherited, whatever the original does later.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar
from typing import Any, Final, NamedTuple

from trioquorum.client.leases.loss import Hold, LeaseView
from trioquorum.client.leases.ownership import Claim, Phase
from trioquorum.runtime.parties import Party


class Scope:
    """The code that works under one block, ``acquire`` or ``handle.run``: one context and its later copies."""

    def __init__(self, claim: Claim | None = None) -> None:
        self.claim = claim
        self.party = current_party()
        self.handles: Mapping[Any, Hold] = {}
        """Each ``LockHandle`` that the code works under, with its hold."""
        self.can_refuse = False
        """True while a loss of ``handles`` refuses client calls. It is false for tasks that outlive their block."""
        self.paths: set[str] = set()
        """The znodes that cannot be released while ``party`` waits."""
        self.retired = False
        """Set to end the scope in all contexts, including those that cannot be reached to remove it."""

    @property
    def is_active(self) -> bool:
        """False if the scope is retired, or its attempt has failed."""
        return not self.retired and (self.claim is None or self.claim.phase is not Phase.FAILED)

    @property
    def is_bare(self) -> bool:
        """True for the code after an ``acquire``, which has no visible end."""
        return self.claim is not None and not self.claim.is_block

    @property
    def checked_handles(self) -> Mapping[Any, Hold]:
        """The handles whose loss can fail client calls while ``can_refuse`` is true, each with its hold."""
        return self.handles

    def refuses_call(self, hold: Hold, lease: LeaseView) -> bool:
        """Return whether ``hold``, provided that it is lost, refuses a call through the client of ``lease``."""
        return hold.refuses_call(lease, is_block=not self.is_bare)

    def add(self, handle: Any, *, with_threads: bool = True) -> Scope:
        """Add ``handle``. By default, its release then waits for the threads that this scope's code starts."""
        self.handles = {**self.handles, handle: handle._hold}
        # A dispatcher acquires leases that its jobs release, so waiting for another one is no deadlock.
        if not (self.is_bare and handle._hold.is_semaphore_lease):
            self.paths.add(handle.path)
        if with_threads:
            handle._hold.scopes.add(self)
        return self

    def enter(self) -> None:
        """Add this scope to the current record."""
        _RECORD.set(_Record(self.party, (*current_scopes(), self), _read().attempts))

    def leave(self) -> None:
        """Remove this scope from the current record. Copies keep it, so their code still finds its lost handles."""
        _RECORD.set(_read()._replace(scopes=tuple(each for each in current_scopes() if each is not self)))
        end_retry_refusals(lambda scope: scope is self)


class _RetryScope(Scope):
    """One ``Client.retry`` after ``acquire``. It holds nothing, and refuses writes once a lost znode is given up."""

    def __init__(self, acquired: Sequence[Scope]) -> None:
        super().__init__()
        self.acquired, self.can_refuse = acquired, True

    @property
    def is_bare(self) -> bool:
        return True

    @property
    def checked_handles(self) -> Mapping[Any, Hold]:
        return {handle: hold for scope in self.acquired for handle, hold in scope.handles.items()}

    def refuses_call(self, hold: Hold, lease: LeaseView) -> bool:
        return hold.lease is lease and bool(hold.gone or hold.ended) and not hold.is_orderly


class _Record(NamedTuple):
    writer: Party | None
    scopes: tuple[Scope, ...]
    attempts: Mapping[weakref.ref[object], Sequence[tuple[Party, Claim]]]


_EMPTY: Final = _Record(None, (), {})
_RECORD: Final = ContextVar("trioquorum.client.record", default=_EMPTY)
_LIFTED: Final[ContextVar[Sequence[Scope]]] = ContextVar("trioquorum.client.lifted", default=())
"""The scopes that a background task has inherited, and that refuse none of its calls."""
_IS_ENSURING: Final = ContextVar("trioquorum.client.is_ensuring", default=False)


def _read() -> _Record:
    record = _RECORD.get()
    return _EMPTY if record.writer is not None and record.writer.is_earlier_job() else record


def current_party() -> Party:
    """Return the party of the running code, which is new unless it has written to its record before."""
    writer = _RECORD.get().writer
    return writer if writer is not None and writer.is_current() else Party()


def current_scopes() -> Sequence[Scope]:
    """Return the scopes that enclose the running code, outermost first."""
    return [each for each in _read().scopes if each.is_active] if _RECORD.get().scopes else ()


def call_scopes(*, is_write: bool) -> Sequence[Scope]:
    """Return the scopes that apply to a client call. The scope of a ``retry`` applies to no read and no ``ensure``."""
    if is_write and not _IS_ENSURING.get():
        return current_scopes()
    return [each for each in current_scopes() if not isinstance(each, _RetryScope)]


@contextmanager
def ensuring() -> Iterator[None]:
    """Mark the requests of this block as those of ``Client.ensure``, for ``call_scopes``."""
    token = _IS_ENSURING.set(True)
    try:
        yield
    finally:
        with suppress(ValueError):  # The garbage collector closes an abandoned coroutine in another context.
            _IS_ENSURING.reset(token)


def checked_holds(*, is_write: bool = True) -> list[tuple[Scope, Any, Hold]]:
    """Return the scope, handle and hold of each lock whose loss can refuse the running code's call, outermost first."""
    scopes = (each for each in call_scopes(is_write=is_write) if each.can_refuse and each.party.pid == os.getpid())
    lifted = _LIFTED.get()
    return [(scope, *each) for scope in scopes if scope not in lifted for each in scope.checked_handles.items()]


def check_call(lease: LeaseView, holds: Sequence[tuple[Scope, Any, Hold]]) -> None:
    """Raise SESSIONEXPIRED if one of the ``checked_holds`` refuses a call through the client of ``lease``."""
    for scope, handle, hold in holds:
        if scope.refuses_call(hold, lease):
            handle.check()


def watch_refusal(lease: LeaseView, *, is_write: bool) -> Callable[[], bool]:
    """Return a function with which another task can learn whether ``check_call`` would refuse the running code's call.

    A released lock refuses nothing, so a call that was queued under it stays ahead of the release.
    """
    holds = checked_holds(is_write=is_write)
    return lambda: any(
        hold.loss_reason() and scope.refuses_call(hold, lease)
        for scope, _, hold in holds
        if scope.is_active and scope.can_refuse
    )


@contextmanager
def extend_refusals() -> Iterator[None]:
    """Refuse writes for as long as this block runs a ``Client.retry``, if a lock that the caller has acquired is lost.

    A check between the attempts would not suffice, because one attempt can make several requests.
    """
    acquired = [scope for scope, _, hold in checked_holds() if scope.is_bare and hold.overdue_in_s > 0]
    if not acquired:
        yield
        return
    scope = _RetryScope(list(dict.fromkeys(acquired)))
    try:
        scope.enter()
        yield
    finally:
        scope.retired = True
        scope.leave()


def end_retry_refusals(is_given_up: Callable[[Scope], bool]) -> None:
    """Stop refusing the calls of the caller's own ``retry`` for the scopes that ``is_given_up`` selects.

    A retried function that releases a lock or acquires it again no longer relies on the earlier acquisition.
    """
    for each in current_scopes():
        if isinstance(each, _RetryScope) and each.party.is_current():
            each.acquired = [scope for scope in each.acquired if not is_given_up(scope)]


def lift_refusals() -> None:
    """Let the calls of a background task continue after the loss of the locks under which it was started."""
    _LIFTED.set(current_scopes())


def scopes_of(context: Context) -> Sequence[Scope]:
    """Return the scopes in the record of another thread's context, including retired ones."""
    return context.get(_RECORD, _EMPTY).scopes


def own_paths() -> set[str]:
    """Return the znodes that cannot be released while the caller waits, because it holds them itself."""
    return {path for each in current_scopes() if each.party.is_current() for path in each.paths}


def reset_record(paths: set[str] | None = None) -> None:
    """Empty the current record. A task that acquires locks for other code passes the ``own_paths`` of that code."""
    _RECORD.set(_EMPTY)
    if paths:
        scope = Scope()
        scope.paths = paths
        scope.enter()


def record_attempt(lock: object, party: Party, claim: Claim) -> None:
    """Record ``claim`` as the latest attempt on ``lock``, and discard the attempts that it supersedes."""
    record, key = _read(), weakref.ref(lock)
    kept = [each for each in record.attempts.get(key, ()) if each[1] is not claim and not each[1].is_finished]
    attempts = {**record.attempts, key: (*kept, (party, claim))}
    if key not in record.attempts and len(attempts).bit_count() == 1:  # At powers of two, to amortize the cost.
        attempts = {each: entries for each, entries in attempts.items() if each() is not None}
    _RECORD.set(_Record(party, record.scopes, attempts))


def recorded_attempts(lock: object, *, latest_party: bool = False) -> list[Claim]:
    """Return the recorded attempts on ``lock``, oldest first: all, or those of the party that made the latest one."""
    entries = [each for each in _read().attempts.get(weakref.ref(lock), ()) if each[0].pid == os.getpid()]
    return [claim for party, claim in entries if not latest_party or party is entries[-1][0]]
