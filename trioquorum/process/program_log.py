"""Writes the events of an embedded or test server to the standard library's ``logging``."""

import logging
from typing import Final

from trioquorum.events import Event, Events

LOGGER: Final = logging.getLogger("trioquorum")
LEVELS: Final = {"trace": 5, "debug": 10, "info": 20, "warning": 30, "error": 40}


def log_events(events: Events, name: str) -> None:
    """Log the events of the server ``name`` to the logger ``trioquorum``, subject to that logger's level."""

    def read(event: Event) -> None:
        level = LEVELS[event.level]
        if LOGGER.isEnabledFor(level):
            fields = " ".join(
                f"{field}={_format_field(field, getattr(event, field))}" for field in event.__struct_fields__
            )
            LOGGER.log(level, "%s: %s %s", name, event.__struct_config__.tag, fields)

    events.subscribe(read, traces=LOGGER.isEnabledFor(LEVELS["trace"]))


def _format_field(field: str, value: object) -> str:
    if isinstance(value, int) and (field == "session" or field.endswith("zxid")):
        return f"{value & (1 << 64) - 1:#x}"
    return repr(value)
