"""Reads a peer's task tree through Trio's introspection API."""

from contextvars import ContextVar
from typing import Final

import trio

from trioquorum.server.admin.feed import (
    TaskInfo,
)

ROOT: Final[ContextVar[trio.lowlevel.Task | None]] = ContextVar("ROOT", default=None)
"""The root task of a peer that shares its process with other peers. Child tasks inherit the value."""


def task_tree(tasks_max: int, depth_max: int) -> TaskInfo | None:
    """Return the task tree below ``ROOT`` or else Trio's root task, limited to ``tasks_max`` tasks and ``depth_max``
    levels.

    Returns ``None`` outside of a Trio program.
    """
    root = ROOT.get() or trio.lowlevel.current_root_task()
    if root is None:
        return None
    return _Walk(tasks_max).task(root, depth_max)


class _Walk:
    def __init__(self, tasks_max: int) -> None:
        self._remaining = tasks_max

    def task(self, task: trio.lowlevel.Task, depth_left: int) -> TaskInfo:
        self._remaining -= 1
        left_out = 0
        nurseries: list[list[TaskInfo]] = []
        for nursery in task.child_nurseries:
            infos: list[TaskInfo] = []
            for child in sorted(nursery.child_tasks, key=lambda child: child.name):
                if self._remaining <= 0 or depth_left <= 1:
                    left_out += 1
                else:
                    infos.append(self.task(child, depth_left - 1))
            nurseries.append(infos)
        return TaskInfo(name=task.name, nurseries=nurseries, left_out=left_out)
