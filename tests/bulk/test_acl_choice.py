"""Without ``--acls replace``, neither ``import`` nor ``undo`` gives a znode another reader or writer."""

from functools import cache

import pytest

from tests.bulk.invariants import contents, grants
from tests.bulk.model import LETTERS, Session, User, Znode, parent_of
from tests.bulk.small_trees import ACLS, ANN, BOB, CALLERS, OPEN, USERS, list_cases
from tests.kit.samples import sample

pytestmark = pytest.mark.realtime  # The planners run in a worker thread.

SHARDS = 20
cases_of = cache(list_cases)


def public(acl):
    return {letter for identity, letter in grants(acl) if identity == "world:anyone"}


def check_access(case, start, tree):
    """Verify that ``tree``, which a command has made from ``start``, grants nothing that the user did not ask for."""
    source, caller = case.tree(now=False), CALLERS[case.caller]
    is_undo = case.command.startswith("undo")
    values = [{path: it.data for path, it in each.items() if it.kind != "ephemeral"} for each in (source, start)]
    hides = any(not caller.may(node.acl, "r") for node in start.values())
    is_repair = is_undo and case.acls is None and (hides or values[0] | {"/zookeeper": b"now"} == values[1])
    for path, node in tree.items():
        if path in start:
            assert public(node.acl) <= public(start[path].acl), f"{path} was opened"
            for user, letter in ((user, letter) for user in USERS for letter in LETTERS):
                if not is_repair and user != caller:
                    assert user.may(node.acl, letter) == user.may(start[path].acl, letter), f"{path}: {user} {letter}"
            continue
        parent = parent_of(path)
        is_in_source = parent != "/" or case.position == "root"
        as_in_source = grants(source[parent].acl) <= grants(tree[parent].acl) if is_in_source else is_undo
        assert as_in_source or public(node.acl) <= public(tree[parent].acl), f"{path} is more open than its parent"


@pytest.mark.sampled(3)
@pytest.mark.timeout(300)
@pytest.mark.parametrize("shard", sample(range(SHARDS), long=[0]))
@pytest.mark.parametrize("acls", [None, "keep"])
@pytest.mark.parametrize("size", [1, 2, 3])
def test_no_znode_gains_a_reader_or_a_writer(size, acls, shard):
    writing = 0
    for case in (each._replace(acls=acls) for each in cases_of("restore", size)[shard::SHARDS]):
        start = case.tree(now=True)
        whole = case.run(start)
        try:
            assert not (whole.code and whole.states[1:]), f"it has failed after its first write: {whole.output}"
            runs = [whole, *map(case.run, whole.states[1:-1])]
            for run in runs:
                assert contents(run.states[-1]) == contents(whole.states[-1]), f"it ends differently: {run.output}"
                for tree in run.states:
                    check_access(case, start, tree)
        except AssertionError as error:
            error.add_note(repr(case))
            raise
        writing += len(whole.states) > 1
    assert writing


PRIVATE = ACLS["private"]
PUBLISHED = PRIVATE | {"world:anyone:r"}
STAGING = frozenset({f"{BOB}:rwcda"})
SECRET = frozenset({f"{ANN}:rwcda"})


def tree(value, root=OPEN, aversion=0, **acls):
    """Return a tree with the ACL of each znode, whose path has ``_`` instead of each inner slash."""
    nodes = {f"/{name.replace('_', '/')}": Znode(value, acl, aversion=aversion) for name, acl in acls.items()}
    return {"/": Znode(b"", root)} | nodes


def acls_of(result):
    return {path: node.acl for path, node in result.states[-1].items() if path != "/"}


@pytest.mark.parametrize("source_acl", [OPEN, STAGING], ids=["opens", "locks out"])
def test_import_into_a_secured_tree(source_acl):
    source = tree(b"new", app=source_acl, app_new=source_acl, app_new_leaf=source_acl, app_secret=SECRET)

    def run(start, **options):
        return Session(start, CALLERS["digest"]).import_("/app", source, overwrite=True, **options)

    start = tree(b"old", app=PUBLISHED)
    refused = run(start)
    assert (refused.code, len(refused.states)) == (8, 1)
    assert "the ACL of /app would change" in refused.output
    assert "--acls keep" in refused.output
    kept = run(start, acls="keep")
    expected = dict.fromkeys(("/app", "/app/new", "/app/new/leaf"), PUBLISHED) | {"/app/secret": SECRET}
    assert (kept.code, acls_of(kept), kept.states[-1]["/app"].data) == (0, expected, b"new")
    assert acls_of(run(start, acls="replace")) == {path: node.acl for path, node in source.items() if path != "/"}


