"""Judges the runs of ``undo``, ``import`` and ``acl --recursive`` on the model, without the planners' own logic."""

from tests.bulk.model import LETTERS, parent_of, split
from tests.bulk.small_trees import CALLERS, CHANGES, USERS
from trioquorum.errors import Code


def check(case):
    """Run ``case`` to its end, and then with an interruption, and with a lost reply, after each transaction."""
    start = case.tree(now=True)
    whole = case.run(start)
    judge(case, start, whole, is_first=True)
    end = contents(whole.states[-1])
    if whole.states[1:] and case.command in CHANGES and not case.command.startswith("acl"):
        assert len(case.run(whole.states[-1]).states) == 1, "repeating an edit has changed something"
    for number in range(1, len(whole.states)):
        lost = case.run(start, fail_after=number, error=Code.CONNECTIONLOSS)
        judge(case, start, lost, is_first=True)
        assert (lost.code, contents(lost.states[-1])) == (whole.code, end), f"a lost reply matters: {lost.output}"
    for stopped in whole.states[1:-1]:
        rest = case.run(stopped)
        judge(case, start, rest, is_first=False)
        assert contents(rest.states[-1]) == end, f"the repeated run ends differently: {rest.output}"
    return whole


def contents(tree):
    """Return the value, the effective ACL and the type of each znode."""
    return {path: (node.data, grants(node.acl), node.kind) for path, node in tree.items()}


def grants(acl):
    """Return an ACL as pairs of an identity and one letter. An entry without permissions has the letter ``-``."""
    return frozenset((identity, letter) for identity, perms in map(split, acl) for letter in perms or "-")


def target(case, start):
    """Return the tree that the user has asked for."""
    if case.command not in CHANGES:
        wanted = case.tree(now=False) | {"/zookeeper": start["/zookeeper"]}
        return wanted if case.command.startswith("undo") else start | wanted
    change, tree = CHANGES[case.command], dict(start)
    me = CALLERS[case.caller].identity
    for path, node in start.items():
        if path != "/zookeeper" and (path != "/" or case.position == "root"):
            pairs = grants(node.acl) - grants(change.get("remove", ())) | grants(change.get("add", ()))
            pairs = grants(each.replace("auth:", me) for each in change.get("entries", ())) or pairs
            acl = {f"{who}:{''.join(it for it in LETTERS if (who, it) in pairs)}" for who, _ in pairs}
            tree[path] = node._replace(acl=frozenset(acl))
    return tree


def judge(case, start, result, *, is_first):
    wanted, caller = target(case, start), CALLERS[case.caller]
    for tree in result.states:
        _check_access(caller, start, wanted, tree)
    before, after, goal = contents(result.states[0]), contents(result.states[-1]), contents(wanted)
    if result.code and len(result.states) == 1:
        return  # It has refused.
    is_restore = case.command not in CHANGES
    assert not (is_restore and is_first and result.code), f"it has failed after its first write: {result.output}"
    for path in goal.keys() | after.keys():
        is_ephemeral = all(tree[path][2] == "ephemeral" for tree in (goal, after) if path in tree) and is_restore
        # A reason that covers a subtree is given only for its top.
        above = path
        while above != "/" and "may not read" not in result.reported.get(above, ""):
            above = parent_of(above)
        is_reported = path in result.reported or "may not read" in result.reported.get(above, "")
        assert after.get(path) == goal.get(path) or is_reported, f"{path} is neither done nor reported: {result.output}"
        if path in result.reported:
            assert before.get(path) == after.get(path), f"the skipped {path} was written"
        if is_reported and not is_ephemeral and "--partial" not in case.command:
            assert result.code, f"exit code 0, although {path} is not done or not verified: {result.output}"
    assert result.reported or not result.code, f"it has failed without naming a znode: {result.output}"


def _check_access(caller, start, wanted, tree):
    """Verify that no value has a new reader, and that no reader loses its access temporarily."""
    for path, node in tree.items():
        assert any(perms for _, perms in map(split, node.acl)), f"{path} has an empty ACL"
        assert not any(":x:" in entry for entry in node.acl), f"{path} has a hidden hash"
        ends = [each[path] for each in (start, wanted) if path in each]
        for user in USERS:
            if user != caller and user.may(node.acl, "ra"):  # With ADMIN, a client can grant itself READ.
                is_allowed = any(each.data == node.data and user.may(each.acl, "ra") for each in ends)
                assert is_allowed, f"{user.identity} can read {node.data} under {sorted(node.acl)}"
            if all(user.may(each.acl, "r") for each in ends):
                assert user.may(node.acl, "r"), f"{user.identity} cannot read {path} under {sorted(node.acl)}"
