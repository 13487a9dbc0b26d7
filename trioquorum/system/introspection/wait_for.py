"""Probes for the cancellations that Python 3.11's ``asyncio.wait_for`` drops.

Only ``client/asyncio_support/wait_for.py`` uses this module. Delete both when support for Python 3.11 ends.
"""

import asyncio
from dataclasses import dataclass
from functools import lru_cache
from types import CodeType, CoroutineType
from typing import Any, Final

from trioquorum.system.introspection import loops

INSTRUCTION_BYTES: Final = 2
CACHED_INSTRUCTIONS_MAX: Final = 1024
"""The tasks of a batch wait at the same few instructions, and searching the code for each task would block the loop."""


@dataclass(frozen=True, eq=False, repr=False)
class WaitForCall:
    """A call of ``wait_for`` in which a task is suspended."""

    coroutine: Any
    future: asyncio.Future[Any]
    """The future or task whose result the call returns."""
    delivered_cancellations: int
    """``Task.cancelling`` when the call was found, without a cancellation that had yet to reach the task."""


def find_call(task: asyncio.Task[Any]) -> WaitForCall | None:
    """Return the call of ``wait_for`` in which the next step of a suspended task begins, if any."""
    coroutines = loops.list_coroutines(task)
    innermost = coroutines[-1] if coroutines else None
    if type(innermost) is not CoroutineType or innermost.cr_code is not asyncio.tasks.wait_for.__code__:
        return None
    if not innermost.cr_suspended or innermost.cr_frame is None:
        return None
    variables = innermost.cr_frame.f_locals
    if "waiter" not in variables:  # Without a timeout, ``wait_for`` is a plain ``await``.
        return None
    return WaitForCall(innermost, variables["fut"], task.cancelling() - loops.is_cancellation_pending(task))


def has_dropped_cancellation(task: asyncio.Task[Any], call: WaitForCall) -> bool:
    """Return whether ``call``, found before the last step of ``task``, was cancelled but has returned a result."""
    was_cancelled = task.cancelling() > call.delivered_cancellations
    # A call that passes the cancellation on needs a further step, because it first waits for its future to end.
    has_ended = call.coroutine.cr_frame is None
    return was_cancelled and has_ended and not call.future.cancelled() and call.future.exception() is None


def may_be_cleaning_up(task: asyncio.Task[Any]) -> bool:
    """Return whether a suspended task may be in an exception handler, a ``finally`` clause or an ``__aexit__``.

    Cleanup that runs without an exception leaves no trace in the task's state. But Python compiles it twice, for the
    paths with and without an exception, so its ``await`` has a copy in the bytecode. An ``await`` in a ``while``
    condition and the entry of an ``async with`` have a copy too, and are mistaken for cleanup.
    """
    for coroutine in loops.list_coroutines(task):
        frame = loops.get_attribute(coroutine, "cr_frame") or loops.get_attribute(coroutine, "ag_frame")
        if frame is not None and _is_compiled_twice(frame.f_code, frame.f_lasti // INSTRUCTION_BYTES):
            return True
    return bool(loops.find_handled_errors(task))


@lru_cache(maxsize=CACHED_INSTRUCTIONS_MAX)
def _is_compiled_twice(code: CodeType, index: int) -> bool:
    """Return whether another instruction of ``code`` has the same opcode and source position as that at ``index``."""
    opcodes = code.co_code[::INSTRUCTION_BYTES]
    instructions = list(zip(opcodes, code.co_positions(), strict=False))
    if not 0 < index < len(instructions):  # A Cython frame, as in asyncpg, reports an index beyond its instructions.
        return False
    return instructions.count(instructions[index]) > 1
