"""Valid X.500 subject names, as OpenJDK 17 accepts them, and valid principal names."""

import pytest

from tests.wire.subjects import SUBJECTS
from trioquorum.tree.write_options import is_distinguished_name, is_principal


@pytest.mark.parametrize(("_", "java"), SUBJECTS)
def test_java_formatted_subject_is_valid_distinguished_name(_: str, java: str) -> None:
    assert is_distinguished_name(java)


@pytest.mark.parametrize(
    "name",
    [
        *("CN=bob", "cn=bob,o=x", "", "1.2.3=x", "OID.1.2.3=x", "oid.2.5.4.3=x", "CN=a+OU=b", "CN=a;O=b", 'CN="a,b"'),
        *("CN=a\\,b", "CN=", " CN = a , O = b ", "EMAIL=x", "S=x", "SERIALNUMBER=3", "CN=a=b", "DNQ=1", "CN=a#b"),
        *("CN=#0c0161", "CN=\\ a\\ ", "CN=ü€", "CN=\\#a", "CN=\\00", 'CN="a" ,O=b', "CN=a\nb", "UID=u,DC=x,DC=org"),
    ],
)
def test_valid_distinguished_names(name: str) -> None:
    assert is_distinguished_name(name)


@pytest.mark.parametrize(
    "name",
    [
        *("bob", "CN=bob,", "FOO=x", "CN=a,b", "CN=#zz", "=x", "CN=a\\zb", "CN", 'CN="a', "1=x", "3.1.2=x", 'CN=a"b'),
        *("CN=a\\", ",CN=a", "CN=a,,O=b", "CN=a<b", "CN=a,", "CN=a+", "C N=a", "CN=a;", "O.ID.1.2=3", "1.40.1=x"),
        *("1.2.=x", 'CN="a"b', "CN=a\\0,O=b", "TITLE=x", "E=x"),
    ],
)
def test_invalid_distinguished_names(name: str) -> None:
    assert not is_distinguished_name(name)


@pytest.mark.parametrize("name", ["CN=" + "a " * 100_000 + '"', "CN= " * 50_000 + "<", "\\" * 200_000, '"' * 200_001])
def test_long_invalid_name_is_rejected_quickly(name: str) -> None:
    assert not is_distinguished_name(name)


def test_principal_validation() -> None:
    assert all(map(is_principal, ["bob", "bob@REALM", "zk/host@REALM", "a/b/c", "", "@", "bob/@R"]))
    assert not any(map(is_principal, ["a@b@c", "a/b/c@R", "a@b/c"]))
