"""A run of Trio in a thread of its own: so blocking code, other threads and other event loops can use what it runs."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any, Final, Generic, Protocol, TypeVar

import trio

T = TypeVar("T")
StartedT = TypeVar("StartedT")
StartedT_co = TypeVar("StartedT_co", covariant=True)

CALL_TIMEOUT_S: Final = 60.0
"""How long a call may take that never waits by itself: beyond it the loop is stuck."""


SETTLING_ROUNDS: Final = 25
"""An error needs one for each nursery on its way up."""


class TrioThread(Generic[StartedT]):
    """Every method may be called from any other thread, also from one that runs an event loop; it blocks that thread.

    ``ended`` is called in the thread when the run is over, with what ended it: ``None`` when ``stop`` did.
    """

    def __init__(self, name: str, ended: Callable[[BaseException | None], object] = lambda _: None) -> None:
        self.name = name
        self._ended = ended
        self._token: trio.lowlevel.TrioToken | None = None
        self._nursery: trio.Nursery
        self._hold: threading.Event | None = None
        self._stopping = False
        self._thread: threading.Thread | None = None

    @property
    def held(self) -> bool:
        """Whether the loop stands still."""
        return self._hold is not None

    def start(self, main: Main[StartedT]) -> StartedT:
        """Run ``main``; returns what it passed to ``task_status``.

        Raises:
            Exception: what ended ``main`` before that. Then, and when this call is interrupted, nothing is left behind.
        """
        started: Future[StartedT] = Future()
        self._stopping = False
        # No program has to wait for a server that it forgot to stop.
        self._thread = threading.Thread(target=self._run, args=(main, started), name=self.name, daemon=True)
        self._thread.start()
        try:
            return started.result()
        except BaseException:
            self.stop()
            raise

    def _run(self, main: Main[StartedT], started: Future[StartedT]) -> None:
        async def run() -> None:
            async with trio.open_nursery() as self._nursery:
                self._token = trio.lowlevel.current_trio_token()
                if self._stopping:
                    return
                value: StartedT = await self._nursery.start(main)
                started.set_result(value)

        failure: BaseException | None = None
        try:
            trio.run(run)
        except (Exception, BaseExceptionGroup) as error:  # noqa: BLE001 - raised where the thread was started
            failure = innermost(error)
        if not started.done():
            started.set_exception(failure or ThreadEnded(f"{self.name} was stopped while it started"))
            failure = None
        self._ended(failure)

    def call(self, function: Callable[[], T]) -> T:
        """What ``function`` returns or raises, called between two steps of the run.

        Raises:
            ThreadEnded: there is no run, or it stands still.
        """
        result: Future[T] = Future()

        def work() -> None:
            try:
                result.set_result(function())
            except Exception as error:  # noqa: BLE001 - raised where it was asked for
                result.set_exception(error)

        self.call_soon(work)
        return result.result(CALL_TIMEOUT_S)

    def run(self, function: Callable[[], Awaitable[T]]) -> T:
        """What the async ``function`` returns or raises, in a task of the run. Who is interrupted cancels it.

        Raises:
            ThreadEnded: there is no run, it stands still, or it ended meanwhile.
        """
        task = self.spawn(function)
        try:
            return task.result()
        except BaseException:
            if not task.done():
                task.cancel()
            raise

    def spawn(self, function: Callable[[], Awaitable[T]]) -> ThreadTask[T]:
        """Begin a task of the run.

        Raises:
            ThreadEnded: there is no run, or it stands still.
        """
        task = ThreadTask[T](self)

        def begin() -> None:
            try:
                self._nursery.start_soon(task.run, function)
            except RuntimeError:  # The run is at its end and takes no more tasks.
                task.fail(ThreadEnded(f"{self.name} has ended"))

        self.call_soon(begin)
        return task

    def wait_idle(self) -> None:
        """Let what is going on come to its end; if the run is about to fail, return when ``ended`` was called."""
        if self._thread is None or self._hold is not None:
            return

        async def go_round() -> None:
            await trio.lowlevel.checkpoint()
            for _ in range(SETTLING_ROUNDS):
                await trio.lowlevel.checkpoint()

        try:
            self.run(go_round)
        except ThreadEnded:
            self._thread.join()

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call ``function``, which must not raise, between two steps of the run; nobody waits for it.

        Raises:
            ThreadEnded: there is no run, or it stands still.
        """
        if self._hold is not None:
            raise ThreadEnded(f"{self.name} stands still")
        if self._token is None:
            raise ThreadEnded(f"{self.name} does not run")
        try:
            self._token.run_sync_soon(function)
        except trio.RunFinishedError:
            raise ThreadEnded(f"{self.name} has ended") from None

    def hold(self) -> None:
        """Let the loop stand still, as SIGSTOP does to a process, until ``let_go``; returns when it does."""
        still, hold = threading.Event(), threading.Event()

        def stand_still() -> None:
            still.set()
            hold.wait()

        self.call_soon(stand_still)
        self._hold = hold
        still.wait(CALL_TIMEOUT_S)

    def let_go(self) -> None:
        """End ``hold``, if it stands still."""
        hold, self._hold = self._hold, None
        if hold is not None:
            hold.set()

    def stop(self) -> None:
        """Cancel everything; returns when the thread has ended. Idempotent."""
        self._stopping = True
        self.let_go()
        if self._thread is None:
            return
        if self._token is not None:
            try:
                self._token.run_sync_soon(lambda: self._nursery.cancel_scope.cancel(reason="stopped"))
            except trio.RunFinishedError:
                pass
        self._thread.join()
        self._thread = self._token = None


class Main(Protocol[StartedT_co]):
    """What a thread runs until it is stopped; ``task_status`` is notified once it has started."""

    def __call__(self, *, task_status: trio.TaskStatus[StartedT_co]) -> Awaitable[object]:
        """Run."""


class ThreadEnded(Exception):
    """The run was stopped or has failed, so nothing can be called in it."""


class ThreadTask(Generic[T]):
    """A task of a ``TrioThread``, for other threads."""

    def __init__(self, thread: TrioThread[Any]) -> None:
        self._thread = thread
        self._result: Future[T] = Future()
        self._scope = trio.CancelScope()

    async def run(self, function: Callable[[], Awaitable[T]]) -> None:
        """Do it."""
        await trio.lowlevel.checkpoint()
        try:
            with self._scope:
                self._result.set_result(await function())
        except Exception as error:  # noqa: BLE001 - raised where it was asked for
            self._result.set_exception(error)
        finally:
            if not self._result.done():
                self._result.set_exception(ThreadEnded(f"{self._thread.name} ended meanwhile"))

    def fail(self, error: Exception) -> None:
        """It cannot begin."""
        self._result.set_exception(error)

    def done(self) -> bool:
        """Whether it has ended."""
        return self._result.done()

    def result(self) -> T:
        """Wait for its end: what it returned or raised."""
        return self._result.result()

    def cancel(self) -> None:
        """Cancel it, and wait until it has ended."""
        try:
            self._thread.call_soon(self._scope.cancel)
            self._result.exception()
        except ThreadEnded:
            pass


def innermost(error: BaseException) -> BaseException:
    """``error``, without the groups around it that hold nothing else."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error
