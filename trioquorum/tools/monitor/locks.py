"""Finds the locks, elections, semaphores, partitions and timed leases in a subtree, by the names of their znodes.

| znodes                                   | recipe                                                               |
|------------------------------------------|----------------------------------------------------------------------|
| ``PATH/…__lock__N``, ``PATH/…-lock-N``   | a lock, or an election, which is stored as a lock                    |
| ``PATH/…latch-N``                        | Curator's ``LeaderLatch``                                            |
| ``PATH/LEASE``, ``PATH-__lock__/…``      | the holders and waiters of a semaphore, in kazoo's convention        |
| ``PATH/leases/LEASE``, ``PATH/locks/…``  | the same in Curator's convention                                     |
| ``PATH/party/…``, ``PATH/locks/ITEM/…``  | the members of a partition, and the lock of each item                |
| ``PATH/lease_holder``                    | a timed lease, which includes the period of ``lock --once-per``      |

The order of the contenders is that of the recipes' own ``WaitQueue``. The subtree is read in many requests, so a lock
that changes hands meanwhile may be shown with either holder.
"""

import datetime as dt
import re
from collections.abc import Iterable, Iterator
from itertools import takewhile
from typing import Final, Literal

import msgspec

from trioquorum.client import Client
from trioquorum.client.recipes.leases import TIME_FORMAT, LeaseRecord
from trioquorum.client.recipes.partitions import decode_items
from trioquorum.client.recipes.waiters import (
    CURATOR_LEASES,
    CURATOR_LOCKS,
    KAZOO,
    KNOWN_NAME,
    LATCH,
    LEASE_NAME,
    READERS,
    WaitQueue,
)
from trioquorum.client.walk import join
from trioquorum.tools.monitor.batched_reads import BatchedReader, Znode
from trioquorum.tree.paths import SYSTEM, parent_of
from trioquorum.wire.zxid import hexadecimal

Kind = Literal["lock", "read-write lock", "election", "semaphore", "partition", "item", "timed lease"]

_INTERNAL_LOCK: Final = f"-{KAZOO}"
"""The suffix of the directory in which the waiters of a semaphore queue, in kazoo's convention."""

_KAZOO_LEASE: Final = re.compile(r"[0-9a-f]{32}")
_KAZOO_OR_OUR_MEMBER: Final = re.compile(r"[0-9a-f]{32}(?:__items__)?-(.*)")
_LEASE_RECORD: Final = "lease_holder"

QUEUE_JOB: Final = re.compile(r"/(?:entries|taken|dead)/entry-\d{3}-[^/]*$")
"""Matches the path of a queue's job. A search leaves those out, because a queue may have a million."""


class Participant(msgspec.Struct):
    """A holder, waiter or member. ``since_ms`` is when it created its znode, so a holder may have waited since then."""

    znode: str
    name: str | None = None
    """The identifier that the participant has stored. Like the later fields, it is None if it is unknown."""
    since_ms: int | None = None
    session: str | None = None
    client: str | None = None
    until_ms: int | None = None
    """The end of a timed lease, whose ``since_ms`` is when it was last taken or renewed."""


class LockReport(msgspec.Struct):
    """One recipe. The ``holders`` of a partition are its members, and each of its items has a report of its own."""

    path: str
    kind: Kind
    holders: list[Participant] = []
    waiters: list[Participant] = []


async def find_locks(client: Client, top: str, now_ms: int) -> tuple[list[LockReport], list[str]]:
    """Return the recipes in use at and below ``top`` at the time ``now_ms``, and the paths that could not be read.

    Raises:
        RequestFailed: NONODE or NOAUTH: ``top`` is missing or unreadable.
    """
    await client.sync()
    await client.exists(top) or await client.get(top)  # The get raises the error for a missing znode.
    survey = _Survey(reader := BatchedReader(client))
    await survey.walk([top] if top == "/" else [top, f"{top}{_INTERNAL_LOCK}"])
    if top in reader.unreadable:
        await client.get_children(top)
    reports = [*await survey.report(), *await survey.report_timed_leases(now_ms)]
    return sorted(reports, key=lambda each: each.path.split("/")), sorted(reader.unreadable)


