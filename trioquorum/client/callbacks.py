"""Validates and calls the program's callbacks, so that a mistake in one of them cannot stop the client."""

import inspect
import logging
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Final

LOGGER: Final = logging.getLogger("trioquorum.client")
LOGGER.addHandler(logging.NullHandler())  # Silent unless the program configures logging.

_PROGRAMMING_ERRORS: Final = (AttributeError, NameError, TypeError)
"""These are printed even without logging, because a misspelt callback would otherwise seem not to be called."""


def require_sync(function: object, role: str, advice: str = "") -> None:
    """Raise TypeError unless ``function`` is callable, and a call runs its body; ``role`` names it in the message."""
    if not callable(function):
        raise TypeError(f"{role} must be a function, not {function!r}")
    if inspect.iscoroutinefunction(function):
        raise TypeError(f"{role} is called synchronously, so it cannot be an async function: {function!r}{advice}")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{role} cannot be a generator function, because a call would not run its body: {function!r}")


def reject_coroutine(result: object, function: object) -> None:
    """Raise TypeError if the synchronous call of ``function`` returned a coroutine, which would never be awaited."""
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(f"{function!r} returned a coroutine, but it is called synchronously and cannot be awaited")


def call_logged(function: Callable[..., object], *args: object) -> None:
    """Call a callback, and log any exception instead of raising it."""
    try:
        result = function(*args)
        if result is not None:
            reject_coroutine(result, function)
    except Exception as error:
        LOGGER.exception("callback %r failed; the client continues", function)
        if isinstance(error, _PROGRAMMING_ERRORS) and not _is_logging_configured():
            with suppress(OSError, ValueError):  # Standard error may be closed.
                traceback.print_exc()


def _is_logging_configured() -> bool:
    """Return whether the program has chosen a destination for the client's errors, or has turned them off."""
    inherited = LOGGER.parent is not None and LOGGER.parent.hasHandlers()
    return inherited or len(LOGGER.handlers) > 1 or not LOGGER.propagate or not LOGGER.isEnabledFor(logging.ERROR)
