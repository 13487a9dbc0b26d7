"""``create``, ``deploy``, ``lock`` and the web page give a new znode its ACL by one rule."""

import subprocess
import sys

import pytest

from tests.bulk.scene import OPEN, PRIVATE, READ_ONLY
from tests.kit.launcher import WITHIN_S
from trioquorum.bulk.types import UNFINISHED, acl_entries
from trioquorum.tree.acl import digest_id
from trioquorum.wire.records import Acl, Perm

pytestmark = pytest.mark.realtime

ANN, BOB = digest_id(b"ann:secret"), Acl(31, "digest", digest_id(b"bob:secret"))
NO_ADMIN = Perm.ALL & ~Perm.ADMIN
REFUSED = None

PARENTS = {
    "open": (OPEN, OPEN),
    "private": (PRIVATE, PRIVATE),
    "published": ([*PRIVATE, *READ_ONLY], [*PRIVATE, *READ_ONLY]),
    "by address": ([Acl(NO_ADMIN, "ip", "127.0.0.0/8")], [Acl(NO_ADMIN, "ip", "127.0.0.0/8")]),
    "hidden but writable by all": ([BOB, Acl(NO_ADMIN, "world", "anyone")], OPEN),
    "hidden hashes": ([BOB, Acl(NO_ADMIN, "digest", ANN)], REFUSED),
    "unreadable": ([BOB, Acl(Perm.CREATE, "digest", ANN)], REFUSED),
    "not writable": ([Acl(Perm.READ | Perm.CREATE, "world", "anyone")], REFUSED),
    "temporary": ([*PRIVATE, UNFINISHED], REFUSED),
}
"""The ACL of a parent, and the ACL of the child that ann creates."""


@pytest.fixture
def login(tmp_path):
    (tmp_path / "login").write_text("digest:ann:secret\n")
    return "--auth-file", str(tmp_path / "login")


def create_parent(scene, acl):
    top = scene.new_path()
    scene.use(lambda client: client.create(top, acl=acl))
    return top


def list_new_acls(scene, top):
    return [acl for path, (_, acl, _) in scene.state(top).items() if path]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["create", "create -p", "chroot", "prompt", "deploy"])
@pytest.mark.parametrize("name", PARENTS)
def test_new_znodes_get_the_inherited_acl_or_are_refused(scene, login, tmp_path, name, command):
    acl, expected = PARENTS[name]
    top, count = create_parent(scene, acl), 1 if command in ("create", "prompt") else 2
    if command == "deploy":
        (tmp_path / "files").mkdir()
        (tmp_path / "files" / "key").write_text("secret")
        result = scene.run("deploy", tmp_path / "files", f"{top}/new", *login)
    elif command == "prompt":
        result = scene.run("prompt", *login, input=f"create {top}/new secret\n")
    elif command == "chroot":
        result = scene.run("create", "-p", "/key", "secret", *login, chroot=f"{top}/new")
    else:
        result = scene.run(*command.split(), top + "/new" * count, "secret", *login)
    if expected is REFUSED:
        assert (result.exit_code, "--acl" in result.output, list_new_acls(scene, top)) == (6, True, []), result.output
    else:
        assert (result.exit_code, list_new_acls(scene, top)) == (0, [acl_entries(expected)] * count), result.output


@pytest.mark.parametrize("name", PARENTS)
def test_page_gets_the_same_acl(scene, name):
    acl, expected = PARENTS[name]
    reply = scene.act({"do": "inherit", "path": f"{create_parent(scene, acl)}/new", "logins": ["ann:secret"]})
    if expected is REFUSED:
        assert "mine only" in reply["error"]
    else:
        assert [Acl(**entry) for entry in reply["result"]["acl"]] == expected


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="not applicable: `lock` needs POSIX")
@pytest.mark.parametrize("name", [name for name in PARENTS if name != "unreadable"])
def test_lock_inherits_a_usable_acl_and_is_otherwise_open(scene, login, name):
    acl, expected = PARENTS[name]
    top = create_parent(scene, acl)
    words = ["lock", f"{top}/job", "--once-per", "60", "-E", scene.hosts, *login, "--", "true"]
    subprocess.run([sys.executable, "-m", "trioquorum", *words], check=True, timeout=WITHIN_S)
    assert list_new_acls(scene, top) == [acl_entries(expected or OPEN)] * 3


@pytest.mark.slow
@pytest.mark.parametrize("name", PARENTS)
def test_typed_acl_replaces_the_inherited_one(scene, login, name):
    top = create_parent(scene, PARENTS[name][0])
    result = scene.run("create", "-p", f"{top}/a/b", "--acl", "auth::rwcda", "--acl", "world:anyone:r", *login)
    expected = [acl_entries([*PRIVATE, *READ_ONLY])] * 2
    assert (result.exit_code, list_new_acls(scene, top)) == (0, expected), result.output


@pytest.mark.parametrize(("acl", "code"), [("world:anyone:r", 6), ("digest:ann:secret:rwcda", 2), ("", 2)])
def test_unusable_typed_acl_creates_no_parent(scene, acl, code):
    top = create_parent(scene, OPEN)
    result = scene.run("create", "-p", f"{top}/a/b", "--acl", acl)
    assert (result.exit_code, list_new_acls(scene, top)) == (code, []), result.output


def test_typed_auth_entry_for_another_user_is_refused(scene, login):
    top = create_parent(scene, OPEN)
    result = scene.run("create", "-p", f"{top}/a/b", "--acl", "auth:billing:rwcda", *login)
    assert (result.exit_code, "another user" in result.output, list_new_acls(scene, top)) == (2, True, [])


def test_obstacle_that_another_acl_would_not_remove_is_reported_first(scene):
    top = create_parent(scene, PARENTS["not writable"][0])
    assert scene.run("create", f"{top}/a", "--acl", "world:anyone:r").exit_code == 0
    for path, code in (("a", 8), ("b/c", 5), ("a/b", 6)):
        result = scene.run("create", f"{top}/{path}")
        assert (result.exit_code, "--acl" in result.output) == (code, False), result.output
