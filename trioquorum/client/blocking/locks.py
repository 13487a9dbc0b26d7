"""Blocking locks and semaphores."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial, update_wrapper
from typing import TYPE_CHECKING, Any, Literal, TypeVar, cast, overload
from weakref import WeakKeyDictionary

import trio

from trioquorum.client import recipes
from trioquorum.client.blocking.base import (
    _handle,
    _handles,
    _Recipe,
    _wrap_context_manager,
    _wrap_recipe_method,
)
from trioquorum.client.blocking.client import Client
from trioquorum.client.blocks import (
    BlockActivity,
    Convert,
    ThreadCaller,
)
from trioquorum.client.client import Client as AsyncClient
from trioquorum.client.interrupts import Activity, ActivityBlock, InterruptSafeContext
from trioquorum.client.recipes.callers import Caller, find_caller, register_caller, select_own, select_release
from trioquorum.client.recipes.handles import LockHandle
from trioquorum.client.recipes.lockable import Lockable
from trioquorum.client.recipes.waiters import Names
from trioquorum.client.tasks import task_ended
from trioquorum.errors import TimedOut

T = TypeVar("T")
R = TypeVar("R")


class _Submitter(ThreadCaller):
    """The thread, pool job or task that looks up ``lock.acquire``, to call it or to pass it to a pool."""

    def __init__(self, key: object) -> None:
        super().__init__(key)
        asyncio = sys.modules.get("asyncio")
        in_task = trio.lowlevel.in_trio_task() or (asyncio is not None and asyncio._get_running_loop() is not None)
        self._task_ended: Callable[[], bool] = task_ended() if in_task else lambda: False

    def has_ended(self) -> bool:
        return self._task_ended() or super().has_ended()


class _EarlyRelease(ThreadCaller):
    """The code that has called ``release`` inside ``with lock:``, and has yet to exit that block."""

    def __init__(self, lock: object, earlier: Iterable[object]) -> None:
        super().__init__(lock)
        self.earlier = set(earlier)
        """The lock's activities at the time of the release. The exit of the block must not end them."""


class _Lockable(_Recipe[R], InterruptSafeContext[T]):
    """A lock that any number of threads may share; each of them waits for its own turn."""

    def __init__(self, client: Client, create: Callable[[AsyncClient], R], convert: Convert[T]) -> None:
        _Recipe.__init__(self, client, create)
        InterruptSafeContext.__init__(self)
        self._convert = convert
        self._submitters: WeakKeyDictionary[BlockActivity[T], Caller] = WeakKeyDictionary()
        self._early_releases: dict[Activity[T], _EarlyRelease] = {}

    if not TYPE_CHECKING:

        def __getattribute__(self, name: str) -> object:
            """Bind ``acquire`` and ``release`` to their submitter, which ``recipes/callers.py`` explains."""
            found = object.__getattribute__(self, name)
            if name == "acquire" and getattr(found, "__func__", None) is _Lockable.acquire:
                return update_wrapper(partial(self._acquire, register_caller(self._submitters, _Submitter)), found)
            if name == "release" and getattr(found, "__func__", None) is _Lockable.release:
                return update_wrapper(partial(self._release, find_caller(self._submitters)), found)
            return found

    def _new_activity(self, data: bytes = b"", timeout: float | None = None) -> BlockActivity[T]:
        thread = self._shared.running()
        lock = cast("Lockable[Any]", self._recipe_for_thread(thread))
        return BlockActivity(thread, partial(lock.held, data, timeout=timeout), self._convert)

    def held(self, data: bytes = b"", *, timeout: float | None = None) -> AbstractContextManager[T]:
        """Return a block like ``with lock:``, with another identifier or timeout than the lock's."""
        return ActivityBlock(partial(self._new_activity, data, timeout))

    @overload
    def acquire(self, blocking: Literal[True] = True, timeout: float | None = None) -> T: ...

    @overload
    def acquire(self, blocking: bool, timeout: float | None = None) -> T | Literal[False]: ...

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> T | Literal[False]:
        """Acquire the lock until ``release``, and return its handle; without ``blocking``, False if it is not free.

        Raises:
            TimedOut: the lock was not acquired within ``timeout`` seconds.
        """
        return self._acquire(register_caller(self._submitters, _Submitter), blocking, timeout)

    def _acquire(self, submitter: Caller, blocking: bool = True, timeout: float | None = None) -> T | Literal[False]:
        caller = register_caller(self, ThreadCaller).begin_attempt()
        submitter.begin_attempt()
        activity = self._new_activity(timeout=timeout if blocking else 0)
        activity.caller, self._submitters[activity] = caller, submitter
        try:
            value = self._enter(activity)
            if activity.block is not None:
                activity.block.release = partial(self._withdraw, activity)
            caller.failed = submitter.failed = False
            return value
        except TimedOut:
            if blocking:
                raise
            return False
        except BaseException:
            if activity in self._activities:
                self._withdraw(activity)
            raise

    def release(self) -> bool:
        """Release the lock that ``acquire`` took; return False if there is none.

        Raises:
            RequestFailed: SESSIONEXPIRED: the lock was lost before, so another client may have held it meanwhile.
        """
        return self._release(find_caller(self._submitters))

    def _release(self, submitter: Caller | None) -> bool:
        activities = [each for each in cast("list[BlockActivity[T]]", list(self._activities)) if not each.is_inherited]
        activity = next((each for each in reversed(activities) if each.is_own()), None)
        if activity is None or activity.caller is not None:  # Only its own code may end a ``with`` block early.
            acquired = {each: each.caller for each in activities if each.caller is not None}
            activity = self._select_acquisition(acquired, submitter)
        else:
            self._early_releases[activity] = _EarlyRelease(self, activities)
        super()._exit(activity, failed=False)
        return activity is not None

    def _own_activities_since(self, release: _EarlyRelease) -> list[BlockActivity[T]]:
        activities = cast("list[BlockActivity[T]]", list(self._activities))
        return [each for each in activities if each not in release.earlier and each.is_own()]

    def _select(self) -> Activity[T] | None:
        """Return the caller's innermost block, even if it was released early and another thread holds the lock now."""
        for activity, release in reversed(self._early_releases.copy().items()):
            is_own = release.is_current() and release.applies()
            if is_own and all(each.caller is not None for each in self._own_activities_since(release)):
                return activity
        return super()._select()

    def _exit(self, activity: Activity[T] | None, *, failed: bool) -> None:
        """Exit a block. If it was released early and its code has acquired the lock again, end that acquisition."""
        if activity is not None and (release := self._early_releases.pop(activity, None)) is not None:
            acquired = [each for each in self._own_activities_since(release) if each.caller is not None]
            activity = acquired[-1] if acquired else activity
        super()._exit(activity, failed=failed)

    def _select_acquisition(
        self, acquired: dict[BlockActivity[T], Caller], submitter: Caller | None
    ) -> BlockActivity[T] | None:
        caller = find_caller(self)
        if caller is not None and (submitter is None or caller.is_current()):  # An inherited caller may be outdated.
            if submitter is not None:
                submitter.failed = False
            return select_release(caller, acquired, BlockActivity.is_own)
        submitters = {each: self._submitters[each] for each in acquired}
        if submitted := [each for each in acquired if submitters[each] is submitter]:
            return select_own(submitted, BlockActivity.is_own)  # A dispatcher may submit for several holders.
        return select_release(submitter, submitters, BlockActivity.is_own)

    def _own_handles(self) -> Sequence[LockHandle]:
        activities = cast("list[BlockActivity[T]]", list(self._activities))
        return next((each.block.held for each in reversed(activities) if each.block and each.is_own()), ())

    @property
    def is_acquired(self) -> bool:
        """True if the caller holds the lock, through ``with lock:`` or ``acquire``, and has not lost it."""
        handles = self._own_handles()
        return bool(handles) and not any(handle.lost for handle in handles)

    @property
    def fencing_token(self) -> int | None:
        """The fencing token of the caller's ``with lock:`` or ``acquire``, and None outside them."""
        return max((handle.fencing_token for handle in self._own_handles()), default=None)


