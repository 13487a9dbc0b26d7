"""The base of recipes whose ``run`` calls last until ``stop``."""

from collections.abc import Iterator
from contextlib import contextmanager

import anyio


class Stoppable:
    """A request to stop applies to all running ``run`` calls of one object, or to the next one if none is running."""

    def __init__(self) -> None:
        self._stopping = False
        self._runs = 0
        self._stop_scopes: dict[anyio.CancelScope, None] = {}

    def stop(self) -> None:
        """Make this object's ``run`` calls return."""
        self._stopping = True
        for scope in self._stop_scopes:
            scope.cancel()

    @contextmanager
    def _running(self) -> Iterator[None]:
        """Count the block as a ``run`` call. The last one to end clears the request to stop."""
        self._runs += 1
        try:
            yield
        finally:
            self._runs -= 1
            self._stopping = self._stopping and self._runs > 0

    @contextmanager
    def _cancelled_by_stop(self) -> Iterator[anyio.CancelScope]:
        """Run the block in a scope that a later ``stop`` cancels."""
        with anyio.CancelScope() as scope:
            self._stop_scopes[scope] = None
            try:
                yield scope
            finally:
                del self._stop_scopes[scope]
