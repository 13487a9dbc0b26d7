"""The leader's options for validating writes, and the syntax of ids in ACLs."""

import re
from typing import Final

import msgspec

from trioquorum.tree.growth import GrowthGuard


class AclRules(msgspec.Struct, frozen=True, kw_only=True):
    """The ``schemes`` that ACLs may use in this ensemble, besides ``world`` and ``auth``.

    If ``any_sasl_user`` is not empty, every SASL-authenticated client also has that identity.
    """

    schemes: frozenset[str] = frozenset(("ip", "digest"))
    any_sasl_user: str = ""


DEFAULT_RULES = AclRules()


class PrepOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options with which a leader validates writes."""

    extended_types: bool = False
    enforces_quotas: bool = False
    acl_rules: AclRules = DEFAULT_RULES
    growth: GrowthGuard = msgspec.field(default_factory=GrowthGuard)
    txn_bytes_max: int = 4 << 20
    """Maximum size of a multi or closeSession transaction; single writes are bounded by the request size."""


# Valid ids in ACLs: X.500 distinguished names and Kerberos principals (client-protocol §12).

_KEYWORDS: Final = frozenset(
    ("CN", "C", "L", "ST", "S", "OU", "O", "T", "IP", "STREET", "DC", "DNQUALIFIER", "DNQ", "SURNAME", "GIVENNAME")
    + ("INITIALS", "GENERATION", "EMAILADDRESS", "EMAIL", "UID", "SERIALNUMBER")
)
"""The attribute types that Java accepts by name; others must be written as OIDs."""

# All alternatives start with different characters, so no input causes catastrophic backtracking.
_PART: Final = re.compile(r'(?:[^,;+"\\]|\\.|"(?:[^"\\]|\\.)*")*', re.DOTALL)
_NUMBER: Final = re.compile(r"(?:OID\.)?(?:[01]\.[1-3]?[0-9]|2\.[0-9]+)(?:\.[0-9]+)*", re.IGNORECASE)
_ESCAPE: Final = r'\\(?:[0-9A-Fa-f]{2}|[,=+<>#;"\\ ])'
_HEXADECIMAL: Final = re.compile(r"#(?:[0-9A-Fa-f]{2})+")
_QUOTED: Final = re.compile(rf'"(?:[^"\\]|{_ESCAPE})*"')
_BARE: Final = re.compile(rf'(?:[^,;+<>"\\]|{_ESCAPE})*')

_PRINCIPAL: Final = re.compile(r"[^@]*|[^/@]*(?:/[^/@]*)?@[^/@]*")


def is_distinguished_name(text: str) -> bool:
    """Whether Java would parse ``text`` as a certificate subject, such as ``CN=bob,O=Acme``."""
    if not text:
        return True
    at = -1
    while at < len(text):
        part = _PART.match(text, at + 1)
        if part is None or not _is_type_and_value(part[0]):
            return False
        at = part.end()
        if at < len(text) and text[at] not in ",;+":
            return False
    return True


def _is_type_and_value(text: str) -> bool:
    name, equals, value = text.partition("=")
    name, value = name.strip(), value.lstrip()
    if not equals or not (name.upper() in _KEYWORDS or _NUMBER.fullmatch(name)):
        return False
    if value.startswith("#"):
        return _HEXADECIMAL.fullmatch(value.rstrip()) is not None
    if value.startswith('"'):
        return _QUOTED.fullmatch(value.rstrip()) is not None
    return _BARE.fullmatch(value) is not None


def is_principal(text: str) -> bool:
    """Whether ``text`` is a valid SASL id: ``name``, ``name@REALM`` or ``name/host@REALM``."""
    return _PRINCIPAL.fullmatch(text) is not None
