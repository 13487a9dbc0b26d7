"""Untrusted text and JSON, escaped so that it cannot steer a terminal or break a line.

It is not part of ``process/log.py``, so that commands that only print do not have to load structlog.
"""

import json
import re
from typing import Final

import msgspec

UNSAFE: Final = re.compile(
    "[\x00-\x1f\x7f-\x9f"  # controls; those of the second range are whole escape sequences to some terminals
    "\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # they turn the order of what stands around them
    "\u2028\u2029\ufeff\ufff9-\ufffb\ud800-\udfff]"  # line ends, invisible marks, halves of characters
)
"""What may steer a terminal, or is not seen."""


def printable(text: str) -> str:
    """``text`` with such characters written out, as ``\\x1b`` or ``\\u202e``; what has none stays as it is."""
    return text if text.isprintable() else UNSAFE.sub(_written_out, text)


def _written_out(found: re.Match[str]) -> str:
    return found[0].encode("unicode_escape", "surrogatepass").decode()


def json_line(value: object) -> str:
    """``value`` as JSON on one line, in which what would steer a terminal is escaped."""
    try:
        text = msgspec.json.encode(value).decode()
    except UnicodeEncodeError:  # names of files may have bytes that are no text
        text = json.dumps(msgspec.to_builtins(value))
    return UNSAFE.sub(lambda found: f"\\u{ord(found[0]):04x}", text)
