"""Repeats a cancellation that Python 3.11's ``asyncio.wait_for`` has dropped.

If a task is cancelled just as the future in its ``wait_for`` completes, Python 3.11 returns the result and raises no
``CancelledError``. redis-py sends every command through ``wait_for``, so a correct program would often keep writing
beside the next holder of its lock, until the backstop's session timeout.

``backstop.py`` gives each task that it tracks a ``CancellationRepeater``, and calls it around each step. Once
a step has dropped a cancellation, each ``await`` of the task leads to one of three outcomes:

- The cancellation is forgotten if it was withdrawn, if another one has followed, or if the task has seen the loss.
- It is postponed while the task may be cleaning up or awaits other tasks, and while AnyIO shields or cancels the task.
  It is also postponed during a handover, which keeps the lock until the task ends.
- Otherwise it is repeated. The repetition can be dropped too, and is then repeated in the same way.

Cancelling at the very next ``await`` would be simpler, but the task continues normally after the drop, and may have
entered a ``finally`` clause. A repetition must not interrupt that cleanup, so a failed probe repeats nothing either.

The fix is partial. These loops run until the backstop's session timeout:

- A loop that, after ``wait_for``, awaits only tasks, ``gather`` or the end of a ``TaskGroup``.
- A loop that awaits only in a ``while`` condition or an ``async with`` line.
- A loop that catches an error which ``wait_for`` raises in place of the cancellation.
- A child of an ``asyncio.TaskGroup`` whose body sees the loss first.

``handle.check()`` stops each of them, but only between iterations. If an iteration takes long, the first three can run
as children of an AnyIO task group instead, with their cleanup in a shield. ``lost-locks.md`` lists the loops that never
stop. Add a loop that the fix misses to one of these lists, and add no rule here.

When support for Python 3.11 ends, delete this module, ``system/introspection/wait_for.py``, the backstop's ``repeater``
and the scope's ``is_notified``.
"""

import asyncio
import sys
from typing import Any, Final, Protocol

from trioquorum.system.introspection import loops, wait_for

WAIT_FOR_DROPS_CANCELLATIONS: Final = sys.version_info < (3, 12)


class RepeaterScope(Protocol):
    """The part of ``scopes.OneShotScope``, which documents it, that a repeater uses."""

    def is_shielded(self, task: asyncio.Task[Any]) -> bool: ...  # noqa: D102
    def is_notified(self, task: asyncio.Task[Any]) -> bool: ...  # noqa: D102


class CancellationRepeater:
    """Detects and repeats the dropped cancellations of one task. Its methods raise the error of a failed probe."""

    def __init__(self, task: asyncio.Task[Any], scope: RepeaterScope) -> None:
        self._task, self._scope = task, scope
        self._call: wait_for.WaitForCall | None = None
        self._count_at_drop: int | None = None  # ``Task.cancelling`` at the drop, while the repetition is postponed

    def watch_next_step(self) -> None:
        """Record the call of ``wait_for`` that may drop a cancellation in the task's next step."""
        self._call = wait_for.find_call(self._task)

    def repeat_if_due(self, *, is_under_lost_lock: bool) -> bool:
        """Repeat a dropped cancellation if the task's last step has ended outside cleanup. Return True if repeated."""
        task = self._task
        if not self._take_dropped_cancellation() or loops.is_unwinding(task) or self._scope.is_notified(task):
            return False
        if not is_under_lost_lock or self._must_postpone():
            self._count_at_drop = task.cancelling()
            return False
        if not task.cancel():
            return False
        task.uncancel()  # This is still the same request, and ``asyncio.timeout`` and task groups rely on the count.
        return True

    def _take_dropped_cancellation(self) -> bool:
        """Return whether the task's latest cancellation was dropped, and clear the record of the drop."""
        call, count_at_drop = self._call, self._count_at_drop
        self._call = self._count_at_drop = None
        if call is not None and wait_for.has_dropped_cancellation(self._task, call):
            return True
        return count_at_drop == self._task.cancelling()

    def _must_postpone(self) -> bool:
        """Return whether a cancellation at the task's current ``await`` could interrupt cleanup."""
        task = self._task
        if self._scope.is_shielded(task):
            return True
        if any(each.cancel_called for each in loops.find_anyio_scopes(task)):  # AnyIO repeats its own cancellation.
            return True
        if loops.find_awaited_tasks(task):  # They would receive the cancellation, and may be cleaning up.
            return True
        return wait_for.may_be_cleaning_up(task)
