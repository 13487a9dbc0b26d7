"""Parses an ACL that a person has typed, and refuses entries that no login can match.

The servers accept almost any id, and an ACL with a wrong one locks everybody out. Stored ids are not checked here:
``import`` and ``undo`` must restore them unchanged. The web page uses this parser too (``admin/acl_rows.py``).
"""

import re
from collections.abc import Iterable
from typing import Final

from trioquorum.bulk.export_format import parse_acl_entry
from trioquorum.errors import ConfigError
from trioquorum.wire.records import Acl, Perm
from trioquorum.wire.subject_syntax import SUBJECT_ADVICE, is_subject

_SEPARATOR: Final = re.compile(r"(:[rwcda]*)\s*,\s*(?=[\w.-]+:)")
"""The comma between two entries, as in zkCli.sh. Other commas belong to an id, as in ``x509:CN=a,O=b:r``."""

_EMBEDDED_ENTRY: Final = re.compile(r"[\s,;](?:world|auth|digest|ip|sasl|x509):")

_DIGEST_ID: Final = re.compile(r"[^:]*:[A-Za-z0-9+/]{22,}={0,2}")
"""A user name and a hash of at least 128 bits in Base64."""

_INVALID_PRINCIPAL: Final = re.compile(r",|^[\s/@]|[\s/@]\Z|/@")


def parse_typed_acl(texts: Iterable[str]) -> list[Acl]:
    """Parse entries like ``scheme:id:perms``. Each text is one entry, or several with commas between them.

    Raises:
        ConfigError: an entry is malformed, or no login can match it.
    """
    acl = [parse_acl_entry(part) for text in texts for part in _SEPARATOR.sub("\\1\0", text).split("\0")]
    has_admin = any(entry.perms & Perm.ADMIN for entry in acl)
    for entry in acl:
        if problem := _find_problem(entry, has_admin=has_admin):
            raise ConfigError(problem)
    return acl


def lacks_password_hash(entry: Acl) -> bool:
    """Return whether ``entry`` is a digest entry whose id is not ``user:hash``."""
    return entry.scheme == "digest" and not _DIGEST_ID.fullmatch(entry.id or "")


def _find_problem(entry: Acl, *, has_admin: bool) -> str:
    """Describe the mistake in ``entry``, or return an empty string. An id that may hold a password is not quoted."""
    scheme, id_ = entry.scheme, entry.id or ""
    if _EMBEDDED_ENTRY.search(id_):
        return f"the id of a {scheme} entry contains another entry; write scheme:id:perms,scheme:id:perms"
    if not id_.strip() and scheme != "auth":
        return f"a {scheme} entry has an empty id, perhaps from an unset shell variable; no login would match it"
    # An entry with ADMIN can correct this mistake, and world:anyone: is the only way to admit only the superusers.
    if not entry.perms and not has_admin and scheme != "world":
        return f"a {scheme} entry has no permissions, perhaps from an unset shell variable; the letters are rwcda"
    if lacks_password_hash(entry):
        return (
            "a digest entry needs a password hash, not a password or the x that hides a hash; no login would match "
            "it; `trioquorum digest USER` prints the id"
        )
    if scheme == "sasl" and _INVALID_PRINCIPAL.search(id_):
        return f"no login would match the sasl id {id_!r}; name one user, like billing or billing@EXAMPLE.ORG"
    if scheme == "x509" and "=" in id_ and not is_subject(id_):  # The servers judge other forms.
        return f"no login would match the x509 id {id_!r}; {SUBJECT_ADVICE}"
    if scheme == "ip" and "%" in id_:
        return f"the ip id {id_!r} cannot be limited to a zone; remove the part from the % on"
    return ""
