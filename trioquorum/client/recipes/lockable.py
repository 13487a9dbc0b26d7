"""``async with lock:``, ``acquire`` and ``release``, for every recipe that has a ``held`` block."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from functools import partial
from types import TracebackType
from typing import Any, Final, Generic, Literal, TypeVar, overload

import anyio

from trioquorum.client.client import Client
from trioquorum.client.lease import CLOSED
from trioquorum.client.recipes.callers import Caller, find_caller, register_caller, select_own, select_release
from trioquorum.client.recipes.handles import HandleScope, LockHandle, get_hold, held_handles
from trioquorum.client.recipes.places import HELD_BY_CALLER
from trioquorum.client.recipes.worker_threads import track_executor_calls, track_possible_users
from trioquorum.client.tasks import task_ended
from trioquorum.client.transaction import as_bytes
from trioquorum.errors import Code, RequestFailed, TimedOut

V = TypeVar("V")

OWNER_POLL_S: Final = 0.25
"""How often a lost acquisition checks whether its owner can still release it."""


class Lockable(ABC, Generic[V]):
    """A lock that any number of tasks may share; each of them waits for its own turn."""

    def __init__(self, client: Client, identifier: bytes | str, timeout: float | None) -> None:
        self._client = client
        self._identifier = encode_identifier(identifier)
        self._timeout = timeout
        self._blocks: dict[AbstractAsyncContextManager[V], list[LockHandle]] = {}
        self._acquisitions: dict[_Acquisition[V], Caller] = {}

    @abstractmethod
    def _hold(self, data: bytes, timeout: float | None) -> AbstractAsyncContextManager[V]:
        """Return a block that holds the lock."""

    def held(self, data: bytes = b"", *, timeout: float | None = None) -> AbstractAsyncContextManager[V]:
        """Return a block like ``async with lock:``, with another identifier or timeout than the lock's."""
        return self._hold(data or self._identifier, self._timeout if timeout is None else timeout)

    async def __aenter__(self) -> V:
        block, outer = self.held(), len(held_handles())
        value = await block.__aenter__()
        self._blocks[block] = held_handles()[outer:]
        return value

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        block = select_own(list(self._blocks), lambda each: _is_own(self._blocks[each]))
        if block is None:
            raise RuntimeError("the block of this lock was not entered")
        del self._blocks[block]
        return await block.__aexit__(kind, error, trace)

    @overload
    def acquire(self, blocking: Literal[True] = True, timeout: float | None = None) -> Coroutine[Any, Any, V]: ...

    @overload
    def acquire(self, blocking: bool, timeout: float | None = None) -> Coroutine[Any, Any, V | Literal[False]]: ...

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> Coroutine[Any, Any, V | Literal[False]]:
        """Acquire the lock until ``release``, and return its handle; without ``blocking``, False if it is not free.

        Unlike a block, the caller is not cancelled when the lock is lost, and has to check the handle.

        Raises:
            TimedOut: the lock was not acquired within ``timeout`` seconds.
        """
        # Not ``async def``: the lock belongs to the caller's context even if ``asyncio.wait_for`` adds a task.
        acquisition = _Acquisition(self._client, partial(self.held, timeout=timeout if blocking else 0))
        return self._acquire(acquisition, register_caller(self, _TaskCaller).begin_attempt(), blocking)

    async def _acquire(self, acquisition: _Acquisition[V], caller: Caller, blocking: bool) -> V | Literal[False]:
        try:
            value = await acquisition.acquire()
        except TimedOut:
            if blocking:
                raise
            return False
        self._acquisitions[acquisition], caller.failed = caller, False
        return value

    async def release(self) -> bool:
        """Release the lock that ``acquire`` took; return False if there is none.

        Raises:
            RequestFailed: SESSIONEXPIRED: the lock was lost before, so another client may have held it meanwhile.
        """
        self._client.shared_session.require_own_loop()
        acquisition = select_release(find_caller(self), self._acquisitions, lambda each: _is_own(each.handles))
        if acquisition is None or (any(map(_is_own, self._blocks.values())) and not _is_own(acquisition.handles)):
            return False
        del self._acquisitions[acquisition]
        await acquisition.release()
        return True

    def _own_handles(self) -> list[LockHandle]:
        held = [*self._blocks.values(), *(each.handles for each in self._acquisitions)]
        return next(filter(_is_own, reversed(held)), [])

    @property
    def is_acquired(self) -> bool:
        """True if the caller holds the lock, through ``with lock:`` or ``acquire``, and has not lost it."""
        handles = self._own_handles()
        return bool(handles) and not any(handle.lost for handle in handles)

    @property
    def fencing_token(self) -> int | None:
        """The fencing token of the caller's ``with lock:`` or ``acquire``, and None outside them."""
        return max((handle.fencing_token for handle in self._own_handles()), default=None)


