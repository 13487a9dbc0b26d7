"""Writes the events of an embedded or test server to the standard library's ``logging``."""

import logging
from functools import cache, partial
from typing import Final

from trioquorum.events import Audited, Event, Events, LinksSlow, VotersUnreached
from trioquorum.server.process.output import AUDIT, LOG, OutputQueue

LOGGER: Final = logging.getLogger("trioquorum")
LEVELS: Final = {"trace": 5, "debug": 10, "info": 20, "warning": 30, "error": 40}
"""Log levels by name; ``trace`` logs every batch of transactions."""

RECORD_BYTES: Final = 500
"""The approximate memory of a log record, besides its message."""

_PEER_WARNINGS: Final = (LinksSlow, VotersUnreached)


def level_of(event: Event) -> str:
    """Return the log level of ``event``. A warning that lists no peers reports their recovery, and is information."""
    return "info" if isinstance(event, _PEER_WARNINGS) and not event.peers else event.level


def log_events(events: Events, name: str, *, queued: bool = True) -> None:
    """Log the events of the server ``name`` to the logger ``trioquorum``. Only audit records ignore its level.

    With ``queued``, the program's handlers run in a thread, so that one that blocks does not stop the server.
    """

    def read(event: Event) -> None:
        level, output = LEVELS[level_of(event)], AUDIT if type(event) is Audited else LOG
        if output == LOG and not LOGGER.isEnabledFor(level):
            return
        fields = " ".join(f"{field}={_format_field(field, getattr(event, field))}" for field in event.__struct_fields__)
        arguments = (name, event.__struct_config__.tag, fields)
        record = LOGGER.makeRecord(LOGGER.name, level, __file__, 0, "%s: %s %s", arguments, None)
        if queued:
            _queue().put(record, RECORD_BYTES + len(fields), output)
        else:
            _handle([record])

    events.subscribe(read, traces=LOGGER.isEnabledFor(LEVELS["trace"]))


def _handle(records: list[logging.LogRecord]) -> None:
    """Pass records to the program's handlers. An audit record that none of them accepts goes to standard error."""
    handlers = [] if LOGGER.disabled else LOGGER.handlers + (logging.root.handlers if LOGGER.propagate else [])
    for record in records:
        LOGGER.handle(record)
        is_audit = isinstance(record.args, tuple) and record.args[1] == Audited.__struct_config__.tag
        if is_audit and logging.lastResort and all(record.levelno < each.level for each in handlers):
            logging.lastResort.handle(record)


@cache
def _queue() -> OutputQueue[logging.LogRecord]:
    queue = OutputQueue(_handle, idle_s=0.0)
    queue.on_dropped = partial(LOGGER.error, "output_dropped output=%r lines=%d")
    return queue


def _format_field(field: str, value: object) -> str:
    if isinstance(value, int) and (field == "session" or field.endswith("zxid")):
        return f"{value & (1 << 64) - 1:#x}"
    return repr(value)
