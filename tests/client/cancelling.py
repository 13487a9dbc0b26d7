"""Cancel a program at each of its awaits in turn, and check that it leaves nothing behind.

::

    def lock(client, path):
        return Lock(client, path).held()

    cancel_everywhere(way, zookeeper, lock)

Every run has its own client and path, and all runs are concurrent. ``WAYS`` are the kinds of cancellation: a cancel
scope on Trio or asyncio, and ``Task.cancel``, which ``asyncio.timeout`` uses. ``Task.cancel`` is called either while
the task waits, or just after the awaited event.
"""

import asyncio
import importlib.util
import re
import types
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any

import anyio
import msgspec
import pytest

from trioquorum.client import Client, connect_tcp
from trioquorum.client.recipes import Lock
from trioquorum.testing import ZooKeeper

Scene = Callable[[Client, str], AbstractAsyncContextManager[object]]

SESSION_MS = 40_000
"""Long enough that no session expires during a test."""

END_S = 10
"""Timeout for any operation that does not wait for a session to expire."""

PLACES_MAX = 400
LATER_MAX = 25
"""The number of points at which a task is cancelled a second time during its cleanup."""


class Way(msgspec.Struct, frozen=True):
    """A kind of cancellation. ``native``: by ``Task.cancel``; ``late``: after the wake-up, before the task runs."""

    name: str
    backend: str = "asyncio"
    native: bool = False
    late: bool = False
    uvloop: bool = False

    def __str__(self) -> str:
        return self.name


WAYS = [
    Way("trio", "trio"),
    Way("anyio"),
    Way("asyncio", native=True),
    Way("asyncio_late", native=True, late=True),
    pytest.param(
        Way("uvloop", native=True, uvloop=True),
        marks=pytest.mark.skipif(importlib.util.find_spec("uvloop") is None, reason="uvloop is not installed"),
    ),
]


class Steps:
    """Counts a task's suspension points, and calls ``cancel`` at one of them."""

    def __init__(self, stop_at: int, cancel: Callable[[], object], *, late: bool) -> None:
        self.count = 0
        self.stop_at = stop_at
        self._cancel = cancel
        self._late = late

    async def follow(self, work: Coroutine[Any, Any, None]) -> None:
        await self._follow(work)

    @types.coroutine
    def _follow(self, work: Coroutine[Any, Any, None]) -> Generator[Any, Any, None]:
        go_on: Callable[[], Any] = partial(work.send, None)
        while True:
            try:
                waits_for = go_on()
            except StopIteration:
                return
            self.count += 1
            if self.count == self.stop_at:
                if self._late and asyncio.isfuture(waits_for):
                    waits_for.add_done_callback(lambda _: self._cancel())
                else:
                    self._cancel()
            try:
                go_on = partial(work.send, (yield waits_for))
            except BaseException as error:
                go_on = partial(work.throw, error)


class Turns:
    """Runs one scenario against one server, once for each cancellation point."""

    def __init__(self, way: Way, zookeeper: ZooKeeper, scene: Scene) -> None:
        self.way = way
        self.zookeeper = zookeeper
        self.scene = scene
        self.held = 0
        self.cut = anyio.Event()

    @asynccontextmanager
    async def connect(self, lock_path: str) -> AsyncIterator[Client]:
        """Open a client. In half of the ways it has held a lock, so that its next acquisitions defer their watches."""
        async with connect_tcp(self.zookeeper.hosts, session_timeout_ms=SESSION_MS) as client:
            if self.way.late or self.way.backend == "trio":
                async with Lock(client, lock_path):
                    pass
            yield client

    async def turn(self, stop_at: int, *, stays: bool = False) -> int:
        """Cancel at point ``stop_at`` and return the number of points. With ``stays``, count from the first
        cancellation.
        """
        scope = anyio.CancelScope()
        task: asyncio.Task[None] | None = None

        def cancel() -> None:
            if task is None:
                scope.cancel()
            else:
                task.cancel()

        steps = Steps(0 if stays else stop_at, cancel, late=self.way.late)

        async def work() -> None:
            async with (
                self.connect(f"/first{stop_at}") as client,
                self.scene(client, f"/scene{stop_at}"),
            ):
                await anyio.lowlevel.checkpoint()
                if stays:
                    self.held += 1
                    try:
                        await anyio.sleep_forever()
                    finally:
                        steps.count, steps.stop_at = 0, stop_at

        async def end() -> None:
            await self.cut.wait()
            cancel()

        async with anyio.create_task_group() as tasks:
            if stays:
                tasks.start_soon(end)
            if self.way.native:
                task = asyncio.create_task(steps.follow(work()))
                await asyncio.wait([task])
                if not task.cancelled():
                    task.result()
            else:
                with scope:
                    await steps.follow(work())
        return steps.count

    async def once(self) -> None:
        """Cancel the scenario at each suspension point in turn."""
        places = await self.turn(0)
        assert 0 < places < PLACES_MAX
        with anyio.fail_after(END_S):
            async with anyio.create_task_group() as tasks:
                for stop_at in range(1, places + 1):
                    tasks.start_soon(self.turn, stop_at)
            await self.nothing_is_left()

    async def twice(self, *, away: bool) -> None:
        """Cancel each holder, then again at every point of its cleanup. With ``away``, the server is down."""
        turns = LATER_MAX if self.way.native else 1
        async with anyio.create_task_group() as tasks:
            for stop_at in range(turns):
                tasks.start_soon(partial(self.turn, stop_at, stays=True))
            while self.held < turns:
                await anyio.sleep(0.01)
            if away:
                await anyio.to_thread.run_sync(self.zookeeper.stop)
            self.cut.set()
            tasks.cancel_scope.deadline = anyio.current_time() + END_S
        assert not tasks.cancel_scope.cancelled_caught, "some did not end"
        with anyio.fail_after(END_S):
            await self.nothing_is_left()

    async def nothing_is_left(self) -> None:
        """Wait until no client task remains and, if the server is up, no session or held znode."""
        while left := [*self.tasks(), *(held(self.zookeeper) if self.zookeeper.running else [])]:
            try:
                await anyio.sleep(0.02)
            except BaseException as error:
                error.add_note(f"left: {left}")
                raise

    def tasks(self) -> list[object]:
        """Return the clients' background tasks that are still running."""
        if self.way.backend == "trio":
            return []  # They are children of tasks that have ended.
        return [task for task in asyncio.all_tasks() if task.get_name() == "trioquorum.client"]


def held(zookeeper: ZooKeeper) -> list[object]:
    """Return the sessions and sequential znodes on the server; any that remain are leaks."""
    leader = zookeeper._servers[zookeeper.leader]
    sessions = leader.call(lambda: list(leader.database.tree.sessions))
    return [*sessions, *(path for path in zookeeper.tree() if re.search(r"\d{10}$", path))]


def run(way: Way, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
    anyio.run(main, backend=way.backend, backend_options={"use_uvloop": True} if way.uvloop else {})


def cancel_everywhere(way: Way, zookeeper: ZooKeeper, scene: Scene) -> None:
    """Cancel ``scene`` at every suspension point, including the connect, and check that nothing leaks."""
    run(way, Turns(way, zookeeper, scene).once)


def cancel_twice(way: Way, zookeeper: ZooKeeper, scene: Scene, *, away: bool) -> None:
    """Cancel a holder, and again during its cleanup. With ``away``, the server has just stopped."""
    run(way, partial(Turns(way, zookeeper, scene).twice, away=away))