def test_interrupted_import_ends_with_the_kept_acls():
    source, start = tree(b"new", app=OPEN, app_a=OPEN, app_a_b=OPEN), tree(b"old", app=PRIVATE)
    whole = Session(start, CALLERS["sasl"]).import_("/app", source, overwrite=True, acls="keep")
    assert len(whole.states) > 2
    for stopped in whole.states[1:-1]:
        rest = Session(stopped, CALLERS["sasl"]).import_("/app", source, overwrite=True, acls="keep")
        assert (rest.code, set(acls_of(rest).values())) == (0, {PRIVATE}), rest.output
        forgotten = Session(stopped, CALLERS["sasl"]).import_("/app", source, partial=True)
        assert (forgotten.code, len(forgotten.states)) == (8, 1)


@pytest.mark.parametrize("start", [tree(b"", PRIVATE), tree(b"", app=PRIVATE)], ids=["top", "child of a skipped znode"])
def test_new_znode_below_a_secured_parent_needs_a_choice(start):
    source = tree(b"", app=OPEN, app_new=OPEN)
    refused = Session(start, CALLERS["digest"]).import_("/app", source, partial=True)
    assert (refused.code, len(refused.states), "more open than its parent" in refused.output) == (8, 1, True)
    kept = Session(start, CALLERS["digest"]).import_("/app", source, acls="keep")
    assert (kept.code, acls_of(kept)) == (0, {"/app": PRIVATE, "/app/new": PRIVATE})


@pytest.mark.parametrize("value", [b"bad", b"good"])
def test_undo_does_not_reopen_a_secured_znode(value):
    past, now = tree(b"good", flag=OPEN), tree(value, aversion=1, flag=PRIVATE)
    refused = Session(now, CALLERS["digest"]).undo("/flag", past)
    assert (refused.code, len(refused.states)) == (8, 1)
    kept = Session(now, CALLERS["digest"]).undo("/flag", past, acls="keep")
    assert (kept.code, kept.states[-1]["/flag"].content) == (0, (b"good", PRIVATE, "persistent"))


@pytest.mark.parametrize("has_who_am_i", [True, False])
@pytest.mark.parametrize("identity", ["ip:127.0.0.1", "ip:::1", "sasl:reports"])
def test_temporary_acl_grants_the_public_nothing(identity, has_who_am_i):
    session = Session(tree(b""), User(identity))
    session.has_who_am_i = has_who_am_i
    result = session.import_("/app", tree(b"", app=PRIVATE, app_key=PRIVATE))
    assert not any(public(node.acl) for state in result.states for path, node in state.items() if path != "/")
    if has_who_am_i or identity.startswith("sasl"):
        assert (result.code, set(acls_of(result).values())) == (0, {PRIVATE})
    else:
        assert (len(result.states), "may need a login" in result.output) == (1, True)


def test_undo_repairs_an_acl_without_an_option():
    result = Session(tree(b"", aversion=1, app=STAGING), CALLERS["superuser"]).undo("/app", tree(b"", app=PRIVATE))
    assert (result.code, acls_of(result)) == (0, {"/app": PRIVATE})


def test_undo_does_not_give_a_removed_reader_access_again():
    result = Session(tree(b"", aversion=1, app=SECRET), CALLERS["digest"]).undo("/app", tree(b"", app=PRIVATE))
    assert (result.code, len(result.states)) == (8, 1)


def test_undo_does_not_publish_a_deleted_private_value():
    past, now = tree(b"", app=PRIVATE, app_key=PRIVATE), tree(b"", aversion=1, app=PUBLISHED)
    result = Session(now, CALLERS["digest"]).undo("/app", past, acls="keep")
    assert (result.code, acls_of(result)) == (0, {"/app": PUBLISHED, "/app/key": PRIVATE})
