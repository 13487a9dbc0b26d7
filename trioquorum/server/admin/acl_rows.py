"""Parses the rows of the web page's ACL editor with the command line's parser.

A row has a scheme, an id and checkboxes for the permissions. Users also paste a whole ACL in zkCli's form into the
field for the id, with or without its first scheme. Stored as one id, that would lock everybody out.
"""

import re
from collections.abc import Sequence
from typing import Final

from trioquorum.bulk.acl_syntax import lacks_password_hash, parse_typed_acl
from trioquorum.bulk.export_format import format_acl_entry
from trioquorum.errors import ConfigError
from trioquorum.wire.records import Acl

_STARTS_WITH_SCHEME: Final = re.compile(r"(world|auth|digest|ip|sasl|x509):.*:", re.DOTALL)
_ENDS_WITH_PERMISSIONS: Final = re.compile(r".*:[rwcda]+|.*:[rwcda]*\s*,\s*[\w.-]+:.*:", re.DOTALL)


def parse_rows(rows: Sequence[Acl]) -> list[Acl]:
    """Return the entries that ``rows`` stand for. The id of a row without a scheme is a complete entry.

    Raises:
        ConfigError: an entry is malformed, or no login can match it.
    """
    if any(row.scheme == "auth" and row.id not in ("", "anyone") and ":" not in (row.id or "") for row in rows):
        raise ConfigError("an auth entry always stands for your own login; leave its id empty")
    return parse_typed_acl(map(_as_text, rows))


def _as_text(row: Acl) -> str:
    text = row.id or ""
    if not row.scheme or _STARTS_WITH_SCHEME.match(text):
        return text
    found = _ENDS_WITH_PERMISSIONS.fullmatch(text)
    # An IPv6 address and a password can also end like an entry.
    if found is None or (row.scheme == "ip" and "," not in text) or (lacks_password_hash(row) and text.count(":") == 1):
        return format_acl_entry(row)
    return f"{row.scheme}:{text}"
