"""Observes the jobs of asyncio's ``run_in_executor``, and with it of ``asyncio.to_thread``, by replacing that method.

A job is registered before any executor or instrumentation sees it, so it does not matter what they do with it. The
caller gets the loop's own future, so the job is cancelled exactly as it would be without the hook.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from concurrent import futures
from functools import partial
from typing import Any

from trioquorum.system.introspection import report_unknown_layout
from trioquorum.system.introspection.loops import on_trio

Observer = Callable[[], Iterable[set[object]]]
"""Called by the code that submits a job. Each returned set is not empty while that job is pending or running."""


def executor_observers() -> set[Observer] | None:
    """Return the observers of the running loop, after installing the hook; None if the loop forbids that."""
    if on_trio():
        return set()
    loop = sys.modules["asyncio"].get_running_loop()
    if not isinstance(hook := loop.run_in_executor, _Hook):
        try:
            hook = loop.run_in_executor = _Hook(loop)
        except AttributeError, TypeError:
            consequence = "any executor thread delays a release by up to one session timeout"
            report_unknown_layout(f"the event loop {type(loop).__name__}", consequence)
            return None
    return hook.observers


class _Hook:
    """Replaces ``run_in_executor`` of one loop. A job that no observer wants passes through unchanged."""

    def __init__(self, loop: Any) -> None:
        self.observers: set[Observer] = set()
        self._loop = loop
        self._previous = vars(loop).get("run_in_executor")

    def __call__(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        # The class's method is looked up for every call, because instrumentation may replace it later.
        submit = self._previous or partial(type(self._loop).run_in_executor, self._loop)
        if not (registries := [each for observer in self.observers for each in observer()]):
            return submit(executor, func, *args)
        job = _Job(registries, executor, func)
        submitted = submit(None if executor is None else job, job, *args)
        future = sys.modules["asyncio"].ensure_future(submitted, loop=self._loop)
        future.add_done_callback(job.on_done)
        return job.register_until_done(future)


class _Job:
    """Stands in for the executor and the function of one job."""

    def __init__(self, registries: Sequence[set[object]], executor: Any, function: Callable[..., Any]) -> None:
        self._registries = registries
        self._executor = executor
        self._function = function
        self._done = False

    def register_until_done(self, future: Any) -> Any:
        for registry in self._registries:
            registry.add(future)
            future.add_done_callback(registry.discard)
        return future

    def submit(self, *args: Any) -> Any:
        return self.register_until_done(self._executor.submit(*args))

    def on_done(self, _: object) -> None:
        self._done = True

    def __reduce__(self) -> tuple[object, ...]:
        """Give another process the bare function; the executor's future shows when it has ended."""
        return partial, (self._function,)

    def __call__(self, *args: Any) -> Any:
        running = self.register_until_done(futures.Future())  # Before the check, so ``on_done`` cannot slip between.
        try:
            if self._done:
                raise futures.CancelledError("the call was cancelled before its thread started")
            return self._function(*args)
        finally:
            running.set_result(None)
