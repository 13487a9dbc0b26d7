"""Plans the writes that restore a subtree to a given state. It does no I/O; ``executor.py`` sends the writes.

``undo``, ``import`` and the web page use it. A restored subtree must behave like the original:

- A parent's sequence counter cannot be set, and starts at 0 in a new znode. So it is advanced, by creating and deleting
  a placeholder within a multi, before the children return. Otherwise new sequential znodes would sort before the
  restored ones, and then collide with them.
- The servers keep a container whose data or ACL was set. So such a container gets its data in a second write.
- Ephemerals are never created or changed: they belong to sessions.
- An ACL that would deny the rest of the work is applied last. Until then the znode has that ACL plus one entry for the
  caller, so its data is never readable by anyone else who could not read it originally.
- A value and an ACL cannot change atomically. While both change, only clients that may read both values have access.
- Deletions and shrinking values precede the writes that need their space, unless everything is one transaction.

A plan is computed from the current tree: to resume, plan again. A znode that is not in its final state yet has the ACL
entry ``UNFINISHED``, which tells a later run that the znode is its own work and not another client's data. If the
caller will be unable to verify some finished znodes, because their ACLs hide them, one znode keeps that entry to the
end. A later run that finds the entry does the rest instead of refusing, and reports the hidden znodes as unverified.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from trioquorum.bulk.types import (
    SEQUENCE_SUFFIX,
    UNFINISHED,
    Caller,
    CurrentZnode,
    Plan,
    Step,
    TargetZnode,
    acl_entries,
    is_masked,
    mask_hashes,
    next_sequence,
)
from trioquorum.client.batcher import BYTES_MAX, take_batch
from trioquorum.errors import Code, ConfigError
from trioquorum.tree.paths import parent_of
from trioquorum.wire.records import Acl, Perm

LARGE_BYTES: Final = 1_040_000
"""A larger value is written by a plain setData, the shortest request for it, so that it fits wherever it once did."""

ADVANCE_MAX: Final = 5_000_000
"""The most sequence numbers that a plan skips. Each one costs two operations."""

SKIPS_PER_STEP: Final = 250

SUFFIX_TRUSTED_MAX: Final = 100_000
"""Ten digits at the end of a name are taken for a sequence number if they are below this, or the parent's counter."""

_UNREADABLE: Final = "you may not read it, so its state is unknown"
_HASHES_HIDDEN: Final = "its ACL may differ: the password hashes are hidden from you"
_HAS_EPHEMERAL: Final = "it has an ephemeral descendant"


def make_plan(
    wanted: Mapping[str, TargetZnode],
    found: Mapping[str, CurrentZnode],
    caller: Caller = Caller(),  # noqa: B008  (frozen)
    *,
    unreadable: Collection[str] = (),
    sequences: bool = True,
    overwrite: bool = True,
    marks_top: bool = False,
    under_quota: bool = False,
    large_bytes: int = LARGE_BYTES,
) -> Plan:
    """Return the plan that turns ``found`` into ``wanted``. Both list parents before their children.

    ``unreadable`` znodes exist in an unknown state. Without ``sequences``, counters are not advanced. Without
    ``overwrite``, existing znodes are not changed. With ``marks_top`` the top is marked as unfinished until the last
    step. ``under_quota`` frees space in transactions of its own, because a quota counts only applied writes. A create
    above ``large_bytes`` becomes a create and a setData.

    Raises:
        ConfigError: the counters would have to be advanced by more than ``ADVANCE_MAX``.
    """
    plan = Plan(steps=[], left={}, failed={})
    restorable = _restorable(wanted, found, unreadable, plan, overwrite=overwrite)
    deletes = _deletes(wanted, found, unreadable, plan)
    skips = _sequence_skips(restorable, found) if sequences else {}
    needs: dict[str, int] = dict.fromkeys(skips, Perm.CREATE | Perm.DELETE)
    for path, perm in [(path, Perm.CREATE) for path in restorable if path not in found] + [
        (step.path, Perm.DELETE) for step in deletes
    ]:
        needs[parent_of(path)] = needs.get(parent_of(path), 0) | perm
    top = next((path for path, node in restorable.items() if _can_mark(node, found.get(path), caller)), None)
    marks_top = marks_top or any(
        (path != top or path in needs or len(restorable) > 1)
        and _changes_acl(node, found.get(path))
        and not caller.can_verify(node.acl or [])
        for path, node in restorable.items()
    )
    writes: list[Step] = []
    last: list[Step] = []
    for path, node in restorable.items():
        there, marked = found.get(path), marks_top and path == top
        if there is None:
            steps, final = _creation_steps(node, needs.get(path, 0), caller, large_bytes, marked=marked)
        else:
            steps, final = _update_steps(node, there, needs.get(path, 0), caller, marked=marked)
        writes += [*steps, *_sequence_steps(path, skips.get(path, 0))]
        last += final
    # A setACL ends a multi, so do the early ones together: a small restore then stays one atomic transaction.
    plan.steps.extend(step for step in writes if step.do == "acl")
    plan.steps.extend(_ordered([step for step in writes if step.do != "acl"], deletes, under_quota=under_quota))
    plan.steps.extend(reversed(last))
    return plan


