"""Detects a uWSGI worker that was forked without Python's at-fork hooks, and can therefore crash or hang."""

import os
import sys
from typing import Final

from trioquorum.system.platforms.processes import after_fork

_HOOKED_PIDS: Final = {os.getpid()}
"""The process that imported this module, and its descendants in which Python's at-fork hooks have run."""

after_fork(lambda: _HOOKED_PIDS.add(os.getpid()))


def is_uwsgi_worker_without_hooks() -> bool:
    """Return whether uWSGI has forked this process after the import of trioquorum, without Python's at-fork hooks."""
    return "uwsgi" in sys.modules and os.getpid() not in _HOOKED_PIDS
