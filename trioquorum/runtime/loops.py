"""Probes of the running event loop: its kind, its clock, and the origin of a cancellation."""

import sys
import time
from collections.abc import Callable
from types import BuiltinFunctionType
from typing import Final

from trioquorum.runtime import report_unknown_layout
from trioquorum.runtime.parties import module_of

ANYIO_BACKEND: Final = "anyio._backends._asyncio"


def on_trio() -> bool:
    """Return whether the caller runs under Trio, without importing Trio."""
    trio = sys.modules.get("trio")
    return trio is not None and bool(trio.lowlevel.in_trio_run())


def loop_clock() -> tuple[Callable[[], float], bool]:
    """Return the running event loop's clock, as a function that any thread may call, and whether it is real time."""
    if on_trio():
        clock = sys.modules["trio"].lowlevel.current_clock()
        is_default = type(clock).__module__.startswith("trio.") and not hasattr(clock, "jump")
        return clock.current_time, getattr(clock, "counts_real_time", is_default)
    asyncio = sys.modules["asyncio"]
    loop = asyncio.get_running_loop()
    # Loops with virtual time replace the method in Python; uvloop implements it in C.
    code = getattr(loop.time, "__code__", None)
    return loop.time, type(loop).__module__.startswith("uvloop") or code in (None, asyncio.BaseEventLoop.time.__code__)


def is_freezegun_active() -> bool:
    """Return whether freezegun has replaced the clock that event loops read."""
    return "freezegun" in sys.modules and not isinstance(time.monotonic, BuiltinFunctionType)


def is_cancelled_by_anyio(message: object) -> bool:
    """Return whether a cancel scope has called the ``Task.cancel`` that calls this function, with ``message``."""
    if not hasattr(getattr(sys.modules.get(ANYIO_BACKEND), "CancelScope", None), "_deliver_cancellation"):
        report_unknown_layout("AnyIO's cancel scopes", "cancelling all tasks also ends the client")
        return True
    return message is not None and module_of(sys._getframe(2)).startswith("anyio.")
