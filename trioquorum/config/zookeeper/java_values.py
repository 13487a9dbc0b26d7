"""How ZooKeeper's own code parses values, which differs from key to key.

ACLs are off only with ``skipACL=yes``, while ``enforceQuota=yes`` does nothing, and ``forceSync=false`` keeps flushing.
Each function here is one of these ways, and ``keys.KEYS`` says which key has which. They return a normalized text,
which ``properties.truth`` and ``properties.integer`` then parse.

Values given by ``--set`` do not pass through here: that is our own option, and accepts yes, no, true and false for all
keys.
"""

import re
from collections.abc import Callable
from typing import Final

Reading = Callable[[str], str | None]
"""The value in plain words; ``None`` where ZooKeeper goes on with its default.

Raises:
    ValueError: ZooKeeper does not start.
"""


def yes_alone(text: str) -> str:
    """On only for ``yes``."""
    return "true" if text == "yes" else "false"


def unless_no(text: str) -> str:
    """Off only for ``no``."""
    return "false" if text == "no" else "true"


def unless_false(text: str) -> str:
    """Off only for ``false``."""
    return "false" if text == "false" else "true"


def true_alone(text: str) -> str:
    """On only for ``true``, in lower case."""
    return "true" if text == "true" else "false"


def boolean(text: str) -> str:
    """Java's ``Boolean.parseBoolean``."""
    return "true" if text.lower() == "true" else "false"


def strict_boolean(text: str) -> str:
    """``true`` or ``false`` in any case; with anything else ZooKeeper does not start."""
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
    """``Integer.parseInt`` or ``Long.parseLong``."""

    def read(text: str) -> str:
        if not _DECIMAL.fullmatch(text) or not -(1 << bits - 1) <= int(text) < 1 << bits - 1:
            raise ValueError
        return str(int(text))

    return read


def _lenient_number(bits: int) -> Reading:
    """``Integer.getInteger`` or ``Long.getLong``: also hexadecimal and octal, and anything else is the default."""

    def read(text: str) -> str | None:
        found = _ANY_BASE.fullmatch(text)
        if found is None:
            return None
        digits, base = next((found[name], base) for name, base in _BASES.items() if found[name])
        number = int(found["sign"] + digits, base)
        return str(number) if -(1 << bits - 1) <= number < 1 << bits - 1 else None

    return read


def real(text: str) -> str:
    """``Double.parseDouble``, which also takes the d and f of Java's own literals."""
    number = text.rstrip("dDfF")
    if not _REAL.fullmatch(number):
        raise ValueError
    return number


def _or_default(read: Reading) -> Reading:
    def read_or_default(text: str) -> str | None:
        try:
            return read(text)
        except ValueError:
            return None

    return read_or_default


_real_or_default: Final = _or_default(real)


def session_timeout(text: str) -> str:
    """-1 is the default in ticks, and 0 no bound at all."""
    number = int(int32(text))
    return str(number if number == -1 else max(1, number))


def positive(text: str) -> str | None:
    """A number above 0, or else the default."""
    found = lenient_int32(text)
    return found if found is not None and int(found) > 0 else None


def positive_or_off(text: str) -> str | None:
    """A number above 0; any other number turns it off."""
    found = lenient_int32(text)
    return "-1" if found is not None and int(found) <= 0 else found


def any_case(text: str) -> str:
    """A name in upper or lower case."""
    return text.upper()


def share(text: str) -> str | None:
    """A number up to 1, or else the default."""
    found = _real_or_default(text)
    return found if found is not None and float(found) <= 1 else None


def compression(text: str) -> str | None:
    """A known method, or else the default."""
    return text.lower() if text.lower() in ("gz", "snappy") else None


int32: Final = _number(32)
lenient_int32: Final = _lenient_number(32)
lenient_int64: Final = _lenient_number(64)
int64_or_default: Final = _or_default(_number(64))
int32_or_default: Final = _or_default(_number(32))

TRUTH_READINGS: Final = (yes_alone, unless_no, unless_false, true_alone, boolean, strict_boolean)
