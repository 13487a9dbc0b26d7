"""Identifies the build: pure Python, or with the hot modules compiled (``ops/compiling.py``)."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import trioquorum
from trioquorum import __version__, framing

BUILD: Final = __version__ if framing.__file__.endswith(".py") else f"{__version__}+compiled"
"""The version as servers and commands report it."""


def why_plain() -> str | None:
    """Why this installation has no compiled modules, where the build (``ops/build_hook.py``) has left a word of it."""
    try:
        return Path(__file__).with_name("plain.txt").read_text("utf-8").strip()
    except OSError:
        return None


def describe_build() -> str:
    """The build as the log names it: its version, and if it is plain Python, what was missing."""
    if __version__ != BUILD:
        return BUILD
    reason = why_plain()
    return f"{BUILD}, plain Python, which is slower{f': {reason}' if reason else ''}"


def build_date() -> str:
    """Return the installation's modification time in the format of ZooKeeper's build date, which tools parse."""
    try:
        written_s = Path(trioquorum.__file__).stat().st_mtime
    except OSError:  # an upgrade may have removed the files under a running server
        written_s = 0.0
    return datetime.fromtimestamp(written_s, UTC).strftime("%m/%d/%Y %H:%M UTC")
