"""Plans a deploy, which makes the values of a subtree equal to those of a directory, normally in one transaction.

A deploy never sets an ACL, because a multi cannot contain a setACL. It has no need to: a new znode gets its parent's
ACL, so a caller that may create it may also create its children. Sequence counters are not configuration, and stay.
"""

import sys
from collections.abc import Collection, Mapping
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from trioquorum.bulk import operations, preflight
from trioquorum.bulk.inheritance import inherit_acl
from trioquorum.bulk.planner import LARGE_BYTES, make_plan
from trioquorum.bulk.preflight import OperationRefused
from trioquorum.bulk.reads import read_subtree
from trioquorum.bulk.types import Caller, CurrentZnode, Plan, Step, TargetZnode
from trioquorum.client import Client
from trioquorum.client.walk import call_for_each
from trioquorum.errors import Code
from trioquorum.tree.paths import SYSTEM, parent_of

LEASE_RECORD: Final = "/lease_holder"
"""The end of the path of a ``TimedLease``'s znode, which is the only lock that is not ephemeral."""

_EXTRA: Final = "it has no file; --prune deletes it"
_LOCK: Final = "it is or contains an ephemeral znode or a lock"


class TooLargeForOneRequest(OperationRefused):
    """The servers do not accept a deploy as a single transaction."""

    def __init__(self, top: str) -> None:
        reason = (
            f"the changes to {top} do not fit into one request (jute.maxbuffer); --in-steps applies them in several "
            "transactions, which you can resume by repeating the command, but readers then see them in parts"
        )
        super().__init__(Code.MARSHALLINGERROR, top, reason)


def find_locks(nodes: Mapping[str, TargetZnode]) -> set[str]:
    """Return the paths that running programs own: ephemerals, timed leases, idle locks, and all their ancestors.

    An idle lock is a container that has lost its last child. The servers delete it themselves.
    """
    parents = set(map(parent_of, nodes))
    locks: set[str] = set()
    for owned, node in nodes.items():
        is_idle_lock = node.kind == "container" and node.sequence and owned not in parents
        if not (is_idle_lock or node.kind == "ephemeral" or owned.endswith(LEASE_RECORD)):
            continue
        path = owned
        while path in nodes and path not in locks:
            locks.add(path)
            path = parent_of(path)
    return locks


async def plan_deploy(
    client: Client,
    caller: Caller,
    files: Mapping[str, TargetZnode],
    read_types: operations.ReadTypes,
    *,
    prune: bool,
    in_steps: bool,
) -> Plan:
    """Return the plan that writes the values of ``files``, whose first znode is the top. It skips none of them.

    ``read_types`` returns the znodes that have no file, with the types that identify idle locks.

    Raises:
        OperationRefused: the servers would reject the plan, or a znode is unreadable or ephemeral.
    """
    top = next(iter(files))
    for path in (top, *{SYSTEM}.intersection(files)):
        operations.require_user_path(client, path)
    await client.sync()
    unreadable: set[str] = set()
    found = await read_subtree(client, top, unreadable, acls=False)
    for path in sorted(unreadable):
        if prune or path in files:
            raise OperationRefused(Code.NOAUTH, path, f"{path}: you may not read it, so its state is unknown")
    if top not in found:
        await operations.require_parent(client, parent_of(top))
    typed = await read_types({path: node for path, node in found.items() if path not in files})
    locks = find_locks({path: node.as_target() for path, node in typed.items()})
    extras = [path for path in (*found, *sorted(unreadable)) if path not in files]
    kept = {path: _LOCK if path in locks else _EXTRA for path in extras if path in locks or not prune}
    found = {path: node for path, node in found.items() if path not in kept}
    quotas = await preflight.read_quotas(client, top)
    new_plan = partial(
        make_plan,
        await _inherit_acls(client, files, found),
        found,
        Caller(is_unrestricted=True),
        sequences=False,
        under_quota=any(quota.limits for quota in quotas.values()),
        large_bytes=sys.maxsize,
    )
    plan = await trio.to_thread.run_sync(new_plan)
    operations.require_complete(plan)
    plan.left.update(kept)
    if plan.steps:
        await preflight.check_size(client, max(plan.steps, key=partial(preflight.request_bytes, client)))
        await preflight.check_steps(client, caller, plan.steps, found, quotas)
    return plan if in_steps or not plan.steps else await _make_atomic(client, caller, top, plan, found)


async def _inherit_acls(
    client: Client, files: Mapping[str, TargetZnode], found: Collection[str]
) -> dict[str, TargetZnode]:
    """Return ``files`` such that existing znodes keep their ACLs, and new ones get that of their parent."""
    # One new child stands for all children of its parent.
    first_new = {parent_of(path): path for path in files if path not in found}
    existing = [parent for parent in first_new if parent in found or parent not in files]
    replies = await call_for_each(partial(inherit_acl, client), [first_new[it] for it in existing])
    acls = dict(zip(existing, replies, strict=True))
    wanted = {}
    for path, node in files.items():
        if path in found:
            wanted[path] = replace(node, keeps_acl=True)
        else:
            acls[path] = acls[parent_of(path)]
            wanted[path] = replace(node, acl=acls[path])
    return wanted


async def _make_atomic(client: Client, caller: Caller, top: str, plan: Plan, found: Mapping[str, CurrentZnode]) -> Plan:
    """Return ``plan`` as one transaction.

    Two concurrent deploys that change different files must not both succeed, because that would mix their directories.
    Each one therefore writes ``top`` with a version check, even if its value stays the same. If they fit, it also
    checks the versions of the znodes that it does not write. A caller that may not write ``top`` needs those checks.
    """
    refusal = None
    if all(step.path != top for step in plan.steps):
        guard = Step(do="set", path=top, wanted=found[top].as_target(), found=found[top], auxiliary=True)
        try:
            await preflight.check_permissions(client, caller, [guard], found)
        except OperationRefused as error:
            refusal = error
        else:
            plan = replace(plan, steps=[*plan.steps, guard])
    first, *rest = plan.steps
    written = {step.path for step in plan.steps}
    checks = [(path, node.stat.version) for path, node in found.items() if path not in written]
    checked = [replace(first, checks=checks), *rest]
    size = preflight.multi_bytes(client, checked)
    if size <= LARGE_BYTES and await preflight.accepts_request(client, size):
        return replace(plan, steps=checked, is_atomic=True)
    if refusal is not None:
        raise refusal
    if rest and not await preflight.accepts_request(client, preflight.multi_bytes(client, plan.steps)):
        raise TooLargeForOneRequest(top)
    return replace(plan, is_atomic=True)
