"""Typing mistakes that the servers would accept are reported by the command."""

import json

import pytest

from trioquorum.tree.acl import digest_id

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
        ('{"a":"b"}', None),
        ('[1,"a b"]', None),
        ("""'{"a": ["b"]}'""", '{"a": ["b"]}'),
        (r"{\"a\":1}", '{"a":1}'),
        ('"a [b"', "a [b"),
        ("[1,2]", "[1,2]"),
    ],
)
def test_prompt_does_not_strip_the_quotes_of_json(scene, typed, stored):
    path = scene.new_path()
    assert scene.run("prompt", input=f"create {path} {typed}\n").exit_code == (0 if stored else 2)
    assert scene.run("get", path).stdout == (stored or "")
