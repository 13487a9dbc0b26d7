"""The page's ACL editor accepts and refuses the same lists as the command."""

import pytest

from tests.bulk.typed_acls import HASHED, LISTS, MISTAKES
from trioquorum.errors import ConfigError
from trioquorum.server.admin.acl_rows import parse_rows, require_valid
from trioquorum.tree.acl import AclRules
from trioquorum.wire.records import Acl


def parse(scheme, text):
    try:
        return [(entry.perms, entry.scheme, entry.id) for entry in parse_rows([Acl(1, scheme, text)])]
    except ConfigError:
        return None


def test_typed_row_is_saved_as_meant_or_refused():
    expected = {(scheme, text): entries for scheme in ("world", "") for text, entries in LISTS.items()}
    expected |= {("world", text): None for text in MISTAKES}
    expected |= {
        ("sasl", "billing:cdrwa,world:anyone:r"): [(31, "sasl", "billing"), (1, "world", "anyone")],
        ("sasl", "a:cdrwa,sasl:b:"): [(31, "sasl", "a"), (0, "sasl", "b")],
        ("world", "sasl:a:cdrwa,sasl:b:"): [(31, "sasl", "a"), (0, "sasl", "b")],
        ("ip", "10.0.0.1:w,ip:10.0.0.2:r"): [(2, "ip", "10.0.0.1"), (1, "ip", "10.0.0.2")],
        ("sasl", "billing:w"): [(2, "sasl", "billing")],
        ("digest", f"{HASHED}:w"): [(2, "digest", HASHED)],
        ("x509", "CN=a,O=b"): [(1, "x509", "CN=a,O=b")],
        ("ip", "fe80::ca"): [(1, "ip", "fe80::ca")],
        ("sasl", "sasl:team:Jane Doe:r"): [(1, "sasl", "team:Jane Doe")],
        ("sasl", "user:password"): None,
        ("sasl", "user:password:rwcda"): None,
        ("sasl", "user:password:r,world:anyone:r"): None,
        ("sasl", "user:"): None,
        ("sasl", ""): None,
        ("sasl", "a,b"): None,
        ("digest", "ann:"): None,
        ("digest", "ann:card"): None,
        ("auth", "billing"): None,
    }
    assert {row: parse(*row) for row in expected} == expected


@pytest.mark.parametrize(
    ("scheme", "text", "reason"),
    [
        ("world", "all", "is anyone"),
        ("auth", "", "log in first"),
        ("ip", "10.0.0.0/33", "an address or a network"),
        ("x509", "billing", "the subject of a certificate"),
        ("sasl", "billing", "only the schemes auth, ip, world, x509"),
    ],
)
def test_entry_that_the_servers_reject_gets_a_reason(scheme, text, reason):
    with pytest.raises(ConfigError, match=reason):
        require_valid([Acl(1, scheme, text)], [("ip", "127.0.0.1")], AclRules(schemes=frozenset(("ip", "x509"))))
