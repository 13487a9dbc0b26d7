"""Probes of thread pools: AnyIO and Trio have no hook for their workers, so their stacks are inspected."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterable
from contextvars import Context
from types import FrameType, MethodType
from typing import Any, Final

from trioquorum.system.introspection import find_imported, report_unknown_layout
from trioquorum.system.introspection.parties import find_pool_job, module_of, read_stack

TRIO_THREAD_CACHE: Final = "trio._core._thread_cache"

Jobs = dict[threading.Thread, Context | None]
"""Busy workers and the context of each one's job. None stands for a job that is starting, ending or not recognized."""

_pids_with_workers: Final = {os.getpid()}


def find_jobs(threads: Iterable[threading.Thread] | None = None, *, with_executors: bool = False) -> Jobs:
    """Return the jobs of AnyIO's and Trio's workers among ``threads``, by default all; optionally also of executors."""
    threads = [each for each in (threading.enumerate() if threads is None else threads) if each.is_alive()]
    has_trio = find_imported("trio") is not None  # Read first, because another thread may complete the import.
    trio_worker = getattr(sys.modules.get(TRIO_THREAD_CACHE), "WorkerThread", None)
    is_known = hasattr(trio_worker, "_handle_job") and hasattr(threading.main_thread(), "_target")
    if has_trio and not is_known:
        report_unknown_worker()
        return dict.fromkeys(each for each in threads if each is not threading.current_thread())
    workers = {each: worker for each in threads if (worker := _find_worker(each, trio_worker)) is not None}
    if not workers and not with_executors:
        return {}
    # Before the stacks are read, so that no job starts unseen.
    jobs: Jobs = dict.fromkeys(each for each, worker in workers.items() if _has_unstarted_job(worker))
    frames = sys._current_frames()
    for thread in threads:
        innermost = frames.get(thread.ident or 0)
        if thread in workers and thread not in jobs:
            read_job = _read_anyio_job if workers[thread] is thread else _read_trio_job
            jobs |= read_job(thread, read_stack(innermost))
        elif with_executors and find_pool_job(read_stack(innermost)) is not None:
            jobs[thread] = None
    return jobs


def _find_worker(thread: threading.Thread, trio_worker: type | None) -> object:
    if type(thread).__module__.startswith("anyio."):
        return thread
    target = vars(thread).get("_target")  # It may be a proxy, whose attributes would run the program's code.
    return target.__self__ if type(target) is MethodType and type(target.__self__) is trio_worker else None


def _has_unstarted_job(worker: Any) -> bool:
    """Return whether a worker has a job that it has not taken yet, or lacks the attributes that would show that."""
    try:
        return worker._job is not None if hasattr(worker, "_handle_job") else worker.queue.qsize() > 0
    except AttributeError:
        return True


def _read_anyio_job(thread: Any, stack: list[FrameType]) -> Jobs:
    if any(module_of(frame) == "queue" and frame.f_locals.get("self") is thread.queue for frame in stack):
        return {thread: None} if thread.queue.unfinished_tasks else {}
    return {thread: _find_context(stack, "anyio.")} if stack else {}


def _read_trio_job(thread: threading.Thread, stack: list[FrameType]) -> Jobs:
    if not any(module_of(frame) == TRIO_THREAD_CACHE and frame.f_code.co_name == "_handle_job" for frame in stack):
        return {}
    modules = [module_of(frame) for frame in stack]
    is_lowlevel_job = "trio._threads" not in modules and any(each.startswith("outcome") for each in modules[1:])
    return {} if is_lowlevel_job else {thread: _find_context(stack, "trio._threads")}


def _find_context(stack: list[FrameType], package: str) -> Context | None:
    frames = (frame for frame in reversed(stack) if module_of(frame).startswith(package))
    return next((each for frame in frames for each in tuple(frame.f_locals.values()) if type(each) is Context), None)


def report_unknown_worker() -> None:
    """Log, once, that the context of a worker's job cannot be found."""
    report_unknown_layout("a worker thread of AnyIO or Trio", "a release may wait up to one session timeout for it")


def still_running(jobs: Jobs, *, with_executors: bool = False) -> Jobs:
    """Return those of ``jobs`` that have not ended. A worker with another context has begun a later job."""
    now = find_jobs(jobs, with_executors=with_executors) if jobs else {}
    return {thread: context for thread, context in now.items() if jobs[thread] is None or jobs[thread] is context}


def forget_inherited_workers() -> None:
    """Empty Trio's cache of idle threads after a fork that skipped Python's at-fork hooks, as uWSGI's does.

    Raises:
        RuntimeError: this version of Trio does not allow it, so work given to those threads would never run.
    """
    if os.getpid() not in _pids_with_workers:
        cache = getattr(sys.modules.get(TRIO_THREAD_CACHE), "THREAD_CACHE", None)
        if (idle := getattr(cache, "_idle_workers", None)) is None:
            advice = "run uWSGI with --py-call-uwsgi-fork-hooks or --lazy-apps"
            raise RuntimeError(f"this process was forked without Python's at-fork hooks; {advice}")
        idle.clear()
        _pids_with_workers.add(os.getpid())
