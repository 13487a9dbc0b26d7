"""Typing mistakes that the servers would accept are reported by the command."""

import json
from itertools import product

import pytest

from tests.bulk.typed_acls import LISTS, MISTAKES
from trioquorum.bulk.acl_syntax import parse_typed_acl
from trioquorum.bulk.export_format import decode_export
from trioquorum.tree.acl import digest_id
from trioquorum.wire.certificate import _format_name
from trioquorum.wire.records import Acl

pytestmark = pytest.mark.realtime


@pytest.mark.parametrize(("identity", "warns"), [("bob:hush", True), (digest_id(b"bob:hush"), False)])
def test_import_warns_about_a_password_in_place_of_its_hash(scene, identity, warns):
    znodes = [{"path": "", "acl": ["world:anyone:rwcda", f"digest:{identity}:r"]}]
    file = json.dumps({"format": "znodes", "version": 1, "top": scene.new_path(), "znodes": znodes})
    result = scene.run("import", "-", "--dry-run", input=file)
    assert (result.exit_code, "trioquorum digest" in result.stderr, "hush" in result.stderr) == (0, warns, False)


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ('{"a":"b"}', '{"a":"b"}'),
        ('[1,"a b"]', None),
        ("""'{"a": ["b"]}'""", '{"a": ["b"]}'),
        (r"{\"a\":1}", None),
        ('"a [b"', "a [b"),
        ("[1,2]", "[1,2]"),
    ],
)
def test_prompt_does_not_strip_the_quotes_of_json(scene, typed, stored):
    path = scene.new_path()
    assert scene.run("prompt", input=f"create {path} {typed}\n").exit_code == (0 if stored else 2)
    assert scene.run("get", path).stdout == (stored or "")


def test_list_of_acl_entries_is_split_only_between_entries():
    for text, entries in LISTS.items():
        assert parse_typed_acl([text]) == [Acl(*entry) for entry in entries], text


def test_subjects_that_the_servers_form_are_accepted():
    def der(tag, *parts):
        return bytes([tag, sum(map(len, parts))]) + b"".join(parts)

    common_name = der(0x30, der(0x06, b"\x55\x04\x03"), der(0x0C, b"system:node:a"))
    oids = [bytes([0x55, 0x04, number]) for number in range(5, 13)]
    oids += [bytes.fromhex(each) for each in ("0992268993f22c640119", "0992268993f22c640101", "2a864886f70d010901")]
    values = ["", "spiffe://example.org/a?b=c", *map("".join, product('a ,=+<#;"\\:\0\ré', repeat=2))]
    for oid, value, tag in product(oids, values, (0x0C, 0x1C)):
        attribute = der(0x30, der(0x06, oid), der(tag, value.encode()))
        subject = _format_name(der(0x30, der(0x31, attribute, common_name), der(0x31, attribute)))
        assert parse_typed_acl([f"x509:{subject}:r,world:anyone:r"])[0] == Acl(1, "x509", subject)


@pytest.mark.slow
@pytest.mark.parametrize("text", MISTAKES)
def test_mistyped_acl_changes_nothing(scene, text):
    path = scene.new_path()
    scene.run("create", path)
    before = scene.state(path)
    result = scene.run("acl", path, text)
    assert (result.exit_code, scene.state(path), "secret" in result.stderr) == (2, before, False)


def test_prompt_accepts_a_list_of_acl_entries(scene):
    path = scene.new_path()
    lines = f"login digest ann:secret\ncreate {path}\nacl {path} auth:ann:secret:cdrwa,world:anyone:r\n"
    printed = scene.run("prompt", input=lines).stdout.split()
    assert printed == [path, f"digest:{digest_id(b'ann:secret')}:rwcda", "world:anyone:r"]


def test_import_keeps_an_id_that_looks_like_a_list():
    znodes = [{"path": "", "acl": ["sasl:a:cdrwa,world:anyone:r", "sasl::w"]}]
    file = json.dumps({"format": "znodes", "version": 1, "top": "/a", "znodes": znodes})
    assert decode_export(file.encode())[1]["/a"].acl == [Acl(1, "sasl", "a:cdrwa,world:anyone"), Acl(2, "sasl", "")]


def test_page_does_not_copy_a_hidden_hash_to_a_subtree(scene):
    path = scene.new_path()
    scene.run("create", "-p", f"{path}/child")
    scene.run("acl", path, f"digest:{digest_id(b'ann:secret')}:cdrwa,world:anyone:r")
    before = scene.state(path)
    shown = [{"perms": 31, "scheme": "digest", "id": "ann:x"}, {"perms": 1, "scheme": "world", "id": "anyone"}]
    reply = scene.act({"do": "acl", "path": path, "acl": shown, "go": True})
    assert ("password hash" in reply["error"], scene.state(path)) == (True, before)


@pytest.mark.parametrize("text", ["auth:anyone:cdrwa", "auth::cdrwa ip:10.0.0.1:"])
def test_harmless_acl_that_earlier_versions_accepted_is_set(scene, text):
    path = scene.new_path()
    printed = scene.run("prompt", input=f"login digest ann:secret\ncreate {path}\nacl {path} {text}\n").stdout.split()
    assert f"digest:{digest_id(b'ann:secret')}:rwcda" in printed
