"""Plans a deploy, which makes the values of a subtree equal to those of a directory, normally in one transaction.

A deploy never sets an ACL, because a multi cannot contain a setACL. It has no need to: a new znode gets its parent's
ACL, so a caller that may create it may also create its children. Sequence counters are not configuration, and stay.
"""

import sys
import unicodedata
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Final, Protocol
from urllib.parse import quote

import trio
from msgspec.structs import replace

from trioquorum.bulk import operations, preflight
from trioquorum.bulk.exclusions import Exclusions, find_ancestors, format_exclusion
from trioquorum.bulk.inheritance import inherit_acl
from trioquorum.bulk.planner import LARGE_BYTES, make_plan
from trioquorum.bulk.preflight import OperationRefused
from trioquorum.bulk.reads import read_subtree
from trioquorum.bulk.types import Caller, CurrentZnode, Plan, Step, TargetZnode
from trioquorum.client import Client
from trioquorum.client.walk import call_for_each
from trioquorum.errors import Code, ConfigError
from trioquorum.limits import REQUEST_BYTES_DEFAULT
from trioquorum.tree.paths import SYSTEM, parent_of

LEASE_RECORD: Final = "/lease_holder"
"""The end of the path of a ``TimedLease``'s znode, which is the only lock that is not ephemeral."""

SCANNED_MAX: Final = 5000
"""The number of files that are listed between two checks of a deploy's size."""

_WRITE_BYTES: Final = 21
"""The least that a write within a multi needs besides its path and its value."""

_EXTRA: Final = "it has no file; --prune deletes it"
_LOCK: Final = "it is or contains an ephemeral znode or a lock"
_HAS_EXCLUDED: Final = "it contains an excluded znode"
_NO_VALUE_FILE: Final = "its directory has no file .value; --prune empties its value"


class Directory(Protocol):
    """The files of a deploy. Both methods block."""

    def scan(self) -> Iterator[tuple[str, int]]:
        """Return an iterator over the znode and the size of each file."""

    def read(self) -> dict[str, TargetZnode]:
        """Return the znodes, parents first. Their data is None if no file has it."""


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


def find_lookalikes(one: Collection[str], other: Collection[str]) -> list[tuple[str, str]]:
    """Return the pairs of paths that are each only on one side, and differ only in their Unicode normalization."""
    others = {unicodedata.normalize("NFC", path): path for path in other if not path.isascii() and path not in one}
    missing = (path for path in one if not path.isascii() and path not in other)
    pairs = ((path, others.get(unicodedata.normalize("NFC", path))) for path in missing)
    return [(path, twin) for path, twin in pairs if twin is not None and parent_of(path) == parent_of(twin)]


async def plan_deploy(
    client: Client,
    caller: Caller,
    top: str,
    directory: Directory,
    exclusions: Exclusions,
    read_types: operations.ReadTypes,
    *,
    prune: bool,
    in_steps: bool,
) -> Plan:
    """Return the plan that writes the values of ``directory`` to the subtree ``top``. It skips none of them.

    Excluded znodes are not even read. ``read_types`` returns the znodes that have no file, with the types that identify
    idle locks.

    Raises:
        OperationRefused: the servers would reject the plan, or a znode is unreadable or ephemeral.
        ConfigError: the directory cannot be deployed.
    """
    operations.require_user_path(client, top)
    await client.sync()
    unreadable: set[str] = set()
    excluded: set[str] = set()
    found = await read_subtree(client, top, unreadable, admit=partial(exclusions.admit, top, excluded), acls=False)
    await _refuse_oversized(client, top, directory.scan(), found, in_steps=in_steps)
    files = await trio.to_thread.run_sync(directory.read)
    _check_paths(client, top, files, found, unreadable, prune=prune)
    if top not in found:
        await operations.require_parent(client, parent_of(top))
    typed = await read_types({path: node for path, node in found.items() if path not in files})
    locks = find_locks({path: node.as_target() for path, node in typed.items()})
    protected = dict.fromkeys(find_ancestors(top, excluded), _HAS_EXCLUDED) | dict.fromkeys(locks, _LOCK)
    extras = [path for path in (*found, *sorted(unreadable)) if path not in files]
    kept = {path: protected.get(path, _EXTRA) for path in extras if path in protected or not prune}
    if exclusions.has_top_value:
        files[top] = replace(files[top], data=(top in found and found[top].data) or b"")
    unstated = {
        path: found[path].data if path in found and not prune else b"" for path in files if files[path].data is None
    }
    files |= {path: replace(files[path], data=data) for path, data in unstated.items()}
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
    plan.left.update(kept | {path: _NO_VALUE_FILE for path, data in unstated.items() if data})
    if plan.steps:
        await preflight.check_size(client, max(plan.steps, key=partial(preflight.request_bytes, client)))
        await preflight.check_steps(client, caller, plan.steps, found, quotas)
    return plan if in_steps or not plan.steps else await _make_atomic(client, caller, top, plan, found)


async def _refuse_oversized(
    client: Client, top: str, sizes: Iterator[tuple[str, int]], found: Mapping[str, CurrentZnode], *, in_steps: bool
) -> None:
    """Refuse a deploy as soon as the ``sizes`` of its files show that it cannot fit, before any of them is read.

    Only the files that certainly differ count, so the exact check of the finished plan is still needed.
    """
    accepted, total = REQUEST_BYTES_DEFAULT // 2, 0

    async def exceeds_limit(size: int) -> bool:
        """Probe with doubling sizes, because a probe takes as much memory as the request that it stands for."""
        nonlocal accepted
        while size > 2 * accepted:
            if not await preflight.accepts_request(client, 2 * accepted + 2):
                return True
            accepted = 2 * accepted + 2
        return False

    while scanned := await trio.to_thread.run_sync(lambda: list(islice(sizes, SCANNED_MAX))):
        changed = {path: size for path, size in scanned if path not in found or found[path].stat.data_length != size}
        largest = max(changed, key=changed.__getitem__, default=None)
        if largest is not None and await exceeds_limit(changed[largest] + _WRITE_BYTES):
            remedy = "" if largest == top else f", or use {format_exclusion(top, largest)}"
            reason = (
                f"{largest} has {changed[largest]:,} bytes, which is too large for the servers; raise jute.maxbuffer"
            )
            raise OperationRefused(Code.MARSHALLINGERROR, largest, reason + remedy)
        total += sum(_WRITE_BYTES + len(path) + size for path, size in changed.items())
        if not in_steps and await exceeds_limit(total):
            raise TooLargeForOneRequest(top)


def _check_paths(
    client: Client, top: str, files: Collection[str], found: Collection[str], unreadable: set[str], *, prune: bool
) -> None:
    """Refuse files for the servers' own znodes, unreadable znodes that matter, and names that only look equal."""
    if SYSTEM in files:
        operations.require_user_path(client, SYSTEM)
    for path in sorted(unreadable):
        if prune or path in files:
            remedy = "" if path == top else f"; {format_exclusion(top, path)} leaves it alone"
            raise OperationRefused(Code.NOAUTH, path, f"{path}: you may not read it, so its state is unknown{remedy}")
    for path, twin in find_lookalikes(files, {*found, *unreadable}):
        raise ConfigError(
            f"the file for {path!a} differs from the znode {twin!a} only in its Unicode normalization; rename the "
            f"file to {quote(twin.rpartition('/')[2])}, or delete the znode"
        )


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