class Lock(_Lockable[recipes.Lock, LockHandle]):
    """A fair mutual exclusion lock: one holder at a time, in order of arrival."""

    def __init__(
        self,
        client: Client,
        path: str,
        identifier: bytes | str = b"",
        *,
        timeout: float | None = None,
        names: Names = "kazoo",
    ) -> None:
        super().__init__(client, lambda it: recipes.Lock(it, path, identifier, timeout=timeout, names=names), _handle)

    contenders = _wrap_recipe_method(recipes.Lock.contenders)


class MultiLock(_Lockable[recipes.MultiLock, dict[str, LockHandle]]):
    """Several locks that are held together or not at all."""

    def __init__(
        self,
        client: Client,
        paths: Iterable[str],
        *,
        identifier: bytes | str = b"",
        timeout: float | None = None,
        names: Names = "kazoo",
    ) -> None:
        create = partial(recipes.MultiLock, paths=tuple(paths), identifier=identifier, timeout=timeout, names=names)
        super().__init__(client, create, _handles)


class ReadWriteLock(_Recipe[recipes.ReadWriteLock]):
    """A lock for any number of readers or one writer. ``read_lock`` and ``write_lock`` are used like a ``Lock``."""

    def __init__(
        self,
        client: Client,
        path: str,
        *,
        identifier: bytes | str = b"",
        timeout: float | None = None,
        names: Names = "kazoo",
    ) -> None:
        create = partial(recipes.ReadWriteLock, path=path, identifier=identifier, timeout=timeout, names=names)
        super().__init__(client, create)
        self.read_lock = _Lockable(client, lambda it: create(it).read_lock, _handle)
        self.write_lock = _Lockable(client, lambda it: create(it).write_lock, _handle)

    reading = _wrap_context_manager(recipes.ReadWriteLock.reading, _handle)
    writing = _wrap_context_manager(recipes.ReadWriteLock.writing, _handle)
    contenders = _wrap_recipe_method(recipes.ReadWriteLock.contenders)


class Semaphore(_Lockable[recipes.Semaphore, LockHandle]):
    """A semaphore with at most ``leases`` holders at a time."""

    def __init__(
        self,
        client: Client,
        path: str,
        leases: int,
        *,
        identifier: bytes | str = b"",
        timeout: float | None = None,
        names: Names = "kazoo",
    ) -> None:
        create = partial(
            recipes.Semaphore, path=path, leases=leases, identifier=identifier, timeout=timeout, names=names
        )
        super().__init__(client, create, _handle)

    holders = _wrap_recipe_method(recipes.Semaphore.holders)