def _can_mark(node: TargetZnode, there: CurrentZnode | None, caller: Caller) -> bool:
    """Return whether a plan can mark a znode as unfinished without needing another permission."""
    return there is None or _changes_acl(node, there) or (not node.keeps_acl and caller.may(there.acl, Perm.ADMIN))


def _ordered(writes: list[Step], deletes: list[Step], *, under_quota: bool) -> list[Step]:
    """Order the steps so that space is freed before it is used, unless they are atomic anyway."""
    queue = deque([*writes, *deletes])
    if not queue or (not under_quota and len(take_batch(queue)) == len(writes) + len(deletes)):
        return [*writes, *deletes]
    shrinking = sorted((step for step in writes if step.growth < 0), key=lambda step: step.growth)
    phases = (deletes, shrinking, [step for step in writes if step.growth >= 0])
    return [
        step if at or not under_quota else replace(step, barrier=True)
        for each in phases
        for at, step in enumerate(each)
    ]


def _restorable(
    wanted: Mapping[str, TargetZnode],
    found: Mapping[str, CurrentZnode],
    unreadable: Collection[str],
    plan: Plan,
    *,
    overwrite: bool,
) -> dict[str, TargetZnode]:
    """Return the wanted znodes that can be restored, or can at least get children. Record the others in ``plan``."""
    resumes = any(_is_own_work(node, found.get(path)) for path, node in wanted.items())
    restorable: dict[str, TargetZnode] = {}
    sealed: set[str] = set()  # An unreadable znode is reported once, for its whole subtree.
    for path, node in wanted.items():
        there, parent = found.get(path), parent_of(path)
        if parent in sealed:
            sealed.add(path)
            continue
        if path in unreadable:
            sealed.add(path)
            verdict = _Verdict("unverified" if resumes else "skip", _UNREADABLE, Code.NOAUTH)
        elif there is None:
            has_parent = parent in restorable or parent not in wanted or parent == path
            verdict = _judge_missing(node, None if has_parent else plan.failed.get(parent, Code.NONODE))
        else:
            verdict = _judge_existing(node, there, overwrite=overwrite, resumes=resumes)
        match verdict.outcome:
            case "restore":
                restorable[path] = node
            case "leave":
                plan.left[path] = verdict.reason
            case "unverified":
                plan.mark_unverified(path, verdict.reason)
                if there is not None:
                    restorable[path] = replace(node, acl=None, keeps_acl=True)
            case "skip":
                plan.skip(path, verdict.reason, verdict.code)
                if there is not None and not there.stat.ephemeral_owner:  # It keeps its state, but may get children.
                    restorable[path] = replace(node, data=there.data, acl=None, keeps_acl=True, sequence=None)
    return restorable


class _Verdict(msgspec.Struct, frozen=True):
    """The decision about one wanted znode. To ``leave`` a znode is expected, whereas to ``skip`` one is a failure."""

    outcome: Literal["restore", "leave", "unverified", "skip"]
    reason: str = ""
    code: Code = Code.OK


_RESTORE: Final = _Verdict("restore")
_UNKNOWN_ACL: Final = _Verdict(
    "skip", "its ACL at that time is unknown, or has password hashes that are hidden from you", Code.NOAUTH
)


def _judge_missing(node: TargetZnode, parent_error: Code | None) -> _Verdict:
    """Decide whether to create a znode. ``parent_error`` is the reason why its parent can get no children, if any."""
    if node.kind == "ephemeral":  # A copy would never expire, and so would hold a lock forever.
        return _Verdict("leave", "it was ephemeral, so it belonged to a session")
    if parent_error is not None:
        return _Verdict("skip", "its parent cannot be restored", parent_error)
    if node.acl is None:  # Any guess could expose the value, or lock its owner out.
        return _UNKNOWN_ACL
    return _RESTORE


