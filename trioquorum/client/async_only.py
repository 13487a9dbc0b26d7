"""Explains the mistake if a program uses a plain ``with`` on an object of the async client."""

from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from functools import wraps
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

_BLOCKING_NAMES: Final = {"Connection": "Client", "_QueuedLock": "ReadWriteLock"}
"""The async classes whose counterparts in ``trioquorum.client.blocking`` have other names."""


class _PlainWithError(TypeError, AttributeError):
    """The ``TypeError`` of a plain ``with``. It is also an ``AttributeError``, so that ``hasattr`` returns False."""


class _MissingMethod:
    """A descriptor whose lookup on an instance fails with an error that names the alternatives to ``with``."""

    def __get__(self, instance: "AsyncOnly | None", owner: type) -> Self:
        if instance is None:
            return self
        own = next(it for it in instance._owner_class().__mro__ if it.__module__.startswith("trioquorum.client."))
        name = _BLOCKING_NAMES.get(own.__name__, own.__name__)
        raise _PlainWithError(
            f"the async {name} needs `async with`; for a plain `with`, use `trioquorum.client.blocking.{name}`"
        )


class AsyncOnly:
    """A base class for async context managers, whose ``with`` raises a ``TypeError`` that names the alternatives.

    The object must not pass for a synchronous context manager, because libraries such as dependency-injector and svcs
    would then enter or exit it as one. So the class defines only the method that ``with`` looks up first.
    """

    if not TYPE_CHECKING:  # A type checker must still reject ``with``.
        __exit__ = _MissingMethod()

    def __dir__(self) -> list[str]:
        """Omit the missing method, because programs call ``getattr`` with each name that ``dir`` lists."""
        return [name for name in super().__dir__() if name != "__exit__" or hasattr(self, name)]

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
