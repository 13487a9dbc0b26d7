"""Refuses a misspelled key that was meant to shape or protect the ensemble.

ZooKeeper accepts any key, and real files have many that mean nothing to it, so an unknown key only gives a warning. But
with ``Server.1`` every machine would serve alone, and with ``sslquorum`` it would serve without TLS.
"""

import re
from typing import Final

from trioquorum.config.zookeeper.properties import Entry
from trioquorum.errors import ConfigError

_NUMBERED_KINDS: Final = ("server", "group", "weight")
_NUMBERED_KEY: Final = re.compile(r"([a-z]+)([0-9]+)")
_SERVER_LINE: Final = re.compile(r"(?:(?:\[[^]]*\]|[^:]*):)?[0-9]{3,5}:[0-9]{3,5}(?:[:;|\s].*)?")
"""A host and two ports. The host is missing if the parser has taken it for the key."""


def reject_near_miss(entry: Entry, keys: frozenset[str]) -> None:
    """Raise ``ConfigError`` if the unknown key of ``entry`` differs from one of ``keys`` only by a typo.

    Letter case, punctuation and the prefix ``zookeeper.`` are ignored. A typo is one wrong, missing, extra or swapped
    character.
    """
    written = _simplify(entry.key)
    similar = [key for key in keys if _is_typo_of(written, _simplify(key))]
    if similar and entry.value:
        raise _misspelled(entry, min(similar, key=lambda key: (_simplify(key) != written, key)))


def reject_misspelled_member(entry: Entry) -> None:
    """Raise ``ConfigError`` if the unknown key of ``entry`` is meant as ``server.N``, ``group.N`` or ``weight.N``."""
    found = _NUMBERED_KEY.fullmatch(_simplify(entry.key))
    word, number = found.groups() if found else ("", "N")
    kind = next((each for each in _NUMBERED_KINDS if _is_typo_of(word, each)), None)
    if (kind and entry.value) or _SERVER_LINE.fullmatch(entry.value):
        raise _misspelled(entry, f"{kind or 'server'}.{number}")


def _misspelled(entry: Entry, meant: str) -> ConfigError:
    return ConfigError(
        f"{entry.where}: {entry.key} is not a ZooKeeper key, so the server would run without that setting; "
        f"write {meant}, or remove it"
    )


def _simplify(key: str) -> str:
    return re.sub("[^a-z0-9]", "", key.lower()).removeprefix("zookeeper")


def _is_typo_of(written: str, right: str) -> bool:
    """Return whether the two words are equal, or differ by one insertion, deletion, substitution or transposition."""
    pairs = enumerate(zip(written, right, strict=False))
    at = next((at for at, (one, other) in pairs if one != other), min(len(written), len(right)))
    one, other = written[at:], right[at:]
    is_swapped = one[:2] == other[:2][::-1] and one[2:] == other[2:]
    return one[1:] in (other, other[1:]) or one == other[1:] or is_swapped
