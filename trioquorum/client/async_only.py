"""Explains the mistake if a program uses a plain ``with`` on an object of the async client."""

from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from functools import wraps
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, NoReturn, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

_BLOCKING_NAMES: Final = {"Connection": "Client", "_QueuedLock": "ReadWriteLock"}
"""The async classes whose counterparts in ``trioquorum.client.blocking`` have other names."""


class AsyncOnly:
    """A base class for async context managers, whose ``with`` raises a ``TypeError`` that names the alternatives."""

    if not TYPE_CHECKING:  # A type checker must still reject ``with``.

        def __enter__(self) -> NoReturn:
            raise _plain_with_error(self._owner_class())

        def __exit__(self, *_: object) -> None:
            """Do nothing. Python looks this method up before it calls ``__enter__``."""

    def _owner_class(self) -> type:
        return type(self)


class _AsyncBlock(AsyncOnly, Generic[T]):
    """Forwards to an async context manager that a method of ``recipe`` has returned.

    The methods return the manager's own coroutines, so that the stack of a task under a lock has no extra frame.
    """

    def __init__(self, recipe: object, manager: Any) -> None:
        self._recipe_class = type(recipe)
        self._manager = manager

    def __aenter__(self) -> Coroutine[Any, Any, T]:
        entering: Coroutine[Any, Any, T] = self._manager.__aenter__()
        return entering

    def __aexit__(self, *details: object) -> Coroutine[Any, Any, bool | None]:
        exiting: Coroutine[Any, Any, bool | None] = self._manager.__aexit__(*details)
        return exiting

    def __call__(self, function: R) -> R:
        """Decorate an async function, as every result of ``asynccontextmanager`` can."""
        decorated: R = self._manager(function)
        return decorated

    def _owner_class(self) -> type:
        return self._recipe_class


M = TypeVar("M", bound=AbstractAsyncContextManager[Any])


def async_only(method: Callable[Concatenate[R, P], M]) -> Callable[Concatenate[R, P], M]:
    """Make the async context manager that a recipe's method returns an ``AsyncOnly``."""

    @wraps(method)
    def block(recipe: R, /, *args: P.args, **options: P.kwargs) -> Any:
        return _AsyncBlock(recipe, method(recipe, *args, **options))

    return block


def _plain_with_error(kind: type) -> TypeError:
    own = next(base for base in kind.__mro__ if base.__module__.startswith("trioquorum.client."))
    name = _BLOCKING_NAMES.get(own.__name__, own.__name__)
    return TypeError(
        f"the async {name} needs `async with`; for a plain `with`, use `trioquorum.client.blocking.{name}`"
    )