class _Survey:
    """The znodes of a subtree, as far as they concern the recipes."""

    def __init__(self, reader: BatchedReader) -> None:
        self._reader = reader
        self._children: dict[str, list[str]] = {}
        self._znodes: dict[str, Znode] = {}
        self._queues: dict[str, list[str]] = {}
        """The names of the contenders and leases of each directory that has some, in order of arrival."""
        self._is_known: dict[str, bool] = {}
        """For each directory with a child that is named like a contender or lease: whether all are contenders."""

    async def walk(self, level: list[str]) -> None:
        """List ``level`` and all descendants, and read those that are named like a contender or a lease."""
        system = SYSTEM if not self._reader.client.chroot else None
        while level:
            listed = await self._reader.get_children(level)
            self._children |= listed
            level, claims = [], []
            for folder, names in listed.items():
                contenders = 0
                for name in names:
                    path = join(folder, name)
                    if path == system or QUEUE_JOB.search(path):
                        continue
                    contenders += (is_contender := KNOWN_NAME.search(name) is not None)
                    if is_contender or LEASE_NAME.search(name):
                        claims.append(path)
                        self._is_known[folder] = contenders == len(names)
                    else:
                        level.append(path)
            found = await self._reader.get(claims)
            self._znodes |= found
            level += [path for path, (_, stat) in found.items() if stat.num_children]

    async def report(self) -> list[LockReport]:
        """Return the recipes that depend on sessions."""
        await self._order_contenders()
        reports: dict[str, LockReport] = {}
        for folder in sorted(self._queues, key=lambda each: not self._has_leases(each)):  # Waiters need their leases.
            self._add_directory(folder, reports)
        partitions = [path for path, names in self._children.items() if "party" in names and _is_partition(names)]
        await self._read_missing(path for each in partitions for path in self._paths_below(join(each, "party")))
        for path in partitions:
            self._add_partition(path, reports)
        return list(reports.values())

    async def report_timed_leases(self, now_ms: int) -> list[LockReport]:
        """Return the timed leases that have not expired. An unreadable one is included, because it cannot be taken."""
        records = {path: join(path, _LEASE_RECORD) for path, names in self._children.items() if _LEASE_RECORD in names}
        await self._read_missing(records.values())
        holders = {path: self._describe_lease(record) for path, record in records.items() if self._exists(record)}
        return [
            LockReport(path, "timed lease", [holder])
            for path, holder in holders.items()
            if holder.until_ms is None or now_ms < holder.until_ms
        ]

    def _describe_lease(self, path: str) -> Participant:
        if (znode := self._znodes.get(path)) is None:
            return Participant(path)
        try:
            lease = msgspec.json.decode(znode[0] or b"", type=LeaseRecord)
            end = dt.datetime.strptime(lease.end, TIME_FORMAT).replace(tzinfo=dt.UTC)
        except msgspec.DecodeError, ValueError:
            return Participant(path, since_ms=znode[1].mtime)
        return Participant(path, lease.holder, znode[1].mtime, until_ms=round(1000 * end.timestamp()))

    async def _read_missing(self, paths: Iterable[str]) -> None:
        self._znodes |= await self._reader.get([path for path in paths if path not in self._znodes])

    def _paths_below(self, folder: str) -> Iterator[str]:
        return (join(folder, name) for name in sorted(self._children.get(folder, ())))

    async def _order_contenders(self) -> None:
        async def order(folder: str) -> list[str]:
            client = self._reader.client
            return await WaitQueue(client, folder.rstrip("/")).in_order(client, self._children[folder])

        mixed = [folder for folder, is_known in self._is_known.items() if not is_known and self._is_in_use(folder)]
        await self._read_missing(mixed)
        mixed = [folder for folder in mixed if not self._is_barrier(folder)]
        self._queues = await self._reader.read_singly(mixed, order)
        for folder, is_known in self._is_known.items():
            if is_known:  # Ordering these needs no request, so a task for each would only cost time.
                self._queues[folder] = await order(folder)
        await self._read_missing(join(folder, name) for folder in mixed for name in self._queues.get(folder, ()))

    def _is_in_use(self, folder: str) -> bool:
        """Return whether ``folder`` has a contender or an ephemeral lease. Other znodes can have such names too."""
        paths = (path for path in self._paths_below(folder) if path in self._znodes)
        return any(self._znodes[path][1].ephemeral_owner for path in paths) or any(
            map(KNOWN_NAME.search, self._children[folder])
        )

    def _is_barrier(self, folder: str) -> bool:
        """Return whether ``folder`` only has children with the names of kazoo's leases, but is not a semaphore."""
        names = (name for name in self._children[folder] if KNOWN_NAME.search(name) or LEASE_NAME.search(name))
        return all(map(_KAZOO_LEASE.fullmatch, names)) and not self._stores_lease_count(folder)

    def _stores_lease_count(self, folder: str) -> bool:
        return folder in self._znodes and (self._znodes[folder][0] or b"").strip().isdigit()

    def _has_leases(self, folder: str) -> bool:
        return any(map(LEASE_NAME.search, self._queues.get(folder, [])[:1]))  # Leases precede all contenders.

    def _add_directory(self, folder: str, reports: dict[str, LockReport]) -> None:
        """Add the contenders and leases of one directory to the report of their recipe."""
        names = [name for name in self._queues[folder] if self._exists(join(folder, name))]
        if not names:
            return
        path = self._find_semaphore(folder)
        if path is None:
            kinds = [match[1] if (match := KNOWN_NAME.search(name)) else "" for name in names]
            holders = max(1, len(list(takewhile(lambda kind: kind in READERS.values(), kinds))))
            report = reports.setdefault(folder, LockReport(folder, _name_kind(kinds)))
        else:
            holders = len(list(takewhile(LEASE_NAME.search, names)))
            report = reports.setdefault(path, LockReport(path, "semaphore"))
        participants = [self._describe(join(folder, name)) for name in names]
        report.holders += [each for each in participants[:holders] if each not in report.holders]
        report.waiters += participants[holders:]
        if path is not None and folder == join(path, CURATOR_LOCKS):
            report.holders = [each for each in report.holders if not self._is_pending(each, participants[0])]

    def _exists(self, path: str) -> bool:
        return path in self._znodes or path in self._reader.unreadable

    def _find_semaphore(self, folder: str) -> str | None:
        """Return the path of the semaphore whose leases or waiters are in ``folder``, if there is one."""
        if folder.endswith(_INTERNAL_LOCK):
            return folder.removesuffix(_INTERNAL_LOCK)
        parent = parent_of(folder)
        leases = join(parent, CURATOR_LEASES)
        is_kazoo = self._stores_lease_count(leases) or f"{leases}{_INTERNAL_LOCK}" in self._children
        if folder in (leases, join(parent, CURATOR_LOCKS)) and self._has_leases(leases) and not is_kazoo:
            return parent
        return folder if self._has_leases(folder) else None

    def _is_pending(self, lease: Participant, first_waiter: Participant) -> bool:
        """Return whether ``lease`` is that of Curator's first waiter, which creates it before one is free."""
        if "-lease-" not in lease.znode or lease.session is None or lease.session != first_waiter.session:
            return False
        return self._znodes[lease.znode][1].czxid > self._znodes[first_waiter.znode][1].czxid

    def _add_partition(self, path: str, reports: dict[str, LockReport]) -> None:
        """Add a partition with its members, and with each item that has a lock or is in a member's list."""
        members, lists = [], set()
        for znode in filter(self._exists, self._paths_below(join(path, "party"))):
            if match := _KAZOO_OR_OUR_MEMBER.fullmatch(znode.rpartition("/")[2]):
                members.append(msgspec.structs.replace(self._describe(znode), name=match[1]))
                lists.add(self._znodes[znode][0] if znode in self._znodes else None)
        if not members:
            return
        reports[path] = LockReport(path, "partition", members)
        locks = join(path, "locks")
        listed = {f"{locks}/{item}" for data in lists for item in decode_items(data)}
        for item in listed.union(reports.keys() & self._paths_below(locks)):
            if self._reader.unreadable.isdisjoint((locks, item)):
                reports.setdefault(item, LockReport(item, "item")).kind = "item"

    def _describe(self, path: str) -> Participant:
        if (znode := self._znodes.get(path)) is None:
            return Participant(path)
        data, stat = znode
        session = hexadecimal(stat.ephemeral_owner) if stat.ephemeral_owner else None
        return Participant(path, (data or b"").decode(errors="backslashreplace"), stat.ctime, session)


def _is_partition(children: list[str]) -> bool:
    return "assignment" in children or "locks" in children


def _name_kind(kinds: list[str]) -> Kind:
    """Return the recipe whose contenders have these markers in their names."""
    if LATCH in kinds:
        return "election"
    return "read-write lock" if any(kind in READERS.values() for kind in kinds) else "lock"