def encode_identifier(identifier: bytes | str) -> bytes:
    """Return the data of a contender's znode."""
    return identifier.encode() if isinstance(identifier, str) else as_bytes(identifier) or b""


def _is_own(handles: list[LockHandle]) -> bool:
    return any(each is handles[0] for each in held_handles()) if handles else False


class _TaskCaller(Caller):
    """The task that calls ``acquire``."""

    def __init__(self, lock: object) -> None:
        super().__init__(lock)
        self._task = anyio.get_current_task().id
        self._ended = task_ended()

    def is_current(self) -> bool:
        return self._task == anyio.get_current_task().id and not self._ended()

    def has_ended(self) -> bool:
        return self._ended()


class _Acquisition(Generic[V]):
    """Keeps a block entered in a background task, so that the caller's cancel scopes need not nest around it."""

    def __init__(self, client: Client, make: Callable[[], AbstractAsyncContextManager[V]]) -> None:
        client.shared_session.require_own_loop()
        track_executor_calls()
        self.handles: list[LockHandle] = []
        self._client = client
        self._make = make
        self._owner_ended = task_ended()
        self._handle_scope = HandleScope(anyio.get_current_task().id).enter()
        self._cancel_scope = anyio.CancelScope()
        self._settled, self._released, self._finished = anyio.Event(), anyio.Event(), anyio.Event()
        self._value: list[V] = []
        self._error: Exception | None = None

    async def acquire(self) -> V:
        paths = {handle.path for handle in held_handles(anyio.get_current_task().id)}
        try:
            if self._client.shared_session.lifecycle.go_on(partial(self._hold, paths)):
                try:
                    await self._settled.wait()
                except BaseException:
                    self._cancel_scope.cancel()
                    await self._finish()
                    raise
            if not self._value:
                raise self._error or RequestFailed(Code.SESSIONEXPIRED, "", CLOSED)
        except BaseException:
            self._handle_scope.retired = True
            raise
        for handle in self.handles:
            self._handle_scope.add(handle)
        return self._value[0]

    async def release(self) -> None:
        for handle in self.handles:
            get_hold(handle).users_unknown = self._owner_ended() and not _is_own(self.handles)
        self._handle_scope.leave()
        self._handle_scope.retired = self._handle_scope.task != anyio.get_current_task().id
        try:
            for handle in self.handles:
                handle.check()
        finally:
            await self._finish()
        if self._error is not None:
            raise self._error

    async def _finish(self) -> None:
        self._released.set()
        await self._client.give_back(self._finished.wait)

    async def _hold(self, paths: set[str]) -> None:
        HELD_BY_CALLER.set(("task", paths))
        try:
            with self._cancel_scope:
                async with self._make() as value:
                    self.handles += held_handles(anyio.get_current_task().id)
                    self._value.append(value)
                    self._settled.set()
                    with track_possible_users(self.handles, self._owner_ended):
                        await self._wait_for_release()
        except Exception as error:  # noqa: BLE001 - raised by acquire or release
            self._error = error
        finally:
            self._settled.set()
            self._finished.set()

    async def _wait_for_release(self) -> None:
        """Keep the znode even after a loss, until the owner releases it or can no longer do so."""
        lifecycle = self._client.shared_session.lifecycle
        try:
            await self._released.wait()
        finally:
            while not self._released.is_set():
                if lifecycle.closing and (self._owner_ended() or lifecycle.closed_by == self._handle_scope.task):
                    break
                with anyio.move_on_after(OWNER_POLL_S, shield=True):
                    await self._released.wait()
