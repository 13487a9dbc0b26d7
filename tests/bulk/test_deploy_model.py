"""``deploy``, ``diff``, ``copy`` and ``move`` over all small trees, with interruptions and concurrent writers."""

import re
from functools import cache
from itertools import count, product

import pytest

from tests.bulk.invariants import contents
from tests.bulk.model import Session, Znode, children_of, parent_of
from tests.bulk.small_trees import CALLERS, OPEN, POSITIONS, list_cases
from tests.kit.samples import sample
from trioquorum.client import batcher
from trioquorum.errors import Code

pytestmark = pytest.mark.realtime  # The planners run in a worker thread.

SHARDS = 40
THEIRS = b"another client's"


@cache
def list_trees(size):
    """Return the cases whose wanted tree can be a directory, without those that differ only in their command."""
    cases = [case._replace(command="import") for case in list_cases("restore", size)]
    return list({repr(case): case for case in cases if case.is_possible()}.values())


def check_each(cases, check):
    """Run ``check`` on the cases. It returns whether the command has succeeded, which some must."""
    succeeded = 0
    for case in cases:
        try:
            succeeded += check(case)
        except AssertionError as error:
            error.add_note(repr(case))
            raise
    assert succeeded


def open_session(case, tree, **faults):
    session = Session(tree, CALLERS[case.caller], POSITIONS[case.position][0], **faults)
    session.core.last_zxid = max(session.core.last_zxid, *(node.pzxid for node in tree.values()))  # For a resumed run.
    return session


def inherited_acl(case, acl):
    """Return the ACL of a new child. A hidden ACL that lets everybody read and write gives the open one."""
    is_hidden = any(entry.startswith("digest:") for entry in acl) and not CALLERS[case.caller].may(acl, "a")
    return OPEN if is_hidden and any(entry.startswith("world:anyone:rw") for entry in acl) else acl


def is_inside(case, path):
    return path != "/zookeeper" and (case.position == "root" or path != "/")


def values(case, tree):
    return {path: node.data for path, node in tree.items() if is_inside(case, path)}


def find_held(tree):
    """Return the ephemerals and their ancestors."""
    ephemerals = [path for path, node in tree.items() if node.kind == "ephemeral"]
    return {path for path in tree if any(f"{each}/".startswith(f"{path}/") for each in ephemerals)}


def find_emptied_containers(start, tree):
    """Return the containers that have lost their last child since ``start``, and their ancestors."""
    containers = [path for path, node in tree.items() if node.kind == "container"]
    emptied = [path for path in containers if children_of(start, path) and not children_of(tree, path)]
    return {path for path in tree if any(f"{each}/".startswith(f"{path}/") for each in emptied)}


def race(run, paths):
    """Yield the results of ``run`` when another client writes to one of ``paths`` before one of its write requests."""
    for path, action in product(paths, ("write", "delete")):
        for number in count(1):
            requests, acted = count(1), []

            def interfere(tree, *_, path=path, action=action, number=number, requests=requests, acted=acted):
                if next(requests) != number:
                    return
                if action == "write" and path in tree:
                    tree[path] = tree[path]._replace(data=THEIRS, version=tree[path].version + 1)
                elif action == "write" and parent_of(path) in tree:
                    tree[path] = Znode(THEIRS, OPEN, czxid=500)
                elif path in tree and path != "/" and not children_of(tree, path):
                    del tree[path]
                else:
                    return
                acted.append(path)

            result = run(before_write=interfere)
            if acted:
                yield path, action, result
            if next(requests) <= number + 1:
                break


def check_deploy(case, **options):
    start, files, path = case.tree(now=True), case.tree(now=False), POSITIONS[case.position][1]

    def run(tree=start, **faults):
        return open_session(case, tree, **faults).deploy(path, files, **options)

    whole = run()
    end = whole.states[-1]
    if whole.code:
        assert len(whole.states) == 1, f"it has failed after a write: {whole.output}"
        if case.position == "chroot" and "/top" not in start:
            assert "there is no znode /top (the chroot)" in whole.output
            return False
        # Only an ephemeral, or a parent's ACL with a retired scheme, can stop a superuser.
        assert case.caller != "superuser" or re.search("ephemeral|reject the ACL", whole.output), whole.output
        return False
    extras = values(case, start).keys() - files.keys()
    kept = extras & find_held(start) if options["prune"] else extras
    assert values(case, end) == values(case, files) | {each: start[each].data for each in kept}
    assert {each for each in kept if parent_of(each) not in kept} <= whole.reported.keys() <= kept
    assert end["/zookeeper"] == whole.states[0]["/zookeeper"]
    for tree in whole.states:
        for each, node in tree.items():
            assert node.acl == (start[each].acl if each in start else inherited_acl(case, tree[parent_of(each)].acl))
    assert options["in_steps"] or len(whole.states) <= 2, "it is not one transaction"
    assert ("trioquorum undo" in whole.output) == (len(whole.states) > 1)
    assert len(run(end).states) == 1, "the second run has changed something"
    for number in range(1, len(whole.states)):
        lost = run(fail_after=number, error=Code.CONNECTIONLOSS)
        assert (lost.code, contents(lost.states[-1])) == (0, contents(end)), lost.output
        stopped = run(fail_after=number)
        assert stopped.code, stopped.output
        assert options["in_steps"] or "unknown whether" in stopped.output, stopped.output
        # An emptied container looks like an idle lock, so the second run leaves its deletion to the servers.
        left = {each: start[each] for each in find_emptied_containers(start, stopped.states[-1]) - end.keys()}
        assert contents(run(stopped.states[-1]).states[-1]) == contents(end | left)
    for each, action, raced in race(run, values(case, start | files)):
        assert action == "delete" or raced.tree[each].data == THEIRS, raced.output
        if not options["in_steps"] and (each in files or (options["prune"] and each not in kept)):
            assert (raced.code, len(raced.states)) == (7, 1), (each, action, raced.output)
    return True


