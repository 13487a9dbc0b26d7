"""ZooKeeper's value parsers, which differ from key to key.

ACLs are off only with ``skipACL=yes``, while ``enforceQuota=yes`` does nothing, and ``forceSync=false`` keeps flushing.
Each function here mirrors one such parser, and ``keys.KEYS`` assigns them to keys. They return normalized text, which
``properties.truth`` and ``properties.integer`` then parse.

Values given by ``--set`` bypass this module: that is our own option, and accepts yes, no, true and false for all keys.
"""

import re
from collections.abc import Callable
from typing import Final

ValueParser = Callable[[str], str | None]
"""A value parser: returns normalized text, or ``None`` if ZooKeeper falls back to its default.

Raises:
    ValueError: ZooKeeper fails to start with this value.
"""


def only_yes(text: str) -> str:
    """Parse a boolean that is true only for ``yes``."""
    return "true" if text == "yes" else "false"


def unless_no(text: str) -> str:
    """Parse a boolean that is false only for ``no``."""
    return "false" if text == "no" else "true"


def unless_false(text: str) -> str:
    """Parse a boolean that is false only for ``false``."""
    return "false" if text == "false" else "true"


def only_true(text: str) -> str:
    """Parse a boolean that is true only for lower-case ``true``."""
    return "true" if text == "true" else "false"


def boolean(text: str) -> str:
    """Parse like Java's ``Boolean.parseBoolean``."""
    return "true" if text.lower() == "true" else "false"


def strict_boolean(text: str) -> str:
    """Parse ``true`` or ``false``, case-insensitively; any other value is an error."""
    if text.lower() not in ("true", "false"):
        raise ValueError
    return text.lower()


_DECIMAL: Final = re.compile(r"[+-]?[0-9]+")
_ANY_BASE: Final = re.compile(
    r"(?P<sign>[+-]?)(?:(?:0[xX]|#)(?P<hex>[0-9a-fA-F]+)|0(?P<octal>[0-7]+)|(?P<decimal>0|[1-9][0-9]*))"
)
_BASES: Final = {"hex": 16, "octal": 8, "decimal": 10}
_REAL: Final = re.compile(r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?")


def _number(bits: int) -> Callable[[str], str]:
    """Return a parser like ``Integer.parseInt`` or ``Long.parseLong``."""

    def read(text: str) -> str:
        if not _DECIMAL.fullmatch(text) or not -(1 << bits - 1) <= int(text) < 1 << bits - 1:
            raise ValueError
        return str(int(text))

    return read


def _lenient_number(bits: int) -> ValueParser:
    """Return a parser like ``Integer.getInteger``: accepts hexadecimal and octal, and ignores invalid values."""

    def read(text: str) -> str | None:
        found = _ANY_BASE.fullmatch(text)
        if found is None:
            return None
        digits, base = next((found[name], base) for name, base in _BASES.items() if found[name])
        number = int(found["sign"] + digits, base)
        return str(number) if -(1 << bits - 1) <= number < 1 << bits - 1 else None

    return read


def real(text: str) -> str:
    """Parse like ``Double.parseDouble``, which accepts the suffixes d and f."""
    number = text.rstrip("dDfF")
    if not _REAL.fullmatch(number):
        raise ValueError
    return number


def _or_default(read: ValueParser) -> ValueParser:
    def read_or_default(text: str) -> str | None:
        try:
            return read(text)
        except ValueError:
            return None

    return read_or_default


_real_or_default: Final = _or_default(real)


def session_timeout(text: str) -> str:
    """Parse a session timeout bound: -1 selects the default in ticks, and 0 removes the bound."""
    number = int(int32(text))
    return str(number if number == -1 else max(1, number))


def positive(text: str) -> str | None:
    """Parse a positive integer; any other value selects the default."""
    found = lenient_int32(text)
    return found if found is not None and int(found) > 0 else None


def positive_or_off(text: str) -> str | None:
    """Parse a positive integer; zero or a negative number disables the feature."""
    found = lenient_int32(text)
    return "-1" if found is not None and int(found) <= 0 else found


def any_case(text: str) -> str:
    """Normalize a case-insensitive name to upper case."""
    return text.upper()


def fraction(text: str) -> str | None:
    """Parse a fraction of at most 1; any other value selects the default."""
    found = _real_or_default(text)
    return found if found is not None and float(found) <= 1 else None


def compression(text: str) -> str | None:
    """Parse a compression method; an unknown one selects the default."""
    return text.lower() if text.lower() in ("gz", "snappy") else None


int32: Final = _number(32)
lenient_int32: Final = _lenient_number(32)
lenient_int64: Final = _lenient_number(64)
int64_or_default: Final = _or_default(_number(64))
int32_or_default: Final = _or_default(_number(32))

BOOLEAN_PARSERS: Final = (only_yes, unless_no, unless_false, only_true, boolean, strict_boolean)