def _judge_existing(node: TargetZnode, there: CurrentZnode, *, overwrite: bool, resumes: bool) -> _Verdict:
    """Decide whether to update a readable znode. The first rule that applies decides."""
    if there.stat.ephemeral_owner:  # It belongs to a live session, which may hold a lock with it.
        return _Verdict("leave" if node.kind == "ephemeral" else "skip", "it is ephemeral", Code.NODEEXISTS)
    if node.kind == "ephemeral":  # The znode that has taken its place is another client's data.
        return _Verdict("skip", "it was ephemeral, and now is not; delete it first", Code.NODEEXISTS)
    if conflict := _find_type_conflict(node, there):  # No request changes a type, and it decides when the data expires.
        return _Verdict("skip", f"{conflict}; delete it first", Code.NODEEXISTS)
    if node.acl is None and not node.keeps_acl:  # The current ACL may expose the restored value.
        return _UNKNOWN_ACL
    hides_hashes = is_masked(there.acl) and acl_entries(there.acl) == acl_entries(mask_hashes(node.acl or ()))
    differs = _changes_data(node, there) or (_changes_acl(node, there) and not hides_hashes)
    if differs and not (overwrite or _is_own_work(node, there)):  # Replacing a client's data needs the user's consent.
        return _Verdict("skip", "it exists with other data or another ACL", Code.NODEEXISTS)
    if hides_hashes:  # They may be those of other passwords, whose holders must not get the value.
        return _Verdict("unverified" if resumes and not differs else "skip", _HASHES_HIDDEN, Code.NOAUTH)
    return _RESTORE


def _find_type_conflict(node: TargetZnode, there: CurrentZnode) -> str:
    """Describe why an existing znode does not have the wanted type, or return an empty string."""
    if there.kind is not None:
        if (there.kind, there.ttl_ms) == (node.kind, node.ttl_ms):
            return ""
        return f"it exists with another type or TTL: it is {_name_type(there)}, instead of {_name_type(node)}"
    # A znode never changes its type. If it was created again, it is most likely persistent, unless a plan created it.
    if node.czxid in (None, there.stat.czxid) or node.kind == "persistent" or _is_own_work(node, there):
        return ""
    return f"it was {_name_type(node)}, and its type now is unknown"


def _name_type(node: TargetZnode | CurrentZnode) -> str:
    return f"a znode with a TTL of {node.ttl_ms} ms" if node.kind == "ttl" else f"a {node.kind} znode"


def _is_own_work(node: TargetZnode, there: CurrentZnode | None) -> bool:
    """Return whether an interrupted plan has left ``there`` unfinished, unless that is the state to be restored."""
    return there is not None and there.is_unfinished and UNFINISHED not in (node.acl or ())


def _deletes(
    wanted: Mapping[str, TargetZnode], found: Mapping[str, CurrentZnode], unreadable: Collection[str], plan: Plan
) -> list[Step]:
    """Return the deletions, children first. Ephemeral and unreadable znodes stay, and so do their ancestors."""
    steps: list[Step] = []
    kept: dict[str, str] = {}
    for path in sorted(path for path in unreadable if path not in wanted):
        plan.skip(path, _UNREADABLE, Code.NOAUTH)
        kept[parent_of(path)] = "it has an unreadable descendant"
    for path, there in reversed([*found.items()]):
        if path in wanted:
            continue
        if there.stat.ephemeral_owner:
            plan.left[path] = "it is ephemeral"
        elif path in kept:
            plan.skip(path, kept[path], Code.NOTEMPTY if kept[path] == _HAS_EPHEMERAL else Code.NOAUTH)
        else:
            steps.append(Step(do="delete", path=path, found=there))
            continue
        kept[parent_of(path)] = kept.get(path, _HAS_EPHEMERAL)
    return steps


def _sequence_skips(wanted: Mapping[str, TargetZnode], found: Mapping[str, CurrentZnode]) -> dict[str, int]:
    """Return by how much each parent's sequence counter must be advanced before its children are created."""
    created = Counter(parent_of(path) for path in wanted if path not in found)
    after_children: dict[str, int] = {}
    for path in wanted:
        parent, suffix = wanted.get(parent_of(path)), SEQUENCE_SUFFIX.search(path)
        if parent is None or suffix is None:
            continue
        # Ten digits far above the counter are something else, such as a timestamp.
        if int(suffix[0]) < (ADVANCE_MAX if parent.sequence is None else max(parent.sequence, SUFFIX_TRUSTED_MAX)):
            after_children[parent.path] = max(after_children.get(parent.path, 0), int(suffix[0]) + 1)
    skips = {}
    for path, node in wanted.items():
        stat = found[path].stat if path in found else None
        now = 0 if stat is None else next_sequence(stat.cversion, stat.num_children)
        if not created[path] and now >= (node.sequence or 0):
            continue
        skip = max(after_children.get(path, 0), (node.sequence or 0) - created[path]) - now
        if skip > 0:
            skips[path] = skip
    if sum(skips.values()) > ADVANCE_MAX:
        worst = max(skips, key=skips.__getitem__)
        raise ConfigError(
            f"the sequence counter of {worst} would have to be advanced by {skips[worst]:,}, one create at a time, and "
            f"the limit for all counters is {ADVANCE_MAX:,}; --no-sequences restores the znodes without their "
            "counters, so that sequence numbers are issued again"
        )
    return skips


