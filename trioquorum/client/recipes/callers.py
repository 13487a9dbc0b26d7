"""Decides which acquisition a ``release`` ends when threads or tasks share a lock object.

Any thread or task may release a lock for the one that acquired it. A caller that has used ``acquire`` itself is
different: if it holds nothing, its ``release`` follows a failed attempt or repeats an earlier one, and must not end
another holder's acquisition.

With ``pool.submit(lock.release)`` or ``asyncio.to_thread(lock.release)``, each call runs in a job of its own, which
identifies nobody. The same rule then applies to the submitter: the thread or task that looked the method up.
"""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Final, TypeVar

from trioquorum.client.callbacks import LOGGER

A = TypeVar("A")

CALLERS_MAX: Final = 128
"""The number of callers that a context remembers: one per async lock object, and two per blocking one."""

_CALLERS: Final[ContextVar[tuple[Caller, ...]]] = ContextVar("_CALLERS", default=())


class Caller(ABC):
    """A thread, pool job or task that has called ``acquire`` on one lock object. Copies of its context inherit it."""

    def __init__(self, lock: object) -> None:
        self.lock = weakref.ref(lock)
        self.attempted = False
        self.failed = False
        """True from the start of an attempt until it succeeds, or until the ``release`` that follows its failure."""

    def begin_attempt(self) -> Caller:
        """Record that this caller tries to acquire the lock, and return it. Clear ``failed`` on success."""
        self.attempted = self.failed = True
        return self

    @abstractmethod
    def is_current(self) -> bool:
        """Return whether the running code is this caller itself, and has not merely inherited it."""

    @abstractmethod
    def has_ended(self) -> bool:
        """Return whether this caller has finished, so that only another one can release its acquisitions."""

    def applies(self) -> bool:
        """Return whether the running code, whose context contains this caller, works on its behalf."""
        return True


def find_caller(lock: object) -> Caller | None:
    """Return the caller of ``lock`` on whose behalf the running code works, if there is one."""
    return next((each for each in _CALLERS.get() if each.lock() is lock and each.applies()), None)


def register_caller(lock: object, new_caller: Callable[[object], Caller]) -> Caller:
    """Return the running code's own caller of ``lock``, which is added to the current context if it is new."""
    caller = find_caller(lock)
    if caller is None or not caller.is_current():
        caller = new_caller(lock)
        others = [each for each in _CALLERS.get() if (other := each.lock()) is not None and other is not lock]
        _CALLERS.set((caller, *others[: CALLERS_MAX - 1]))
    return caller


def select_release(caller: Caller | None, acquisitions: Mapping[A, Caller], is_own: Callable[[A], bool]) -> A | None:
    """Return the acquisition that ``caller`` may release, if there is one.

    Raises:
        RuntimeError: there are several, and none is the caller's.
    """
    for acquisition, owner in reversed(list(acquisitions.items())):
        if owner is caller:
            return acquisition
    if caller is not None and caller.attempted:
        failed, caller.failed = caller.failed, False
        if acquisitions and (failed or not all(owner.has_ended() for owner in acquisitions.values())):
            LOGGER.warning("release() was ignored: the caller does not hold this lock, and another thread or task does")
            return None
    return select_own(list(acquisitions), is_own)


def select_own(holders: list[A], is_own: Callable[[A], bool]) -> A | None:
    """Return the caller's latest acquisition, or else the only one, since a pool may release in another context.

    Raises:
        RuntimeError: there are several, and releasing the wrong one would admit another holder too early.
    """
    if (own := next(filter(is_own, reversed(holders)), None)) is not None:
        return own
    if len(holders) > 1:
        raise RuntimeError(
            f"this object has {len(holders)} holders, and the caller is not one of them; "
            "release it where it was acquired, or use one object per holder"
        )
    return next(iter(holders), None)
