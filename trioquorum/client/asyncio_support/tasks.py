"""The client's background tasks on asyncio, protected from cancellations that are not aimed at them.

``asyncio.run`` cancels every task when its main function returns, including those that other tasks need to release
their locks. The client's tasks keep running until it is closed, or until it is idle with no task left to close it.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from types import TracebackType
from typing import Any, Final, Self

import anyio

from trioquorum.client.asyncio_support.scopes import OneShotScope
from trioquorum.client.failures import common_reason, reraise
from trioquorum.system.introspection.loops import is_cancelled_by_anyio

NAME: Final = "trioquorum.client"


class _Task(asyncio.Task[None]):
    """A task that only its own cancel scopes can cancel: anyio calls ``cancel`` with a message for them."""

    def __init__(self, work: Coroutine[Any, Any, None], on_cancelled: Callable[[], object] | None = None) -> None:
        super().__init__(work, loop=asyncio.get_running_loop(), name=NAME)
        self._on_cancelled = on_cancelled

    def cancel(self, msg: Any | None = None) -> bool:
        if is_cancelled_by_anyio(msg):
            return super().cancel(msg)
        if self._on_cancelled is not None and not self.done():
            self.get_loop().call_soon(self._on_cancelled)  # The loop may not be running at this moment.
        return False


def is_client_task() -> bool:
    """Return whether the running task is a background task of a client, which ignores ``Task.cancel``."""
    return isinstance(asyncio.current_task(), _Task)


class Group:
    """The asyncio implementation of ``tasks.Background``."""

    def __init__(self) -> None:
        self._scopes: dict[_Task, anyio.CancelScope] = {}
        self._errors: list[BaseException] = []
        self._cancelled = False

    def start_soon(self, work: Callable[..., Coroutine[Any, Any, Any]], /, *args: Any) -> None:
        """Run ``work`` in a new task."""
        scope = anyio.CancelScope()
        if self._cancelled:
            scope.cancel()
        task = _Task(self._run(work, args, scope))
        self._scopes[task] = scope
        task.add_done_callback(self._scopes.pop)

    async def _run(
        self, work: Callable[..., Coroutine[Any, Any, Any]], args: tuple[Any, ...], scope: anyio.CancelScope
    ) -> None:
        try:
            with scope:
                await work(*args)
        except BaseException as error:
            self._errors.append(error)
            self.cancel()

    def cancel(self) -> None:
        """Cancel all tasks of the group."""
        self._cancelled = True
        for scope in tuple(self._scopes.values()):
            scope.cancel()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        interruption = error
        while self._scopes:
            if interruption is not None:
                self.cancel()
            try:
                with anyio.CancelScope(shield=interruption is not None):
                    await asyncio.wait(tuple(self._scopes))
            except asyncio.CancelledError as cancelled:
                interruption = cancelled
        if self._errors:
            _raise_errors(self._errors)
        if interruption is not None:
            raise interruption


class BackgroundRunner:
    """The asyncio implementation of ``tasks.beside``. The block may be entered in one task and exited in another.

    On exit it waits for ``main``. If that wait is cancelled, ``main`` continues in the background.
    """

    def __init__(
        self,
        main: Callable[[], Coroutine[Any, Any, None]],
        leave: Callable[[], object],
        on_cancelled: Callable[[], object],
        *,
        alone: bool,
    ) -> None:
        self._alone = alone
        self._main = main
        self._leave = leave
        self._on_cancelled = on_cancelled
        self._failure: BaseException | None = None
        self._scope = OneShotScope()

    async def __aenter__(self) -> None:
        if not self._alone:
            self._scope.__enter__()
        self._task = _Task(self._run_main(), self._on_cancelled)

    async def _run_main(self) -> None:
        try:
            await self._main()
        except BaseException as error:
            self._failure = error
            if self._alone:
                logging.getLogger(NAME).error("the client has ended", exc_info=error)
            self._scope.cancel()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with suppress(asyncio.CancelledError):  # The failure of ``main`` takes precedence.
            self._scope.__exit__(kind, error, trace)
        self._leave()
        with anyio.CancelScope(shield=True):
            await asyncio.wait((self._task,))
        if self._failure is not None:
            _raise_errors(
                [self._failure] if isinstance(error, asyncio.CancelledError | None) else [error, self._failure]
            )


def _raise_errors(errors: list[BaseException]) -> None:
    if len(errors) > 1:
        group = BaseExceptionGroup("several tasks failed", errors)
        raise common_reason(group) or group
    reraise(errors[0])
