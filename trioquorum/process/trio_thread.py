"""Runs a Trio event loop in a dedicated thread, for use from blocking code, other threads and other event loops."""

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
"""Timeout for a synchronous call into the loop; exceeding it means that the loop is stuck."""


SETTLING_ROUNDS: Final = 25
"""Loop iterations that ``wait_idle`` waits; an exception needs one per nursery to propagate."""


class TrioThread(Generic[StartedT]):
    """A thread that runs a Trio event loop.

    Its methods block and may be called from any other thread, including one that runs an event loop. ``ended`` is
    called in the thread when the loop exits, with the exception that ended it, or ``None`` after ``stop``. ``clock``
    replaces Trio's default clock.
    """

    def __init__(
        self,
        name: str,
        ended: Callable[[BaseException | None], object] = lambda _: None,
        clock: trio.abc.Clock | None = None,
    ) -> None:
        self.name = name
        self._clock = clock
        self._ended = ended
        self._token: trio.lowlevel.TrioToken | None = None
        self._nursery: trio.Nursery
        self._hold: threading.Event | None = None
        self._stopping = False
        self._thread: threading.Thread | None = None

    @property
    def held(self) -> bool:
        """Whether the loop is paused."""
        return self._hold is not None

    def start(self, main: Main[StartedT]) -> StartedT:
        """Start the thread, run ``main`` in it, and return the value that ``main`` passes to ``task_status.started``.

        Raises:
            Exception: ``main`` failed during startup. The thread is stopped then, as it is if this call is interrupted.
        """
        started: Future[StartedT] = Future()
        self._stopping = False
        # A daemon thread, so that a server that was never stopped does not block the program's exit.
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
            trio.run(run, clock=self._clock)
        except (Exception, BaseExceptionGroup) as error:  # noqa: BLE001 - raised where the thread was started
            failure = unwrap_group(error)
        if not started.done():
            started.set_exception(failure or ThreadEnded(f"{self.name} was stopped while it started"))
            failure = None
        self._ended(failure)

    def call(self, function: Callable[[], T]) -> T:
        """Call ``function`` in the loop's thread, between two task steps, and return its result or raise its exception.

        Raises:
            ThreadEnded: the loop is not running, or is paused.
        """
        result: Future[T] = Future()

        def work() -> None:
            try:
                result.set_result(function())
            except Exception as error:  # noqa: BLE001 - re-raised in the calling thread
                result.set_exception(error)

        self.call_soon(work)
        return result.result(CALL_TIMEOUT_S)

    def run(self, function: Callable[[], Awaitable[T]]) -> T:
        """Run the async ``function`` as a task and return its result. Interrupting the caller cancels the task.

        Raises:
            ThreadEnded: the loop is not running, is paused, or exits before the task finishes.
        """
        task = self.spawn(function)
        try:
            return task.result()
        except BaseException:
            if not task.done():
                task.cancel()
            raise

    def spawn(self, function: Callable[[], Awaitable[T]]) -> ThreadTask[T]:
        """Start the async ``function`` as a task without waiting for it.

        Raises:
            ThreadEnded: the loop is not running, or is paused.
        """
        task = ThreadTask[T](self)

        def begin() -> None:
            try:
                self._nursery.start_soon(task.run, function)
            except RuntimeError:  # The nursery is closed.
                task.fail(ThreadEnded(f"{self.name} has ended"))

        self.call_soon(begin)
        return task

    def wait_idle(self) -> None:
        """Let pending task steps run; if the loop is about to fail, wait until ``ended`` has been called."""
        if self._thread is None or self._hold is not None:
            return

        async def yield_to_tasks() -> None:
            await trio.lowlevel.checkpoint()
            for _ in range(SETTLING_ROUNDS):
                await trio.lowlevel.checkpoint()

        try:
            self.run(yield_to_tasks)
        except ThreadEnded:
            self._thread.join()

    def call_soon(self, function: Callable[[], object]) -> None:
        """Schedule ``function``, which must not raise, in the loop's thread, without waiting for it.

        Raises:
            ThreadEnded: the loop is not running, or is paused.
        """
        if self._hold is not None:
            raise ThreadEnded(f"{self.name} is paused")
        if self._token is None:
            raise ThreadEnded(f"{self.name} is not running")
        try:
            self._token.run_sync_soon(function)
        except trio.RunFinishedError:
            raise ThreadEnded(f"{self.name} has ended") from None

    def hold(self) -> None:
        """Pause the loop, as SIGSTOP pauses a process; returns once it is paused."""
        still, hold = threading.Event(), threading.Event()

        def block_loop() -> None:
            still.set()
            hold.wait()

        self.call_soon(block_loop)
        self._hold = hold
        still.wait(CALL_TIMEOUT_S)

    def resume(self) -> None:
        """Resume the loop if it is paused."""
        hold, self._hold = self._hold, None
        if hold is not None:
            hold.set()

    def stop(self) -> None:
        """Cancel all tasks and wait for the thread to exit. Idempotent."""
        self._stopping = True
        self.resume()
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
    """The main function of a ``TrioThread``; it calls ``task_status.started`` once it is ready."""

    def __call__(self, *, task_status: trio.TaskStatus[StartedT_co]) -> Awaitable[object]:
        """Run until cancelled."""


class ThreadEnded(Exception):
    """The thread's event loop was stopped or has failed, so it accepts no calls."""


class ThreadTask(Generic[T]):
    """A handle through which other threads wait for or cancel a task of a ``TrioThread``."""

    def __init__(self, thread: TrioThread[Any]) -> None:
        self._thread = thread
        self.future: Future[T] = Future()
        self._scope = trio.CancelScope()

    async def run(self, function: Callable[[], Awaitable[T]]) -> None:
        """Run ``function`` and store its result or exception."""
        try:
            await trio.lowlevel.checkpoint()
            with self._scope:
                self.future.set_result(await function())
        except Exception as error:  # noqa: BLE001 - re-raised in the calling thread
            self.future.set_exception(error)
        finally:
            if not self.future.done():
                self.future.set_exception(ThreadEnded(f"{self._thread.name} ended before the task finished"))

    def fail(self, error: Exception) -> None:
        """Record that the task could not be started."""
        self.future.set_exception(error)

    def done(self) -> bool:
        """Return whether the task has finished."""
        return self.future.done()

    def result(self) -> T:
        """Wait for the task, and return its result or raise its exception."""
        return self.future.result()

    def cancel(self) -> None:
        """Cancel the task and wait until it has finished."""
        try:
            self._thread.call_soon(self._scope.cancel)
            self.future.exception()
        except ThreadEnded:
            pass


def unwrap_group(error: BaseException) -> BaseException:
    """Unwrap exception groups that contain a single exception."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error
