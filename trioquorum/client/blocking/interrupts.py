"""Context managers of the blocking client that leave nothing behind, wherever a signal handler raises.

An ``Activity``, such as an attempt to acquire a lock, is created inert. Its cleanup is armed before it starts. ``try``
alone is not enough: an exception can arrive on the first line of ``__exit__``, or while an earlier one is handled. So
each activity also has a guard, an object that is freed only when no code can exit the activity any more:

- for a ``with`` statement, the bound ``__exit__`` on its stack, which is created for that statement alone;
- otherwise, as under ``ExitStack``, the context manager itself if it was created for one use.

Freeing the guard aborts the activity. A finished activity has no guard, so normally no finalizer runs.
"""

from __future__ import annotations

import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ContextDecorator, suppress
from functools import partial
from types import MethodType
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeVar

from trioquorum.client.callbacks import require_sync
from trioquorum.client.leases.ownership import select_only
from trioquorum.system.introspection.parties import is_called_by_with_statement

F = TypeVar("F", bound=Callable[..., Any])
V = TypeVar("V")
V_co = TypeVar("V_co", covariant=True)

_GUARDS: Final[dict[object, weakref.ref[Any]]] = {}
_STARTING: Final = threading.local()
"""``statement`` is the ``with`` statement that has looked up ``__exit__``, and calls ``__enter__`` next."""


class Activity(Protocol[V_co]):
    """Work in the client's thread that lasts for a block of the program."""

    def start(self) -> V_co:
        """Start the work, and return the value of the block."""

    def finish(self) -> None:
        """End the work after its block has succeeded, and raise its failure, if any."""

    def abort(self) -> None:
        """End the work from any state, without waiting. Idempotent, and safe in a finalizer."""

    def wait_stopped(self) -> None:
        """Wait until aborted work has cleaned up."""

    def is_own(self) -> bool:
        """Return whether the calling code runs inside this activity's block."""


class _Statement:
    """One execution of a ``with`` statement."""

    def __init__(self, context: InterruptSafeContext[Any], bound_exit: Callable[..., None]) -> None:
        self.context = context
        self.bound_exit = weakref.ref(bound_exit)
        self.activity: Activity[Any] | None = None


def _exit(context: InterruptSafeContext[Any], kind: type[BaseException] | None, *_: object) -> None:
    context._exit(context._select(None), failed=kind is not None)


def _exit_statement(statements: list[_Statement], kind: type[BaseException] | None, *_: object) -> None:
    context, activity = statements[0].context, statements[0].activity
    context._exit(context._select(activity), failed=kind is not None)


class _ExitMethod:
    """The descriptor of ``__exit__``. It gives a ``with`` statement a callable that nothing else refers to."""

    def __get__(self, context: InterruptSafeContext[Any] | None, _: object = None) -> Callable[..., None]:
        if context is None:
            return _exit
        if not is_called_by_with_statement():
            return MethodType(_exit, context)
        statements: list[_Statement] = []
        bound_exit = partial(_exit_statement, statements)
        statements.append(_Statement(context, bound_exit))
        _STARTING.statement = statements[0]
        return bound_exit


class InterruptSafeContext(ABC, Generic[V]):
    """A context manager that runs one ``Activity`` per block. Threads may share it."""

    _guards_itself = False

    def __init__(self) -> None:
        self._activities: dict[Activity[V], None] = {}

    @abstractmethod
    def _new_activity(self) -> Activity[V]:
        """Return the activity of the next block, without starting it."""

    def __enter__(self) -> V:
        statement: _Statement | None = vars(_STARTING).pop("statement", None)
        activity = self._new_activity()
        if statement is not None and statement.context is self and statement.bound_exit() is not None:
            statement.activity = activity
            self._guard(activity, statement.bound_exit())
        elif self._guards_itself:
            self._guard(activity, self)
        return self._enter(activity)

    if TYPE_CHECKING:

        def __exit__(self, kind: type[BaseException] | None, *_: object) -> None: ...

    else:
        __exit__ = _ExitMethod()

    def _guard(self, activity: Activity[V], guard: object) -> None:
        _GUARDS[activity] = weakref.ref(guard, partial(_abort, self._activities, activity))

    def _enter(self, activity: Activity[V]) -> V:
        try:
            value = activity.start()
            self._activities[activity] = None
            return value
        except BaseException:
            self._withdraw(activity)
            raise

    def _select(self, activity: Activity[V] | None) -> Activity[V] | None:
        """Return the activity that an exit ends. ``activity`` is that of the ``with`` statement, if there is one."""
        activities = list(self._activities)
        return (
            activity or next((each for each in reversed(activities) if each.is_own()), None) or select_only(activities)
        )

    def _exit(self, activity: Activity[V] | None, *, failed: bool) -> None:
        if activity is None:
            return
        try:
            if failed:
                self._withdraw(activity)
            else:
                activity.finish()
                _forget(self._activities, activity)
        except BaseException:
            _abort(self._activities, activity)
            raise

    def _withdraw(self, activity: Activity[V]) -> None:
        _abort(self._activities, activity)
        with suppress(Exception):  # The program's own exception takes precedence.
            activity.wait_stopped()


class ActivityBlock(InterruptSafeContext[V], ContextDecorator):
    """The block that a method such as ``held`` returns. Its activities end when it is freed."""

    _guards_itself = True

    def __init__(self, new_activity: Callable[[], Activity[V]]) -> None:
        super().__init__()
        self._create = new_activity

    def _new_activity(self) -> Activity[V]:
        return self._create()

    def __call__(self, func: F) -> F:
        """Run each call of ``func`` in a block; raise TypeError if its body would run only after the block."""
        require_sync(func, "a function that is decorated with a blocking recipe")
        return super().__call__(func)


def _abort(activities: dict[Activity[V], None], activity: Activity[V], _: object = None) -> None:
    activity.abort()
    _forget(activities, activity)


def _forget(activities: dict[Activity[V], None], activity: Activity[V]) -> None:
    activities.pop(activity, None)
    _GUARDS.pop(activity, None)
