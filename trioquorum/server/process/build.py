"""Identifies the build: pure Python, or with the hot modules compiled (``ops/packaging/compiling.py``)."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import trioquorum
from trioquorum import __version__
from trioquorum.system.net import framing

BUILD: Final = __version__ if framing.__file__.endswith(".py") else f"{__version__}+compiled"
"""The version as servers and commands report it."""


COMPILE_HINT: Final = "pure Python; for about twice the write throughput, install from source with TRIOQUORUM_COMPILE=1"


def describe_build() -> str:
    """Describe the build for a server's startup log line; an uncompiled one says how to get the compiled build."""
    return f"{BUILD}, {COMPILE_HINT}" if __version__ == BUILD else BUILD


def build_date() -> str:
    """Return the installation's modification time in the format of ZooKeeper's build date, which tools parse."""
    try:
        written_s = Path(trioquorum.__file__).stat().st_mtime
    except OSError:  # an upgrade may have removed the files under a running server
        written_s = 0.0
    return datetime.fromtimestamp(written_s, UTC).strftime("%m/%d/%Y %H:%M UTC")
