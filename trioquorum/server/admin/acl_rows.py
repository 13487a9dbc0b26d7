"""Parses the rows of the web page's ACL editor with the command line's parser.

A row has a scheme, an id and checkboxes for the permissions. Users also paste a whole ACL in zkCli's form into the
field for the id, with or without its first scheme. Stored as one id, that would lock everybody out.
"""

import re
from collections.abc import Sequence
from typing import Final

from trioquorum.bulk.acl_syntax import lacks_password_hash, parse_typed_acl
from trioquorum.bulk.export_format import format_acl_entry
from trioquorum.errors import ConfigError, RequestFailed
from trioquorum.tree.acl import AclRules, Identity, fixup_acl
from trioquorum.wire.records import Acl

_STARTS_WITH_SCHEME: Final = re.compile(r"(world|auth|digest|ip|sasl|x509):.*:", re.DOTALL)
_ENDS_WITH_PERMISSIONS: Final = re.compile(r".*:[rwcda]+|.*:[rwcda]*\s*,\s*[\w.-]+:.*:", re.DOTALL)
_NAME_AND_PASSWORD: Final = re.compile(r"[^:]*:(?![rwcda]+\Z|[rwcda]*\s*,\s*[\w.-]+:.*:)", re.DOTALL)
"""An id whose first colon is not followed by permissions."""

_VALID_IDS: Final = {
    "world": "the only id of a world entry is anyone",
    "auth": "an auth entry stands for your own login, so log in first",
    "ip": "the id of an ip entry is an address or a network, like 10.0.0.0/8",
    "sasl": "the id of a sasl entry is one user, like billing or billing@EXAMPLE.ORG",
    "x509": "the id of an x509 entry is the subject of a certificate, like CN=billing,O=Example",
}


def parse_rows(rows: Sequence[Acl]) -> list[Acl]:
    """Return the entries that ``rows`` stand for. The id of a row without a scheme is a complete entry.

    Raises:
        ConfigError: an entry is malformed, or no login can match it.
    """
    if any(row.scheme == "auth" and row.id not in ("", "anyone") and ":" not in (row.id or "") for row in rows):
        raise ConfigError("an auth entry always stands for your own login; leave its id empty")
    if any(row.scheme == "sasl" and _has_password(row.id or "") for row in rows):
        raise ConfigError(
            "a sasl id is a user's name without the password, which an ACL would store in clear text; for a name "
            "with a colon, enter sasl:NAME:PERMISSIONS"
        )
    return parse_typed_acl(map(_as_text, rows))


def require_valid(acl: Sequence[Acl], who: Sequence[Identity], rules: AclRules) -> None:
    """Verify that the servers accept each entry from a client with the identities ``who``. Their error has no reason.

    Raises:
        ConfigError: they would reject an entry.
    """
    for entry in acl:
        try:
            fixup_acl([entry], who, rules)
        except RequestFailed:
            if entry.scheme in ("world", "auth", *rules.schemes) and entry.scheme in _VALID_IDS:
                raise ConfigError(_VALID_IDS[entry.scheme]) from None
            enabled = ", ".join(sorted({"world", "auth", *rules.schemes}))
            raise ConfigError(f"these servers accept only the schemes {enabled}") from None


def _has_password(text: str) -> bool:
    return bool(_NAME_AND_PASSWORD.match(text)) and not _STARTS_WITH_SCHEME.match(text)


def _as_text(row: Acl) -> str:
    text = row.id or ""
    if not row.scheme or _STARTS_WITH_SCHEME.match(text):
        return text
    found = _ENDS_WITH_PERMISSIONS.fullmatch(text)
    # An IPv6 address and a password can also end like an entry.
    if found is None or (row.scheme == "ip" and "," not in text) or (lacks_password_hash(row) and text.count(":") == 1):
        return format_acl_entry(row)
    return f"{row.scheme}:{text}"