@pytest.mark.sampled(1)
@pytest.mark.timeout(300)
@pytest.mark.parametrize("shard", sample(range(SHARDS), long=[0]))
@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize(("prune", "in_steps"), [(False, False), (True, False), (True, True)])
def test_deploy(prune, in_steps, size, shard, monkeypatch):
    monkeypatch.setattr(batcher, "OPERATIONS_MAX", 1)
    check_each(list_trees(size)[shard::SHARDS], lambda case: check_deploy(case, prune=prune, in_steps=in_steps))


def check_diff(case):
    start, files, caller = case.tree(now=True), case.tree(now=False), CALLERS[case.caller]
    result = open_session(case, start).diff(POSITIONS[case.position][1], files)
    now = values(case, start)
    ignored = {path for path in find_held(start) if path not in files or start[path].kind == "ephemeral"}
    if not now:
        expected = 5
    elif not all(caller.may(start[path].acl, "r") for path in now):
        expected = 6
    else:
        expected = 9 * ({path: now[path] for path in now.keys() - ignored} != values(case, files))
    assert (result.code, len(result.states)) == (expected, 1), result.output
    return expected in (0, 9)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("shard", sample(range(SHARDS), long=[0]))
@pytest.mark.parametrize("size", [1, 2, 3])
def test_diff(size, shard):
    check_each(list_trees(size)[shard::SHARDS], check_diff)


def check_copy(case, *, move):
    start = case.tree(now=True)
    originals = [path for path in values(case, start) if start[path].kind != "ephemeral"]
    copies = {path: path.replace("/top", "/new") for path in originals}

    def run(tree=start, **faults):
        return open_session(case, tree, **faults).copy("/top", "/new", move=move)

    def check_deletions(result, raced=None):
        """An original disappears only in a transaction after which its copy has its value."""
        for before, after in zip(result.states, result.states[1:], strict=False):
            for path in set(originals) & before.keys() - after.keys() - {raced}:
                assert (after[copies[path]].data, move) == (start[path].data, True), result.output

    whole = run()
    check_deletions(whole)
    if whole.code:
        assert len(whole.states) == 1, f"it has failed after a write: {whole.output}"
        return False
    before, end = contents(start), contents(whole.states[-1])
    kept = {path: node for path, node in before.items() if not move or path not in copies or path in find_held(start)}
    assert end == kept | {copy: before[path] for path, copy in copies.items()}
    assert whole.reported.keys() == {path for path in find_held(start) if move or path not in copies}
    for number in range(1, len(whole.states)):
        lost = run(fail_after=number, error=Code.CONNECTIONLOSS)
        assert (lost.code, contents(lost.states[-1])) == (0, end), lost.output
    for stopped in whole.states[1:-1]:
        rest = run(stopped)
        assert (rest.code, contents(rest.states[-1])) == (0, end), rest.output
    for path, action, raced in race(run, [*copies, *copies.values()]):
        check_deletions(raced, path)
        if action == "write" and path in copies:
            assert raced.tree[path].data == THEIRS, raced.output
    return True


@cache
def list_originals(size):
    cases = [case._replace(position="plain") for case in list_cases("acl", size) if case.position != "root"]
    return list({repr((case.znodes, case.caller)): case for case in cases}.values())


@pytest.mark.daily
@pytest.mark.timeout(300)
@pytest.mark.parametrize("shard", sample(range(SHARDS // 2), long=[0]))
@pytest.mark.parametrize("move", [False, True])
def test_copy_and_move(move, shard):
    cases = [case for size in (1, 2, 3) for case in list_originals(size)]
    check_each(cases[shard :: SHARDS // 2], lambda case: check_copy(case, move=move))
