"""Finds the child processes of a process, on Linux."""

from contextlib import suppress
from pathlib import Path


def child_commands(parent):
    """Return the command line of each child of ``parent``, as a list of words by pid.

    Linux lists a child under the thread that started it. A thread or child that ends during the search is skipped.
    """
    pids, commands = [], {}
    for thread in Path(f"/proc/{parent}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            pids += map(int, (thread / "children").read_text().split())
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            commands[pid] = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    return commands
