"""Probes into the internals of Python, Trio, AnyIO and other libraries, for the client and the embedded server.

``ops/ci/lint_internals.py`` keeps such code out of other packages. Each probe is tested in
``tests/client/test_runtime.py``, which also runs with the lowest and the newest supported versions. A probe that finds
an unknown layout calls ``report_unknown_layout``, and takes a conservative path whose cost is bounded.

A probe of the program's tasks neither recurses nor runs the program's code. It can still fail, so a caller that must
continue uses ``try_probe``.
"""

import logging
import sys
import traceback
from collections.abc import Callable
from functools import cache
from types import ModuleType
from typing import Final, TypeVar, TypeVarTuple

T = TypeVar("T")
Args = TypeVarTuple("Args")

_failed_lines: Final[set[tuple[str, int]]] = set()


def find_imported(name: str) -> ModuleType | None:
    """Return a module if its import is complete. ``sys.modules`` also lists one that another thread is importing."""
    module = sys.modules.get(name)
    return None if module is None or getattr(module.__spec__, "_initializing", False) else module


@cache
def report_unknown_layout(subject: str, consequence: str) -> None:
    """Log, once per process, that a probe does not recognize ``subject``."""
    logging.getLogger("trioquorum.client").warning("trioquorum does not recognize %s, so %s", subject, consequence)


def try_probe(probe: Callable[[*Args], T], *args: *Args, default: T) -> T:
    """Return ``probe(*args)``. If that raises an error, report the error and return ``default``."""
    try:
        return probe(*args)
    except Exception as error:  # noqa: BLE001 - logged
        report_failed_probe(error)
        return default


def report_failed_probe(error: Exception) -> None:
    """Log the error of a probe, once per process for each line that raises one."""
    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    if (frame.f_code.co_filename, line) not in _failed_lines:
        _failed_lines.add((frame.f_code.co_filename, line))
        problem = "trioquorum failed to inspect or cancel a task, so the loss of a lock may interrupt cleanup code"
        logging.getLogger("trioquorum.client").error("%s, or leave child tasks running", problem, exc_info=error)
