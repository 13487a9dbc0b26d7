"""Making a part of the tree what it was: a plan that can be looked at first, and transactions that carry it out.

Each write names the version that the plan has seen, so a change that somebody made since makes its transaction fail,
and nothing of that is done. Versions begin again when a node is deleted and created again: so right before each
transaction the nodes are looked at once more. Somebody could still do so between that look and the transaction, and no
request of the protocol checks a czxid. The answer to a write has it, though: what was overwritten then is reported.

ACLs are put back first, so that nothing is shown in between to whom it was not shown then, and deletions come last:
whenever this ends early, more is there than should be, not less. The plan is made from the current tree, so to go on,
plan again.

Ephemerals are left alone: they belong to sessions, which cannot be brought back, or which still live. So are the
server's own nodes.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Literal

import anyio.lowlevel
import msgspec

from trioquorum.client.transaction import Result
from trioquorum.client.walk import ask_all, walk
from trioquorum.errors import Code, RequestFailed, TransactionFailed
from trioquorum.wire.records import Acl, Stat

if TYPE_CHECKING:
    from trioquorum.client.client import Client

SYSTEM: Final = "/zookeeper"
STEPS_MAX: Final = 1000
"""Of one transaction."""

BYTES_MAX: Final = 512 << 10
"""Of one transaction, half of what servers take by default; a single node may have more."""

ENTRY_BYTES: Final = 64
CHANGED: Final = frozenset((Code.BADVERSION, Code.NONODE, Code.NODEEXISTS, Code.NOTEMPTY))

Kind = Literal["persistent", "container", "ttl", "ephemeral"]


class Wanted(msgspec.Struct, frozen=True, kw_only=True):
    """A node as it was. ``acl`` is None where it is not known."""

    path: str
    data: bytes | None
    acl: list[Acl] | None
    kind: Kind = "persistent"
    ttl_ms: int | None = None


class Found(msgspec.Struct, frozen=True, kw_only=True):
    """A node as it is."""

    path: str
    data: bytes | None
    stat: Stat
    acl: list[Acl]


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """One write: ``create``, ``set``, ``acl`` or ``delete``. ``wanted`` is what will be, ``found`` what exists now."""

    do: Literal["create", "set", "acl", "delete"]
    path: str
    wanted: Wanted | None = None
    found: Found | None = None

    @property
    def size(self) -> int:
        """About how long it is in a request."""
        if self.do == "delete" or self.wanted is None:
            return len(self.path) + ENTRY_BYTES
        return len(self.path) + len(self.wanted.data or b"") + ENTRY_BYTES * (1 + len(self.wanted.acl or ()))


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """``steps`` in their order, as ``transactions``; ``left`` says which nodes stay as they are, and why."""

    steps: list[Step]
    left: dict[str, str]

    def transactions(self) -> list[list[Step]]:
        """Steps that happen together or not at all. A change of an ACL is alone: no multi can have one."""
        batches: list[list[Step]] = []
        size = 0
        for step in self.steps:
            alone = step.do == "acl" or (batches and batches[-1][0].do == "acl")
            if not batches or alone or len(batches[-1]) >= STEPS_MAX or size + step.size > BYTES_MAX:
                batches.append([])
                size = 0
            batches[-1].append(step)
            size += step.size
        return batches


async def read_subtree(client: "Client", top: str) -> dict[str, Found]:
    """``top`` and all below it as it is, parents first.

    Raises:
        RequestFailed: NOAUTH: some of it may not be read.
    """
    paths = await walk(client, top, without=lambda path: path == SYSTEM)
    values = await ask_all(client.get, paths)
    acls = await ask_all(client.get_acl, paths)
    return {
        path: Found(path=path, data=value[0], stat=value[1], acl=acl[0])
        for path, value, acl in zip(paths, values, acls, strict=True)
        if value is not None and acl is not None
    }


def make_plan(wanted: Mapping[str, Wanted], found: Mapping[str, Found]) -> Plan:
    """What makes ``found`` what is ``wanted``. Both have parents in front of their children."""
    left: dict[str, str] = {}
    steps: list[Step] = []
    acls: list[Step] = []
    impossible: set[str] = set()
    for path, node in wanted.items():
        there = found.get(path)
        if node.kind == "ephemeral" or (there is not None and there.stat.ephemeral_owner):
            left[path] = "it is ephemeral" if there is not None else "it was ephemeral, and its session is over"
        elif there is None and _parent(path) in impossible:
            left[path] = "what was above it does not come back"
        elif there is None and node.acl is None:
            left[path] = "its ACL of then is not known"
        elif there is None:
            steps.append(Step(do="create", path=path, wanted=node))
        else:
            if (node.data or b"") != (there.data or b""):
                steps.append(Step(do="set", path=path, wanted=node, found=there))
            if node.acl is not None and node.acl != there.acl:
                acls.append(Step(do="acl", path=path, wanted=node, found=there))
        if path in left:
            impossible.add(path)
    steps = acls + steps
    kept: set[str] = set()
    for path in reversed([*found]):
        if path in wanted:
            continue
        there = found[path]
        if there.stat.ephemeral_owner:
            left[path] = "it is ephemeral"
        elif path in kept:
            left[path] = "something below it stays"
        else:
            steps.append(Step(do="delete", path=path, found=there))
            continue
        kept.add(_parent(path))
    return Plan(steps=steps, left=left)


def _parent(path: str) -> str:
    return path.rpartition("/")[0] or "/"


class ChangedMeanwhile(RequestFailed):
    """Somebody else changed ``path`` since the plan was made. Nothing of this transaction was done."""

    def __init__(self, path: str) -> None:
        super().__init__(Code.BADVERSION)
        self.path = path


class Overwritten(RequestFailed):
    """Somebody deleted ``path`` and created it again just before it was written; at ``zxid`` that is still there."""

    def __init__(self, path: str, zxid: int) -> None:
        super().__init__(Code.BADVERSION)
        self.path = path
        self.zxid = zxid


async def carry_out(client: "Client", plan: Plan, done: Callable[[int], object] = lambda _: None) -> None:
    """Do it, transaction by transaction; after each, ``done`` is called with the number so far.

    Raises:
        ChangedMeanwhile: a node is not any more as the plan has seen it.
        Overwritten: it was another one when it was written. This transaction stands, too.
        RequestFailed: refused for another reason. Either way the transactions before stand.
    """
    await anyio.lowlevel.checkpoint()
    for number, steps in enumerate(plan.transactions(), 1):
        await _check(client, steps)
        results: list[Result] = []
        try:
            if steps[0].do == "acl":
                await _set_acl(client, steps[0])
            else:
                results = await _commit(client, steps)
        except TransactionFailed as failure:
            if failure.code in CHANGED:
                raise ChangedMeanwhile(steps[failure.at].path) from None
            raise
        done(number)
        for step, result in zip(steps, results, strict=False):
            if step.found and isinstance(result, Stat) and result.czxid != step.found.stat.czxid:
                raise Overwritten(step.path, result.mzxid - 1)


async def _check(client: "Client", steps: Sequence[Step]) -> None:
    """See whether every node is still the one that the plan has seen, not another one of the same name and version."""
    known = [step for step in steps if step.found is not None]
    for step, stat in zip(known, await ask_all(client.exists, [step.path for step in known]), strict=True):
        if stat is None or step.found is None or stat.czxid != step.found.stat.czxid:
            raise ChangedMeanwhile(step.path)


async def _set_acl(client: "Client", step: Step) -> None:
    assert step.wanted is not None
    assert step.found is not None
    try:
        await client.set_acl(step.path, step.wanted.acl or [], step.found.stat.aversion)
    except RequestFailed as refused:
        raise ChangedMeanwhile(step.path) if refused.code in CHANGED else refused from None


async def _commit(client: "Client", steps: Sequence[Step]) -> list[Result]:
    batch = client.transaction()
    for step in steps:
        wanted, found = step.wanted, step.found
        version = -1 if found is None else found.stat.version
        if step.do == "delete":
            batch.delete(step.path, version)
        elif wanted is not None and step.do == "set":
            batch.set(step.path, wanted.data, version)
        elif wanted is not None:
            ttl = wanted.ttl_ms if wanted.kind == "ttl" else None
            batch.create(step.path, wanted.data, acl=wanted.acl, container=wanted.kind == "container", ttl_ms=ttl)
    return await batch.commit()
