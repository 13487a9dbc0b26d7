"""Escapes untrusted text and JSON, so that it cannot inject terminal sequences or line breaks."""

import json
import re
from typing import Final

import msgspec

UNSAFE: Final = re.compile(
    "[\x00-\x1f\x7f-\x9f"  # C0 and C1 controls; some terminals treat C1 as complete escape sequences
    "\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # bidirectional overrides, which reorder the surrounding text
    "\u2028\u2029\ufeff\ufff9-\ufffb\ud800-\udfff]"  # line separators, invisible marks, lone surrogates
)
"""Matches characters that can control a terminal or are invisible."""


def printable(text: str) -> str:
    r"""Return ``text`` with unsafe characters escaped, as in ``\\x1b`` or ``\\u202e``."""
    return text if text.isprintable() else UNSAFE.sub(_escape, text)


def _escape(found: re.Match[str]) -> str:
    return ascii(found[0])[1:-1]


def json_line(value: object) -> str:
    """Encode ``value`` as single-line JSON with unsafe characters escaped."""
    try:
        text = msgspec.json.encode(value).decode()
    except UnicodeEncodeError:  # file names may contain undecodable bytes
        text = json.dumps(msgspec.to_builtins(value))
    return UNSAFE.sub(lambda found: f"\\u{ord(found[0]):04x}", text)
