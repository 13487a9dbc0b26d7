"""Interrupts a call at a chosen line of the product, as a signal handler could."""

import sys
from pathlib import Path

import trioquorum

PACKAGE = str(Path(trioquorum.__file__).parent)


class Interrupt(BaseException):
    """Stands for KeyboardInterrupt, which pytest would treat as the end of the run."""


def trace_lines(call, interrupt_at=None):
    """Return the product's lines that ``call`` runs in this thread; raise instead of the line with this index."""
    lines = []

    def trace(frame, event, _):
        if not frame.f_code.co_filename.startswith(PACKAGE):
            return None
        if event == "line":
            lines.append((frame.f_code.co_filename, frame.f_lineno))
            if len(lines) - 1 == interrupt_at:
                raise Interrupt
        return trace

    def isolated():
        # If a trace function raises at the end of an except clause, Python 3.15 treats that clause's exception as being
        # handled for ever. A generator has its own record of it, so it cannot become the context of later exceptions.
        yield call()

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        next(isolated())
    except Interrupt as error:
        lines.append(error)  # Its traceback stays alive, as in a program that logs it later.
    finally:
        sys.settrace(before)
    assert sys.exception() is None
    return lines
