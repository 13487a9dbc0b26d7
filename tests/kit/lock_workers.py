"""A command for ``trioquorum lock`` that resists being stopped, and the log in which all its copies record themselves.

The log needs no clock. All copies append to one file, so a token after a higher one proves an overlap. In addition,
all processes of a copy share a file lock, so the next copy notices even a predecessor that is not writing.
"""

from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Self

from tests.kit.children import child_commands

_SCRIPT = """
exec 9>>"$1.flock"
flock --nonblock 9 || echo "overlap $TRIOQUORUM_FENCING_TOKEN $2" >>"$1"
(trap '' TERM HUP INT; while [ -e "$1" ]; do echo "running $TRIOQUORUM_FENCING_TOKEN $2" >>"$1"; sleep 0.05; done) &
while [ -e "$1" ] && ! rm "$1.end-$2" 2>/dev/null; do sleep 0.1; done
"""


class WorkerLog:
    """The shared log. As a context manager it renames the file on exit, which ends any worker that is left."""

    def __init__(self, file: Path) -> None:
        self.file = file
        file.touch()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.file = self.file.rename(f"{self.file}.done")

    def command(self, name: str) -> list[str]:
        """Return a shell command whose child ignores SIGTERM, and logs its token and ``name``."""
        return ["sh", "-c", _SCRIPT, "worker", str(self.file), name]

    def end(self, name: str) -> None:
        """Make the shell of the worker ``name`` exit with 0, and leave its child running."""
        Path(f"{self.file}.end-{name}").touch()

    def _entries(self) -> list[list[str]]:
        return [line.split() for line in self.file.read_text().split("\n")[:-1]]

    def holders(self) -> list[str]:
        """Return the name of each worker that has run, in the order of their starts."""
        return list({token: name for _, token, name in self._entries()}.values())

    def violations(self) -> list[str]:
        """Describe each overlap, and each token that fails to rise from one worker to the next."""
        entries = self._entries()
        found = [
            f"{name} started with token {token} beside another" for kind, token, name in entries if kind != "running"
        ]
        for (_, token, name), (_, next_token, next_name) in pairwise(entries):
            if int(next_token) < int(token) or (next_token == token and next_name != name):
                found.append(f"{next_name} wrote with token {next_token} after {name} with token {token}")
        return found


def find_watchdog(wrapper: int) -> int | None:
    """Return the process id of a wrapper's watchdog, if both are running."""
    with suppress(FileNotFoundError, ProcessLookupError):
        for pid, words in child_commands(wrapper).items():
            if any(word.endswith("watchdog.py") for word in words):
                return pid
    return None
