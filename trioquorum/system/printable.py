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


_PATH_ESCAPE: Final = re.compile(r"\\u(005c|061c|200[ef]|202[89a-e]|206[6-9]|feff)")
"""Matches the escapes of a backslash, and of the unsafe characters that a valid path may contain."""


def escape_path(path: str) -> str:
    r"""Return a znode's path like ``printable``, so that ``unescape_path`` restores every valid path exactly.

    If the path itself contains text such as ``\\u202e``, that backslash is escaped too.
    """
    return printable(_PATH_ESCAPE.sub(r"\\u005cu\1", path) if "\\u" in path else path)


def unescape_path(text: str) -> str:
    """Return the path that ``escape_path`` has turned into ``text``."""
    return _PATH_ESCAPE.sub(lambda found: chr(int(found[1], 16)), text)


def json_line(value: object) -> str:
    """Encode ``value`` as single-line JSON with unsafe characters escaped."""
    try:
        text = msgspec.json.encode(value).decode()
    except UnicodeEncodeError:  # file names may contain undecodable bytes
        text = json.dumps(msgspec.to_builtins(value))
    return UNSAFE.sub(lambda found: f"\\u{ord(found[0]):04x}", text)
