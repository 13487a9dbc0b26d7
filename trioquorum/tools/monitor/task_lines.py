"""Formats the task tree of a server process for ``trioquorum tasks``: the peer first, in the README's order."""

import re
from collections.abc import Iterator
from typing import Final

from trioquorum.server.admin.feed import TaskInfo

INDENT: Final = "  "

MAIN_TASKS: Final = (
    "log writer",
    "election",
    "election links",
    "election rounds",
    "client ports",
    "role(: .*)?",
    "learner master",
    r"learner( \S+://.*)?",
    "send to .*",
    "leader timeout",
    "clients",
)
"""Patterns for the names of the tasks that the README draws. These tasks precede their siblings, in this order."""


def format_tasks(root: TaskInfo) -> Iterator[str]:
    """Yield one indented line for each task: each peer with its descendants, and then the rest of the process."""
    peers = list(_find_peers(root))
    for peer in peers:
        yield from _format_subtree(peer, INDENT)
    if not _is_peer(root):
        yield INDENT + ("rest of the process" if peers else root.name)
        yield from _format_children(root, 2 * INDENT)


def _is_peer(task: TaskInfo) -> bool:
    return task.name == "peer"


def _find_peers(task: TaskInfo) -> Iterator[TaskInfo]:
    if _is_peer(task):
        yield task
    for child in _sort_children(task):
        yield from _find_peers(child)


def _format_subtree(task: TaskInfo, indent: str) -> Iterator[str]:
    yield indent + task.name
    yield from _format_children(task, indent + INDENT)


def _format_children(task: TaskInfo, indent: str) -> Iterator[str]:
    for child in _sort_children(task):
        if not _is_peer(child):
            yield from _format_subtree(child, indent)
    if task.left_out:
        yield f"{indent}and {task.left_out} more"


def _sort_children(task: TaskInfo) -> list[TaskInfo]:
    return sorted((child for nursery in task.nurseries for child in nursery), key=_rank)


def _rank(task: TaskInfo) -> int:
    ranks = (rank for rank, pattern in enumerate(MAIN_TASKS) if re.fullmatch(pattern, task.name))
    return next(ranks, len(MAIN_TASKS))
