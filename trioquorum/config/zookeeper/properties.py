"""Parser for Java's properties format, in which ``zoo.cfg`` is written (config §1), and typed accessors for values."""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from trioquorum.errors import ConfigError


class Entry(NamedTuple):
    """One ``key=value`` pair and its source location, ``file:line``."""

    key: str
    value: str
    where: str


def read_properties(text: str, name: str, *, padding: str | None = None) -> Iterator[Entry]:
    """Parse Java's properties format: comments, continuations, escapes; ``=``, ``:`` or whitespace ends the key.

    The characters ``padding``, by default all Unicode white space, are stripped from keys and values.
    """
    lines = enumerate(re.split("\r\n|\r|\n", text), 1)
    for number, line in lines:
        whole = line.lstrip(_BLANKS)
        if not whole or whole[0] in "#!":
            continue
        while _has_continuation(whole):
            whole = whole[:-1] + next(lines, (0, ""))[1].lstrip(_BLANKS)
        found = _PROPERTY.match(whole)
        where = f"{name}:{number}"
        if found is None:
            raise ConfigError(f"{where}: has no key before the =")
        key, value = (_unescape(part, where).strip(padding) for part in (found["key"], whole[found.end() :]))
        yield Entry(key, value, where)


_BLANKS: Final = " \t\f"
_PROPERTY: Final = re.compile(r"(?P<key>(?:\\.|[^\\=: \t\f])+)[ \t\f]*[=:]?[ \t\f]*", re.DOTALL)
_ESCAPES: Final = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}


def _has_continuation(line: str) -> bool:
    """Return whether ``line`` ends in a line continuation: an odd number of backslashes."""
    return (len(line) - len(line.rstrip("\\"))) % 2 == 1


def _unescape(text: str, where: str) -> str:
    def replace(found: re.Match[str]) -> str:
        escaped = found[1]
        if escaped[0] == "u":
            if len(escaped) < 5:
                raise ConfigError(f"{where}: \\u is not followed by four hexadecimal digits")
            return chr(int(escaped[1:], 16))
        return _ESCAPES.get(escaped, escaped)

    return re.sub(r"\\(u[0-9a-fA-F]{4}|.)", replace, text, flags=re.DOTALL)


BOOLEANS: Final = {"true": True, "yes": True, "false": False, "no": False}


_SIZES: Final = {"k": 1 << 10, "m": 1 << 20, "g": 1 << 30}


def invalid_value(entry: Entry, wanted: str) -> ConfigError:
    """Build the error for an invalid value, with a hint for common mistakes such as quotes, units and comments."""
    value = entry.value
    if "#" in value:
        wanted += "; a comment needs a line of its own"
    elif value[:1] in ("'", '"'):
        wanted += ", without quotes"
    elif size := re.fullmatch(r"(\d+)\s*([kmg])i?b?", value.lower()):
        wanted += f" without a unit, as in {int(size[1]) * _SIZES[size[2]]} for bytes"
    elif "${" in value or "{{" in value:
        wanted += "; a template was not filled in"
    return ConfigError(f"{entry.where}: {entry.key} is {value!r}; write {wanted}")


def empty_value(entry: Entry) -> ConfigError:
    """Build the error for an empty value."""
    return ConfigError(f"{entry.where}: {entry.key} is empty; give it a value, or remove the line if it is optional")


def raw_text(entry: Entry) -> str:
    """Return the entry's value unparsed."""
    return entry.value


def try_parse_integer(entry: Entry) -> int | None:
    """Parse the entry as an integer; ``None`` if it is invalid.

    Hexadecimal is accepted, because ZooKeeper's manual writes values such as ``0xfffff``.
    """
    try:
        return int(entry.value, 16 if entry.value.lower().startswith(("0x", "-0x")) else 10)
    except ValueError:
        return None


def integer(entry: Entry) -> int:
    """Parse the entry as an integer.

    Raises:
        ConfigError: the value is not an integer.
    """
    number = try_parse_integer(entry)
    if number is None:
        raise invalid_value(entry, "a whole number")
    return number


def real(entry: Entry) -> float:
    """Parse the entry as a float.

    Raises:
        ConfigError: the value is not a number.
    """
    try:
        return float(entry.value)
    except ValueError:
        raise invalid_value(entry, "a number") from None


def parse_bool(entry: Entry) -> bool:
    """Parse the entry as a boolean. Accepts both ``true``/``false`` and ``yes``/``no``, since ZooKeeper uses both."""
    found = BOOLEANS.get(entry.value.lower())
    if found is None:
        raise invalid_value(entry, "true or false")
    return found
