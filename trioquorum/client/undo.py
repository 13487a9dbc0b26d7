"""Restores a subtree to a given state: a plan that can be inspected first, and the transactions that execute it.

``undo`` and ``import`` both use it. A restored subtree must behave like the original:

- A parent's sequence counter cannot be set, and starts at 0 in a new znode. So it is advanced, by creating and deleting
  a placeholder within a multi, before the children return. Otherwise new sequential znodes would sort before the
  restored ones, and then collide with them.
- Ephemerals are never created or changed: they belong to sessions.
- An ACL that would deny the rest of the work is applied last. Until then the znode has that ACL plus one entry for the
  caller, so its data is never readable by anyone else who could not read it originally.
- Deletions follow the other writes, so an interrupted run leaves too much rather than too little. A plan is computed
  from the current tree: to resume, plan again.

Each write names the version that the plan saw, so a concurrent change fails its transaction. Versions restart when a
znode is deleted and created again, so each czxid is checked just before the transaction. No request can check a czxid
atomically, but the response to a setData has it, and an overwrite in that window is reported.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal

import anyio.lowlevel
import msgspec

from trioquorum.client.transaction import Result
from trioquorum.client.walk import call_for_each, join, walk
from trioquorum.errors import Code, ConfigError, RequestFailed, TransactionFailed
from trioquorum.wire.records import Acl, Perm, Stat

if TYPE_CHECKING:
    from trioquorum.client.client import Client

SYSTEM: Final = "/zookeeper"

STEPS_MAX: Final = 1000
"""Maximum number of operations in one multi."""

BYTES_MAX: Final = 512 << 10
"""Maximum size of one multi: half of the default ``jute.maxbuffer``. A single znode may be larger."""

LARGE_BYTES: Final = 1_040_000
"""A larger value is written by a plain setData, the shortest request for it, so that it fits wherever it once did."""

ENTRY_BYTES: Final = 64
"""Estimated size of an operation's fixed fields, or of one ACL entry."""

ADVANCE_MAX: Final = 5_000_000
"""The most sequence numbers that a plan skips to get past restored children. Each one costs two operations."""

TOP_UP_MAX: Final = 100_000
"""The most sequence numbers that a plan skips merely to continue where the original counters stood."""

PLACEHOLDER: Final = "trioquorum-sequence-placeholder"

CONFLICT_CODES: Final = frozenset((Code.BADVERSION, Code.NONODE, Code.NODEEXISTS, Code.NOTEMPTY))
"""The errors that a concurrent change causes."""

_SEQUENCE_SUFFIX: Final = re.compile(r"\d{10}\Z", re.ASCII)
_ANYONE: Final = ("world", "anyone")

Kind = Literal["persistent", "container", "ttl", "ephemeral"]


class TargetZnode(msgspec.Struct, frozen=True, kw_only=True):
    """The target state of a znode. ``sequence`` is its next sequence number; it and ``acl`` are None if unknown."""

    path: str
    data: bytes | None
    acl: list[Acl] | None
    kind: Kind = "persistent"
    ttl_ms: int | None = None
    sequence: int | None = None


