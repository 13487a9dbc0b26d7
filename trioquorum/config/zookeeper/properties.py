"""Reads Java's properties format, in which ``zoo.cfg`` is written (config §1), and typed accessors for values."""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from trioquorum.config.text_file import require_decoded
from trioquorum.errors import ConfigError


class Entry(NamedTuple):
    """One ``key=value`` pair and its source location, ``file:line``."""

    key: str
    value: str
    where: str


def read_properties(text: str, name: str, *, padding: str | None = None) -> Iterator[Entry]:
    """Parse Java's properties format: comments, continuations, escapes; ``=``, ``:`` or whitespace ends the key.

    The characters ``padding``, by default all Unicode white space, are stripped from keys and values.

    Raises:
        ConfigError: an entry has no key, an invalid escape, or text that was not UTF-8.
    """
    for entry, source in read_logical_lines(text, name):
        if entry is not None:
            require_decoded(source, entry.where)
            if not entry.key:
                raise ConfigError(f"{entry.where}: has no key before the =")
            yield Entry(entry.key.strip(padding), entry.value.strip(padding), entry.where)


def read_logical_lines(text: str, name: str) -> Iterator[tuple[Entry | None, str]]:
    """Yield the unstripped entry and the source text of each line with its continuations. A comment has no entry.

    Raises:
        ConfigError: an escape is invalid.
    """
    import javaproperties  # It imports XML and HTTP libraries, which a process without a zoo.cfg does not need.

    number = 1
    try:
        for line in javaproperties.parse(text):
            if isinstance(line, javaproperties.KeyValue):
                yield Entry(line.key, line.value, f"{name}:{number}"), line.source
            else:
                yield None, line.source
            number += len(re.findall("\r\n|\r|\n", line.source))
    except javaproperties.InvalidUEscapeError:
        raise ConfigError(f"{name}:{number}: \\u is not followed by four hexadecimal digits") from None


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