def _sequence_steps(path: str, count: int) -> Iterator[Step]:
    if count:
        size = max(1, min(SKIPS_PER_STEP, BYTES_MAX // Step(do="sequence", path=path, count=2).size))
        yield from (Step(do="sequence", path=path, count=min(size, count - done)) for done in range(0, count, size))


def _changes_data(node: TargetZnode, there: CurrentZnode) -> bool:
    return not node.has_value(there.data)


def _changes_acl(node: TargetZnode, there: CurrentZnode | None) -> bool:
    return node.acl is not None and (
        there is None or (node.acl != there.acl and acl_entries(node.acl) != acl_entries(there.acl))
    )


def _creation_steps(
    node: TargetZnode, needs: int, caller: Caller, large_bytes: int, *, marked: bool
) -> tuple[list[Step], list[Step]]:
    """Return the steps that create a znode, and its final ACL step. Its children require the permissions ``needs``."""
    path, acl = node.path, node.acl or []
    # A parent that is sealed at once would hide from a later run that its children are still missing.
    temporary = marked or (needs and not caller.may(acl, needs | Perm.READ))
    first = replace(node, acl=caller.widen(acl, needs)) if temporary else node
    large = bool(node.data) and Step(do="create", path=path, wanted=first).size > large_bytes
    sets_data = large or (node.kind == "container" and node.was_changed)
    if sets_data:
        first = replace(node, data=b"", acl=caller.widen(acl, needs | Perm.WRITE))
    steps = [Step(do="create", path=path, wanted=first)]
    steps += [Step(do="set", path=path, wanted=node, auxiliary=True)] * sets_data
    return steps, [Step(do="acl", path=path, wanted=node, auxiliary=True)] * (first is not node)


def _update_steps(
    node: TargetZnode, there: CurrentZnode, needs: int, caller: Caller, *, marked: bool
) -> tuple[list[Step], list[Step]]:
    """Return the steps that update a znode, and its final ACL step. Its children require the permissions ``needs``."""
    path, acl, steps = node.path, node.acl or [], []
    early_acl = acl
    if _changes_data(node, there):
        steps.append(Step(do="set", path=path, wanted=node, found=there))
        needs |= Perm.WRITE
        early_acl = _restrict_to_common_readers(acl, there.acl, caller)
    changes = _changes_acl(node, there)
    if not changes and not marked:
        return steps, []
    final = Step(do="acl", path=path, wanted=node, found=there, aversion=there.stat.aversion, auxiliary=not changes)
    if not needs and (there.is_unfinished or not marked):
        return steps, [final]
    if early_acl == acl and caller.may(acl, needs) and caller.can_verify(acl) and not (marked or there.is_unfinished):
        return [final, *steps], []
    temporary = replace(final, wanted=replace(node, acl=caller.widen(early_acl, needs)), auxiliary=True)
    return [temporary, *steps], [replace(final, aversion=final.aversion + 1)]


def _restrict_to_common_readers(acl: list[Acl], current: Sequence[Acl], caller: Caller) -> list[Acl]:
    """Return ``acl`` such that only clients that may also read under the ACL ``current`` may read.

    New readers get no ADMIN either, because they could grant themselves READ with it.
    """
    if Caller().may(current, Perm.READ):
        return acl
    readers = [entry for entry in current if entry.perms & Perm.READ]
    reader_ids = {(entry.scheme, entry.id) for entry in readers}
    admin_ids = {(entry.scheme, entry.id) for entry in current if entry.perms & Perm.ADMIN}
    restricted = []
    for entry in acl:
        if (identity := (entry.scheme, entry.id)) in reader_ids:
            restricted.append(entry)
        elif perms := entry.perms & ~int(Perm.READ if identity in admin_ids else Perm.READ | Perm.ADMIN):
            restricted.append(Acl(perms, *identity))
    if Caller().may(acl, Perm.READ):  # A reader that loses access meanwhile would miss the watch event for the value.
        kept = [entry for entry in readers if entry.scheme not in caller.disabled_schemes]
        restricted += [Acl(Perm.READ, entry.scheme, entry.id) for entry in kept]
    return restricted
