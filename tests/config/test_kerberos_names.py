"""Kerberos principals become the identities that ZooKeeper's SaslServerCallbackHandler gives them."""

import pytest

from trioquorum.config.kerberos_names import NameRules
from trioquorum.config.security import AuthSettings
from trioquorum.errors import ConfigError
from trioquorum.server.pipeline.kerberos import GssServer
from trioquorum.wire.sasl import SaslFailed

TRUST_TWO = r"RULE:[1:$1@$0](.*@TWO\.TEST)s/@.*// RULE:[2:$1@$0](.*@TWO\.TEST)s/(.*)@.*/two-$1/ DEFAULT"


def identity(principal, rules="DEFAULT", strip=""):
    settings = AuthSettings(
        kerberos_name_rules=rules, kerberos_without_host="host" in strip, kerberos_without_realm="realm" in strip
    )
    return GssServer(None, Exception, settings, "ONE.TEST")._name(principal)


@pytest.mark.parametrize(
    ("strip", "expected"),
    [("", "zk/h@ONE.TEST"), ("host", "zk@ONE.TEST"), ("realm", "zk/h"), ("host realm", "zk")],
)
def test_only_local_realm_principals_are_shortened(strip, expected):
    assert identity("zk/h@ONE.TEST", strip=strip) == expected
    for foreign in ("zk/h@TWO.TEST", "zk@TWO.TEST", "zk@one.test", r"zk\@ONE.TEST@TWO.TEST"):
        assert identity(foreign, strip=strip) == foreign


@pytest.mark.parametrize(
    ("rules", "principal", "expected"),
    [
        (TRUST_TWO, "guest@TWO.TEST", "guest"),
        (TRUST_TWO, "hbase/h@TWO.TEST", "two-hbase"),
        (TRUST_TWO, "admin@ONE.TEST", "admin"),
        (TRUST_TWO, "admin@THREE.TEST", "admin@THREE.TEST"),
        ("RULE:[2:$1]", "admin@ONE.TEST", "admin@ONE.TEST"),
        ("RULE:[1:$1@$0] DEFAULT", "admin@ONE.TEST", "admin@ONE.TEST"),
        ("RULE:[1:$1]s/a/o/", "banana@ONE.TEST", "bonana"),
        ("RULE:[1:$1]s/a/o/g", "banana@ONE.TEST", "bonono"),
        (r"RULE:[1:$1@$0](.*@\QTWO.TEST\E$)s/@\QTWO.TEST\E$//", "guest@TWO.TEST", "guest"),
        (r"RULE:[1:$1@$0](.*@\QTWO.TEST\E$)s/@.*//", "guest@TWOxTEST", "guest@TWOxTEST"),
        (r"RULE:[1:$1]s/\Q.+/-/", "a.+b@ONE.TEST", "a-b"),
        (r"RULE:[1:$1]s/\Q\\E/-/", "a\\b@ONE.TEST", "a-b"),
        (r"RULE:[1:$1]s/\\Q./-/", "a\\Qxb@ONE.TEST", "a-b"),
        ("RULE:[1:$1@$0]s/(?iu)@two.test//", "guest@TWO.TEST", "guest"),
    ],
)
def test_auth_to_local_rules(rules, principal, expected):
    assert identity(principal, rules, "host realm") == expected


@pytest.mark.parametrize("rules", ["DEFAULTS", "RULE:[1:$2]", "RULE:[1:$1]([)", "RULE:[1:$1]s/a/$1/", "x DEFAULT"])
def test_malformed_rules_are_refused(rules):
    with pytest.raises(ConfigError, match="kerberos_name_rules is malformed"):
        NameRules(rules)


@pytest.mark.parametrize("text", ["$", "$x", "${name}", "$2"])
def test_replacement_with_invalid_reference_is_refused(text):
    with pytest.raises(ConfigError, match="kerberos_name_rules is malformed"):
        NameRules(f"RULE:[1:$1]s/(a)/{text}/")


@pytest.mark.parametrize(("text", "name"), [("$1$0", "aa"), (r"\$1", "$1"), (r"\n\\", "n\\"), ("x\\", "x\\")])
def test_replacement_escapes(text, name):
    assert NameRules(f"RULE:[1:$1]s/(a)/{text}/").short_name("a@R", "R") == name


@pytest.mark.parametrize("strip", ["", "host", "realm", "host realm"])
@pytest.mark.parametrize("rules", ["DEFAULT", "RULE:[3:$1]"])
@pytest.mark.parametrize("principal", ["admin/a/b@ONE.TEST", "admin//@ONE.TEST", "admin/a/b@TWO.TEST"])
def test_principal_with_more_than_two_components_is_rejected(principal, rules, strip):
    with pytest.raises(SaslFailed, match="more than two components"):
        identity(principal, rules, strip)