class CurrentZnode(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of a znode."""

    path: str
    data: bytes | None
    stat: Stat
    acl: list[Acl]


class Caller(msgspec.Struct, frozen=True, kw_only=True):
    """The client that executes a plan: its known ``identities``, and the (scheme, id) that temporary ACLs grant to."""

    identities: Collection[tuple[str, str]] = ()
    grantee: tuple[str, str] = _ANYONE

    def may(self, acl: Iterable[Acl], perms: int) -> bool:
        """Return whether ``acl`` certainly grants ``perms`` to this client."""
        for entry in acl:
            if (entry.scheme, entry.id) in (_ANYONE, *self.identities):
                perms &= ~entry.perms
        return not perms

    def widen(self, acl: Iterable[Acl], perms: int) -> list[Acl]:
        """Return ``acl`` plus an entry that grants this client ``perms`` and the right to remove that entry."""
        read = 0 if self.grantee == _ANYONE else Perm.READ
        return [*acl, Acl(int(perms | read | Perm.ADMIN), *self.grantee)]


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """One write. ``wanted`` is the state that it writes, and ``found`` the state before the plan.

    A ``sequence`` step skips ``count`` sequence numbers. An ``acl`` step expects the ACL version ``aversion``. An
    ``auxiliary`` step only prepares or completes another one.
    """

    do: Literal["create", "set", "acl", "delete", "sequence"]
    path: str
    wanted: TargetZnode | None = None
    found: CurrentZnode | None = None
    count: int = 0
    aversion: int = 0
    auxiliary: bool = False

    @property
    def size(self) -> int:
        """The approximate size of its operations in a request."""
        path = len(self.path.encode()) + ENTRY_BYTES
        if self.do == "sequence":
            return self.operations * (path + ENTRY_BYTES)
        if self.do == "delete" or self.wanted is None:
            return path
        acl = sum(ENTRY_BYTES + len(entry.id or "") for entry in self.wanted.acl or ())
        return path + len(self.wanted.data or b"") + acl

    @property
    def operations(self) -> int:
        """The number of operations that it adds to a multi."""
        return 2 * self.count or 1


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The ``steps`` in their order. ``left`` maps each znode that stays as it is to the reason.

    ``failed`` lists those of them that should have been restored. ``notes`` describe other deviations.
    """

    steps: list[Step]
    left: dict[str, str]
    failed: list[str] = []
    notes: list[str] = []

    def transactions(self) -> list[list[Step]]:
        """Group the steps into atomic batches. A setACL is always alone, because a multi cannot contain one."""
        batches: list[list[Step]] = []
        size = operations = 0
        for step in self.steps:
            size, operations = size + step.size, operations + step.operations
            if not batches or "acl" in (step.do, batches[-1][0].do) or operations > STEPS_MAX or size > BYTES_MAX:
                batches.append([])
                size, operations = step.size, step.operations
            batches[-1].append(step)
        return batches


def next_sequence(cversion: int, children: int) -> int:
    """Return a parent's next sequence number. That counts creates, whereas a stat's cversion counts deletes too."""
    return (cversion + children) % (1 << 32) // 2


async def read_subtree(client: "Client", top: str) -> dict[str, CurrentZnode]:
    """Read ``top`` and its descendants, parents first, without the servers' own znodes.

    Raises:
        RequestFailed: NOAUTH: a znode is not readable.
    """
    return await read_znodes(client, await walk(client, top, without=lambda path: client.chroot + path == SYSTEM))


async def read_znodes(client: "Client", paths: Sequence[str]) -> dict[str, CurrentZnode]:
    """Read the data, stat and ACL of those ``paths`` that exist."""
    values = await call_for_each(client.get, paths)
    acls = await call_for_each(client.get_acl, paths)
    return {
        path: CurrentZnode(path=path, data=value[0], stat=value[1], acl=acl[0])
        for path, value, acl in zip(paths, values, acls, strict=True)
        if value is not None and acl is not None
    }


async def with_parent(
    client: "Client", top: str, wanted: Mapping[str, TargetZnode], found: Mapping[str, CurrentZnode]
) -> tuple[dict[str, TargetZnode], dict[str, CurrentZnode]]:
    """If the sequential znode ``top`` is to be created, add its parent unchanged, so that its counter is advanced."""
    parent = _parent(top)
    if top in wanted and top not in found and _SEQUENCE_SUFFIX.search(top) and (stat := await client.exists(parent)):
        wanted = {parent: TargetZnode(path=parent, data=None, acl=None), **wanted}
        found = {parent: CurrentZnode(path=parent, data=None, stat=stat, acl=[]), **found}
    return dict(wanted), dict(found)


# Planning


def make_plan(
    wanted: Mapping[str, TargetZnode],
    found: Mapping[str, CurrentZnode],
    caller: Caller = Caller(),  # noqa: B008  (frozen)
    *,
    sequences: bool = True,
) -> Plan:
    """Return the plan that turns ``found`` into ``wanted``. Both list parents before their children.

    With ``sequences`` false, sequence counters are not advanced.

    Raises:
        ConfigError: the counters would have to be advanced by more than ``ADVANCE_MAX``.
    """
    plan = Plan(steps=[], left={})
    restorable = _restorable(wanted, found, plan)
    deletes = _deletes(wanted, found, plan)
    skips = _sequence_skips(restorable, found, plan) if sequences else {}
    needs: dict[str, int] = dict.fromkeys(skips, Perm.CREATE | Perm.DELETE)
    for path, perm in [(path, Perm.CREATE) for path in restorable if path not in found] + [
        (step.path, Perm.DELETE) for step in deletes
    ]:
        needs[_parent(path)] = needs.get(_parent(path), 0) | perm
    last: list[Step] = []
    for path, node in restorable.items():
        steps, final = _steps_for(node, found.get(path), needs.get(path, 0), caller)
        plan.steps.extend([*steps, *_sequence_steps(path, skips.get(path, 0))])
        last += final
    # A setACL ends a multi, so do the early ones together: a small restore then stays one atomic transaction.
    plan.steps.sort(key=lambda step: step.do != "acl")
    plan.steps.extend([*deletes, *reversed(last)])
    return plan


def _restorable(
    wanted: Mapping[str, TargetZnode], found: Mapping[str, CurrentZnode], plan: Plan
) -> dict[str, TargetZnode]:
    """Return the wanted znodes that can be restored, and record the others in ``plan``."""
    restorable = {}
    for path, node in wanted.items():
        there = found.get(path)
        if there is not None and there.stat.ephemeral_owner:
            plan.left[path] = "it is ephemeral"
        elif node.kind == "ephemeral":
            plan.left[path] = "it was ephemeral, so it belonged to a session"
        elif there is None and _parent(path) in plan.left:
            plan.left[path] = "its parent cannot be restored"
        elif there is None and node.acl is None:
            plan.left[path] = "its ACL at that time is unknown, or has password hashes that are hidden from you"
        else:
            restorable[path] = node
            continue
        if node.kind != "ephemeral":
            plan.failed.append(path)
    return restorable


def _deletes(wanted: Mapping[str, TargetZnode], found: Mapping[str, CurrentZnode], plan: Plan) -> list[Step]:
    """Return the deletions, children first. Ephemerals and their ancestors stay, and are recorded in ``plan``."""
    steps: list[Step] = []
    kept: set[str] = set()
    for path, there in reversed([*found.items()]):
        if path in wanted:
            continue
        if there.stat.ephemeral_owner:
            plan.left[path] = "it is ephemeral"
        elif path in kept:
            plan.left[path] = "it has an ephemeral descendant"
        else:
            steps.append(Step(do="delete", path=path, found=there))
            continue
        kept.add(_parent(path))
    return steps


def _sequence_skips(wanted: Mapping[str, TargetZnode], found: Mapping[str, CurrentZnode], plan: Plan) -> dict[str, int]:
    """Return by how much each parent's sequence counter must be advanced before its children are created."""
    created = Counter(_parent(path) for path in wanted if path not in found)
    after_children: dict[str, int] = {}
    for path in wanted:
        parent, suffix = wanted.get(_parent(path)), _SEQUENCE_SUFFIX.search(path)
        if parent is None or suffix is None:
            continue
        # Ten digits far above the counter are something else, such as a timestamp.
        if int(suffix[0]) < (ADVANCE_MAX if parent.sequence is None else max(parent.sequence, TOP_UP_MAX)):
            after_children[parent.path] = max(after_children.get(parent.path, 0), int(suffix[0]) + 1)
    skips, budget = {}, TOP_UP_MAX
    for path, node in wanted.items():
        stat = found[path].stat if path in found else None
        now = 0 if stat is None else next_sequence(stat.cversion, stat.num_children)
        if not created[path] and now >= (node.sequence or 0):
            continue
        skip = max(0, after_children.get(path, 0) - now)
        top_up = (node.sequence or 0) - now - skip - created[path]
        if top_up > budget:
            plan.notes.append(
                f"sequence numbers below {path} continue at {now + skip + created[path]}, not at {node.sequence}"
            )
        elif top_up > 0:
            skip, budget = skip + top_up, budget - top_up
        if skip:
            skips[path] = skip
    if sum(skips.values()) > ADVANCE_MAX + TOP_UP_MAX:
        worst = max(skips, key=skips.__getitem__)
        raise ConfigError(
            f"the sequence counter of {worst} would have to be advanced by {skips[worst]:,}, one create at a time, to "
            "get past its children; --no-sequences restores them anyway, but new sequential znodes then sort first"
        )
    return skips


def _sequence_steps(path: str, count: int) -> list[Step]:
    size = max(1, min(STEPS_MAX // 4, BYTES_MAX // Step(do="sequence", path=path, count=2).size))
    return [Step(do="sequence", path=path, count=min(size, count - done)) for done in range(0, count, size)]


def _steps_for(
    node: TargetZnode, there: CurrentZnode | None, needs: int, caller: Caller
) -> tuple[list[Step], list[Step]]:
    """Return the steps for one znode, and its final ACL step. ``needs`` are the permissions its children require."""
    path, acl, replace = node.path, node.acl or [], msgspec.structs.replace
    if there is None:
        large = Step(do="create", path=path, wanted=node).size > LARGE_BYTES
        needs |= Perm.WRITE if large else 0
        restrictive = not caller.may(acl, needs)
        first = replace(node, data=b"" if large else node.data, acl=caller.widen(acl, needs) if restrictive else acl)
        steps = [Step(do="create", path=path, wanted=first)]
        steps += [Step(do="set", path=path, wanted=node, auxiliary=True)] * large
        return steps, [Step(do="acl", path=path, wanted=node, auxiliary=True)] * restrictive
    steps = []
    if (node.data or b"") != (there.data or b""):
        steps.append(Step(do="set", path=path, wanted=node, found=there))
        needs |= Perm.WRITE
    if node.acl is None or there.acl in (acl, _masked(acl)):
        return steps, []
    final = Step(do="acl", path=path, wanted=node, found=there, aversion=there.stat.aversion)
    if not needs:
        return steps, [final]
    if caller.may(acl, needs | Perm.READ):
        return [final, *steps], []
    temporary = replace(final, wanted=replace(node, acl=caller.widen(acl, needs)), auxiliary=True)
    return [temporary, *steps], [replace(final, aversion=final.aversion + 1)]


def _masked(acl: Iterable[Acl]) -> list[Acl]:
    """Return ``acl`` as getACL shows it to a client without the ADMIN permission."""
    return [
        Acl(each.perms, each.scheme, f"{(each.id or '').partition(':')[0]}:x") if each.scheme == "digest" else each
        for each in acl
    ]


def _parent(path: str) -> str:
    return path.rpartition("/")[0] or "/"


# Executing


class ConcurrentModification(RequestFailed):
    """Another client changed ``path`` after the plan was made. The current transaction was not applied."""

    def __init__(self, path: str) -> None:
        super().__init__(Code.BADVERSION)
        self.path = path


class Overwritten(RequestFailed):
    """Another client recreated ``path`` just before it was written. The lost value is in the tree at ``zxid``."""

    def __init__(self, path: str, zxid: int) -> None:
        super().__init__(Code.BADVERSION)
        self.path = path
        self.zxid = zxid


class StepFailed(RequestFailed):
    """The servers rejected the write to ``path``. The current transaction was not applied."""

    def __init__(self, code: Code, path: str) -> None:
        super().__init__(code)
        self.path = path


async def execute_plan(client: "Client", plan: Plan, done: Callable[[int], object] = lambda _: None) -> list[str]:
    """Execute the plan, and call ``done`` with the number of finished transactions after each one.

    Return the paths whose values were too large for the servers. They are skipped. After an error, the earlier
    transactions remain applied.

    Raises:
        ChangedMeanwhile: a znode is no longer as the plan saw it.
        Overwritten: a znode was recreated just before it was written. That transaction was applied.
        RequestFailed: a write was rejected (``StepFailed``), or the connection was lost.
    """
    await anyio.lowlevel.checkpoint()
    too_large: list[Step] = []
    for number, steps in enumerate(plan.transactions(), 1):
        await _check(client, steps)
        owners = [step for step in steps for _ in range(step.operations)]
        results: list[Result] = []
        try:
            if steps[0].do == "acl":
                assert steps[0].wanted is not None
                await client.set_acl(steps[0].path, steps[0].wanted.acl or [], steps[0].aversion)
            elif steps[0].do != "set" or steps[0].size <= LARGE_BYTES:
                results = await _commit(client, steps)
            elif (stat := await _set_large(client, steps[0])) is not None:
                results = [stat]
            else:
                too_large.append(steps[0])
        except RequestFailed as error:
            path = owners[error.at if isinstance(error, TransactionFailed) else 0].path
            raise (
                ConcurrentModification(path) if error.code in CONFLICT_CODES else StepFailed(error.code, path)
            ) from None
        done(number)
        for step, result in zip(owners, results, strict=False):
            if step.found and isinstance(result, Stat) and result.czxid != step.found.stat.czxid:
                raise Overwritten(step.path, result.mzxid - 1)
    for step in too_large:
        if step.found is None:  # Do not leave an empty znode in place of the value, unless it has children.
            with suppress(RequestFailed):
                await client.delete(step.path, 0)
    return [step.path for step in too_large]


async def _check(client: "Client", steps: Sequence[Step]) -> None:
    """Verify that every znode is still the one that the plan saw, not a new one with the same name and version."""
    known = [step for step in steps if step.found is not None]
    for step, stat in zip(known, await call_for_each(client.exists, [step.path for step in known]), strict=True):
        if stat is None or step.found is None or stat.czxid != step.found.stat.czxid:
            raise ConcurrentModification(step.path)


async def _set_large(client: "Client", step: Step) -> Stat | None:
    """Write a large value. Return None if the server dropped the connection instead, as it does above its limit."""
    assert step.wanted is not None
    version = 0 if step.found is None else step.found.stat.version
    try:
        return await client.set(step.path, step.wanted.data, version)
    except RequestFailed as error:
        if error.code is not Code.CONNECTIONLOSS:
            raise
    await client.retry(client.sync)
    data, stat = await client.retry(client.get, step.path)
    return stat if stat.version == version + 1 and data == step.wanted.data else None


async def _commit(client: "Client", steps: Sequence[Step]) -> list[Result]:
    batch = client.transaction()
    for step in steps:
        wanted, found = step.wanted, step.found
        version = -1 if found is None else found.stat.version
        if step.do == "delete":
            batch.delete(step.path, version)
        elif step.do == "sequence":
            placeholder = join(step.path, PLACEHOLDER)
            for _ in range(step.count):
                batch.create(placeholder).delete(placeholder)
        elif wanted is not None and step.do == "set":
            batch.set(step.path, wanted.data, version)
        elif wanted is not None:
            ttl = wanted.ttl_ms if wanted.kind == "ttl" else None
            batch.create(step.path, wanted.data, acl=wanted.acl, container=wanted.kind == "container", ttl_ms=ttl)
    return await batch.commit()
