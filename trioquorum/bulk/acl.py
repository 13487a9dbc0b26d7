"""Changes the ACLs of a znode and all its descendants: the plan, and its execution beside other clients.

An ``AclChange`` either replaces every ACL, or adds and removes permissions in each one. ``acl`` and the web page share
the plan. The new ACL may lock the caller out, and listing a znode's children needs permission on that znode. So the
deepest znodes are changed first, and a repeated run can reach all that is left. That run may be unable to read the
finished znodes. They look like znodes that it never had access to, so it reports all of them as unverified.

A multi cannot contain a setACL, so ``apply_acl`` pipelines them instead. A replacement names no version, because every
znode is to get the ACL, whatever happened to it since the plan was made. Any ACL that keeps old entries is based on a
read just before the write, and names its version. The plan may be minutes old, and its ACL could reopen a znode that
was restricted since. A deleted znode needs no ACL.

The reply to a parent's setACL shows whether children were created meanwhile, and those are changed too. So that it can
still list them, the caller gives a parent the new ACL in two steps: the first keeps the old READ and ADMIN permissions.
A znode that is created after its parent has the new ACL keeps the ACL that its creator chose, as it does after the run.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import groupby
from typing import Final, TypeVar

import msgspec
import trio
from msgspec.structs import replace

from trioquorum.bulk import preflight
from trioquorum.bulk.executor import StepFailed
from trioquorum.bulk.operations import OnRead, require_user_path
from trioquorum.bulk.reads import read_subtree
from trioquorum.bulk.types import Caller, CurrentZnode, Plan, Step, TargetZnode, acl_entries, is_masked, mask_hashes
from trioquorum.client import Client
from trioquorum.client.batcher import ATTEMPTS_MAX, reconnect
from trioquorum.client.failures import FailureKind, classify
from trioquorum.client.walk import IN_FLIGHT_MAX, call_for_each, join
from trioquorum.errors import Code, RequestFailed
from trioquorum.tree.paths import SYSTEM
from trioquorum.wire.records import Acl, Perm, Stat

CONFLICTS_MAX: Final = 20
"""Attempts to edit an ACL that other clients keep changing."""

_INSPECT: Final = int(Perm.READ | Perm.ADMIN)

_UNREADABLE: Final = "you may not read it, so its ACL and its descendants are unknown"
_NO_ADMIN: Final = "changing its ACL needs the ADMIN permission"
_MAY_DIFFER: Final = f"you cannot verify that it has this ACL, and {_NO_ADMIN}"
_HIDDEN_CHILDREN: Final = "it has the new ACL, which hides the children that were created meanwhile"
_EMPTY: Final = "its ACL would be empty; grant a permission with --add in the same command"
_REJECTED: Final = "the servers reject the edited ACL, perhaps for a scheme that is no longer enabled; replace the ACL"
_CONTENDED: Final = "other clients keep changing its ACL; try again"
_RECREATED: Final = "it was deleted and created again meanwhile, and has got the edited ACL of the deleted znode"
_EDIT_REFUSALS: Final = {Code.NOAUTH: _NO_ADMIN, Code.INVALIDACL: _REJECTED, Code.BADVERSION: _CONTENDED}

T = TypeVar("T")


class AclChange(msgspec.Struct, frozen=True, kw_only=True):
    """Takes the permissions in ``remove`` from their identities, and then grants those in ``add``.

    With ``replaces``, it first takes every permission from every identity, so the result is ``add``.
    """

    add: Sequence[Acl] = ()
    remove: Sequence[Acl] = ()
    replaces: bool = False

    def apply(self, acl: Sequence[Acl], keep: int = 0) -> list[Acl]:
        """Return ``acl`` after this change. The permissions ``keep`` are not taken from any identity."""
        if self.replaces:
            return [*self.add, *(Acl(each.perms & keep, each.scheme, each.id) for each in acl if each.perms & keep)]
        result = []
        for entry in acl:
            if not (taken := entry.perms & _granted(self.remove, entry) & ~keep):
                result.append(entry)
            elif entry.perms != taken:
                result.append(Acl(entry.perms & ~taken, entry.scheme, entry.id))
        return result + [entry for entry in self.add if entry.perms & ~_granted(result, entry)]

    def is_done(self, acl: Sequence[Acl]) -> bool:
        """Return whether a znode certainly needs no write, if getACL shows ``acl`` for it."""
        if is_masked(acl) and any(entry.perms & _granted(acl, entry) for entry in mask_hashes(self.remove)):
            return False
        return acl_entries(self.apply(acl)) == acl_entries(acl)

    def find_obstacle(self, acl: Sequence[Acl]) -> tuple[str, Code] | None:
        """Return the reason why this change must not be applied to ``acl``, as getACL shows it, and its error code."""
        if not self.replaces and is_masked(acl):  # Writing it back would store the x that hides each hash.
            return _NO_ADMIN, Code.NOAUTH
        if not self.replaces and not any(entry.perms for entry in self.apply(acl)):
            return _EMPTY, Code.INVALIDACL
        return None


def _granted(acl: Sequence[Acl], entry: Acl) -> int:
    """Return the permissions that ``acl`` lists for the identity of ``entry``."""
    perms = 0
    for each in acl:
        if each.id == entry.id and each.scheme == entry.scheme:
            perms |= each.perms
    return perms


class AclPlan(Plan, frozen=True, kw_only=True):
    """A plan that applies ``change``. ``found`` and ``unreadable`` are the znodes that existed when it was made.

    Unless it is ``recursive``, it covers only its top znode.
    """

    change: AclChange
    found: Mapping[str, CurrentZnode]
    unreadable: set[str]
    recursive: bool


async def plan_acl(
    client: Client, caller: Caller, top: str, change: AclChange, *, on_read: OnRead, recursive: bool = True
) -> AclPlan:
    """Return the plan that changes the ACL of a znode, and of all its descendants, including ephemerals.

    Raises:
        RequestFailed: NONODE, or the servers reject the new entries (``OperationRefused``).
    """
    if recursive:
        require_user_path(client, top)
    await client.sync()
    if change.add:
        await preflight.check_writes(client, [_step(top, list(change.add))])
    unreadable: set[str] = set()
    if recursive:
        found = await read_subtree(client, top, unreadable, on_read=on_read, values=False)
    else:
        acl, stat = await client.get_acl(top)
        found = {top: CurrentZnode(path=top, data=None, acl=acl, stat=stat)}
    if top not in found and not unreadable:
        raise RequestFailed(Code.NONODE, client.chroot + top)
    plan = AclPlan(steps=[], left={}, change=change, found=found, unreadable=unreadable, recursive=recursive)
    stored = replace(change, add=caller.resolve_auth(change.add))
    differing = await trio.to_thread.run_sync(
        lambda: {path: node.acl for path, node in found.items() if not stored.is_done(node.acl)}
    )
    denied = await preflight.find_denied(client, caller, Perm.ADMIN, differing)
    await trio.to_thread.run_sync(_fill_plan, plan, stored, differing, denied)
    if plan.steps:
        await preflight.check_size(client, max(plan.steps, key=lambda step: len(step.path)))
    return plan


def _fill_plan(plan: AclPlan, stored: AclChange, differing: Mapping[str, list[Acl]], denied: set[str]) -> None:
    """Add the steps for the ``differing`` znodes, deepest first, and record those that the caller cannot change."""
    for path in sorted(plan.unreadable):
        plan.mark_unverified(path, _UNREADABLE)
    for path, old in differing.items():
        if path in denied and stored.replaces and _may_be_stored_as(stored.add, old):
            plan.mark_unverified(path, _MAY_DIFFER)
        elif path in denied:
            plan.skip(path, _NO_ADMIN, Code.NOAUTH)
        elif obstacle := stored.find_obstacle(old):
            plan.skip(path, *obstacle)
        else:
            plan.steps.append(_step(path, plan.change.apply(old), plan.found[path]))
    plan.steps.reverse()


def _step(path: str, acl: list[Acl], node: CurrentZnode | None = None) -> Step:
    wanted = TargetZnode(path=path, data=None, acl=acl)
    return Step(do="acl", path=path, wanted=wanted, found=node, aversion=node.stat.aversion if node else 0)


def _may_be_stored_as(acl: Sequence[Acl], shown: Sequence[Acl]) -> bool:
    """Return whether getACL might show ``acl`` as ``shown``: it hides hashes, and the servers replace ``auth``."""
    named = [entry for entry in acl if entry.scheme != "auth"]
    expected = acl_entries(mask_hashes(named) if is_masked(shown) else named)
    auth_perms = {entry.perms for entry in acl if entry.scheme == "auth"}
    return expected <= acl_entries(shown) and {perms for perms, _, _ in acl_entries(shown) - expected} == auth_perms


async def apply_acl(client: Client, caller: Caller, plan: AclPlan, on_changed: Callable[[str], object]) -> None:
    """Execute ``plan`` while other clients write. Pass each changed path to ``on_changed``.

    A znode that turns out to be unchangeable is added to ``plan.failed``, and the others are still changed.

    Raises:
        RequestFailed: the servers refuse writes (``StepFailed``), or no server responds.
    """
    await trio.lowlevel.checkpoint()  # A cancellation during planning must take effect before the first write.
    writer = _AclWriter(client, caller, plan, on_changed)
    for _, level in groupby(plan.steps, key=lambda step: step.path.rstrip("/").count("/")):
        await writer.change([step.found for step in level if step.found is not None])


class _AclWriter:
    """Applies the change of a plan to its znodes, and to those that were created below them after it was made."""

    def __init__(self, client: Client, caller: Caller, plan: AclPlan, on_changed: Callable[[str], object]) -> None:
        self._client = client
        self._plan = plan
        self._on_changed = on_changed
        self._caller = caller
        self._recreated: dict[str, int] = {}
        """The czxid of each changed znode that had replaced the one in the plan."""

    async def change(self, nodes: Sequence[CurrentZnode]) -> None:
        """Change ``nodes``, whose known descendants are finished."""
        for start in range(0, len(nodes), IN_FLIGHT_MAX):
            await self._change_batch({node.path: node for node in nodes[start : start + IN_FLIGHT_MAX]})

    async def _change_batch(self, nodes: Mapping[str, CurrentZnode]) -> None:
        unfinished: list[str] = []
        grown: list[str] = []

        async def begin(path: str) -> None:
            node = nodes[path]
            stat = await self._edit(path, _INSPECT) if self._needs_two_steps(node) else None
            if stat:
                unfinished.append(path)
            else:  # The first step is optional: the servers reject it if an old entry's scheme is no longer enabled.
                stat = await self._finish(path)
            if stat and stat.czxid != node.stat.czxid:
                self._recreated[path] = stat.czxid
            if stat and self._plan.recursive and stat.num_children and stat.pzxid != node.stat.pzxid:
                grown.append(path)

        await call_for_each(begin, list(nodes))
        listings = await call_for_each(self._list_children, grown)
        children = await call_for_each(self._read_if_new, [path for paths in listings for path in paths or ()])
        await self.change([node for node in children if node is not None])
        await call_for_each(self._finish, unfinished)

    def _needs_two_steps(self, node: CurrentZnode) -> bool:
        """Return whether ``node`` may get children, which the change could hide from the caller."""
        change = self._plan.change
        if not (self._plan.recursive and node.stat.cversion):
            return False
        if not change.replaces and not any(entry.perms & _INSPECT for entry in change.remove):
            return False
        return not self._caller.may(self._caller.resolve_auth(change.apply(node.acl)), _INSPECT)

    async def _finish(self, path: str) -> Stat | None:
        stat = await (self._replace(path) if self._plan.change.replaces else self._edit(path))
        if path not in self._plan.failed:
            self._on_changed(path)
        return stat

    async def _replace(self, path: str) -> Stat | None:
        """Replace one ACL, and return the znode's stat. Return None if the caller has no permission, or has lost it.

        Raises:
            RequestFailed: NONODE, or as for ``apply_acl``.
        """
        attempts = 0

        async def attempt() -> Stat:
            nonlocal attempts
            attempts += 1
            return await self._client.set_acl(path, self._plan.change.add)

        try:
            return await self._repeat(attempt)
        except RequestFailed as error:
            _raise_unless(error, path, Code.NOAUTH)
        # The plan has verified the permission, so an attempt whose reply was lost has removed it.
        if attempts == 1 or path not in self._plan.found:
            self._plan.skip(path, _NO_ADMIN, Code.NOAUTH)
        return None

    async def _edit(self, path: str, keep: int = 0) -> Stat | None:
        """Apply the change to a znode's current ACL, and return its stat, or None if that is refused or hidden.

        With ``keep``, this is the first of two steps, and the second one reports any obstacle.

        Raises:
            RequestFailed: NONODE, or as for ``apply_acl``.
        """
        change, in_flight = self._plan.change, False
        obstacle: tuple[str, Code] | None = None

        async def attempt() -> Stat | None:
            nonlocal in_flight, obstacle
            acl, before = await self._client.get_acl(path)
            if change.is_done(acl):
                return before
            if obstacle := change.find_obstacle(acl):
                return None
            if is_masked(acl):  # A first step must not store hidden hashes either.
                raise RequestFailed(Code.NOAUTH)
            in_flight = True
            try:
                stat = await self._client.set_acl(path, change.apply(acl, keep), before.aversion)
            except RequestFailed as error:
                in_flight = classify(error) is FailureKind.UNKNOWN
                raise
            if stat.czxid != before.czxid and not change.replaces:  # No request can name a czxid.
                self._plan.skip(path, _RECREATED, Code.BADVERSION)
            return stat

        for _ in range(CONFLICTS_MAX):
            try:
                if stat := await self._repeat(attempt):
                    return stat
            except RequestFailed as error:
                _raise_unless(error, path, *_EDIT_REFUSALS)
                obstacle = _EDIT_REFUSALS[error.code], error.code
                if error.code is Code.BADVERSION:
                    continue
            break
        # A write whose reply was lost explains why the caller has no permission any more.
        if obstacle and not keep and not (in_flight and obstacle[1] is Code.NOAUTH):
            self._plan.skip(path, *obstacle)
        return None

    async def _list_children(self, path: str) -> list[str]:
        try:
            names = await self._repeat(lambda: self._client.get_children(path))
        except RequestFailed as error:
            if error.code is not Code.NOAUTH:
                raise
            self._plan.skip(path, _HIDDEN_CHILDREN, Code.NOAUTH)
            return []
        return [child for name in names if self._client.chroot + (child := join(path, name)) != SYSTEM]

    async def _read_if_new(self, path: str) -> CurrentZnode | None:
        """Return the znode at ``path``, if it was created after the plan was made and has another ACL."""
        known = self._plan.found.get(path)
        try:
            acl, stat = await self._repeat(lambda: self._client.get_acl(path))
        except RequestFailed as error:
            if error.code is not Code.NOAUTH:
                raise
            if known is None and path not in self._plan.unreadable:
                self._plan.skip(path, _UNREADABLE, Code.NOAUTH)
            return None
        if known is not None and stat.czxid in (known.stat.czxid, self._recreated.get(path)):
            return None
        if self._plan.change.is_done(acl) and not stat.num_children:
            return None
        # None of its children is known, so this pzxid must differ from the one in the reply to its setACL.
        return CurrentZnode(path=path, data=None, acl=acl, stat=replace(stat, pzxid=-1))

    async def _repeat(self, request: Callable[[], Awaitable[T]]) -> T:
        """Send an idempotent request, up to ``ATTEMPTS_MAX`` times if its reply is lost."""
        for _ in range(ATTEMPTS_MAX - 1):
            try:
                return await request()
            except RequestFailed as error:
                if classify(error) is not FailureKind.UNKNOWN:
                    raise
            await reconnect(self._client.sync)
        return await request()


def _raise_unless(error: RequestFailed, path: str, *expected: Code) -> None:
    """Raise the error of a request for ``path``, as ``StepFailed`` if the servers refuse it, unless it is expected."""
    if error.code in (Code.NONODE, Code.SESSIONEXPIRED) or classify(error) is FailureKind.UNKNOWN:
        raise error
    if error.code not in expected:
        raise StepFailed(error.code, path) from None
