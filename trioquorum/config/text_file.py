"""Reads configuration files, tolerating a byte-order mark and, for Java's formats, Latin-1."""

import codecs
import re
from pathlib import Path
from typing import Final

from trioquorum.errors import ConfigError

_UTF_16: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_MY_ID: Final = re.compile(r"\+?([0-9]+)")


def read_text(path: Path) -> str:
    """Read a UTF-8 configuration file, and strip any byte-order mark.

    Raises:
        ConfigError: the file is missing, unreadable or not UTF-8.
    """
    return _decode(_read(path), path)


def read_java_text(path: Path) -> tuple[str, bool]:
    """Read a file that Java decodes as Latin-1; return its text, and whether the Latin-1 fallback was used.

    UTF-8 is tried first, because most such files are UTF-8 today and the others have non-ASCII text only in comments.

    Raises:
        ConfigError: the file is missing, unreadable or not text.
    """
    data = _read(path)
    try:
        return _decode(data, path), False
    except ConfigError:
        if data.startswith(_UTF_16) or b"\0" in data:
            raise
        return data.decode("latin-1"), True


def read_my_id(data_dir: Path) -> int | None:
    """Return the server id on the first line of ``myid`` in ``data_dir``, or ``None`` if the file does not exist.

    Raises:
        ConfigError: the file is unreadable or does not contain a number.
    """
    file = data_dir / "myid"
    if not file.exists():
        return None
    first = read_text(file).strip().partition("\n")[0].strip()
    found = _MY_ID.fullmatch(first)
    if found is None:
        raise ConfigError(f"{file}: contains {first!r}; expected this server's id")
    return int(found[1])


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        raise ConfigError(f"{path}: no such file; create it or correct the path") from None
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from None


def _decode(data: bytes, path: Path) -> str:
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        if data.startswith(_UTF_16):
            raise ConfigError(f"{path}: is not UTF-8 text but UTF-16; save it as UTF-8") from None
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{path}:{line}: is not UTF-8 text; save the file as UTF-8") from None
