"""The mixed workloads: pipelined bursts of every kind of request on a few contended znodes.

They include requests that must fail, multis that fail after touching a node twice, ACLs that lock others out, empty and
large data, and sessions resumed by another process. A model predicts each reply: see ``checkers.replies`` and
``checkers.requests``.
"""

from collections.abc import Callable
from typing import Any, ClassVar, Final

import trio

from trioquorum.client import Client, WatchEvent
from trioquorum.client.transaction import Transaction
from trioquorum.errors import Code, RequestFailed
from trioquorum.invariants import invariant
from trioquorum.simulator.checkers.replies import decode_multi_read_reply
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.workloads.base import Workload, unless
from trioquorum.simulator.workloads.quotas import check_counted
from trioquorum.tree import quotas
from trioquorum.wire.jute import Record
from trioquorum.wire.records import (
    Acl,
    ChildrenResponse,
    CreateFlag,
    CreateRequest,
    CreateTtlRequest,
    IntResponse,
    MultiHeader,
    Op,
    PathRequest,
    PathStatResponse,
    PathWatchRequest,
    Perm,
)

BASE: Final = "/mixed"
NAMES: Final = ("a", "b", "c")
BURST_MAX: Final = 8
PARTS_MAX: Final = 5
EXTRA_PAUSES: Final = 2
"""Extra think times between two bursts."""

LARGE_BYTES: Final = 40_000
_LIMITS: Final = quotas.render({quotas.COUNT: 100_000, quotas.COUNT_HARD: 100_000})
TTL_MS: Final = 500

_MODES: Final = (0, 0, 0, CreateFlag.EPHEMERAL, CreateFlag.PERSISTENT_SEQUENTIAL, CreateFlag.EPHEMERAL_SEQUENTIAL)
OPEN: Final = Acl(Perm.ALL, "world", "anyone")
_USER: Final = b"mixed:secret"
"""The credentials with which all clients of this workload authenticate."""

ACL_IDS: Final = (("world", "anyone"), ("auth", ""))
_RESTRICTED_PERMS: Final = tuple(Perm.ALL & ~perm for perm in (Perm.READ, Perm.WRITE, Perm.CREATE, Perm.DELETE))


class Mixed(Workload):
    """Sends random requests and checks the quota counters; the general checkers predict all replies."""

    name = "mixed"
    base: ClassVar[str] = BASE
    names: ClassVar[tuple[str, ...]] = NAMES
    paths: ClassVar[tuple[str, ...]] = (BASE, *(f"{BASE}/{name}" for name in NAMES))

    async def prepare(self, client: Client) -> None:
        """Authenticate, create the znodes, and set a quota on ``base`` that is too large to refuse anything."""
        await client.add_auth("digest", _USER)
        await super().prepare(client)
        quota = f"/zookeeper/quota{self.base}"
        for path, data in ((quota, b""), (f"{quota}/{quotas.LIMITS}", _LIMITS)):
            await unless(client.create(path, data), Code.NODEEXISTS)
        await unless(client.create(f"{quota}/{quotas.STATS}", b"count=0,bytes=0"), Code.NODEEXISTS)

    async def _client(self, name: str) -> None:
        async def step(client: Client) -> None:
            await trio.lowlevel.checkpoint()
            if not self.rng.randrange(12):
                self._resume_elsewhere(name, client)
                return
            async with trio.open_nursery() as nursery:
                for _ in range(self.rng.randint(1, BURST_MAX)):
                    nursery.start_soon(self._random_request, client)
            await self.pause(EXTRA_PAUSES)

        await self.work(name, step)

    def _resume_elsewhere(self, name: str, client: Client) -> None:
        """Simulate another process resuming the session."""
        self.context.history.latest(name).resume_elsewhere(client.shared_session.core)
        self.context.disconnect(name)

    async def _random_request(self, client: Client) -> None:
        await trio.lowlevel.checkpoint()
        ask = self.rng.choice(_CALLS)
        try:
            await ask(self, client)
        except RequestFailed:
            await trio.lowlevel.checkpoint()  # the checkers decide whether the failure was correct

    # Random arguments

    def path(self) -> str:
        """Draw one of the few znodes, or a child of one."""
        path = f"{self.base}/{self.rng.choice(self.names)}"
        return path if self.rng.random() < 0.6 else f"{path}/{self.rng.choice(self.names)}"

    def data(self) -> bytes | None:
        """Draw znode data: usually short, sometimes empty or null, rarely large."""
        size = self.rng.choice((None, 0, 1, 10, 10, 10, 300, 2_000, LARGE_BYTES if self.rng.random() < 0.2 else 3))
        return None if size is None else self.unique().ljust(size, b".")[:size]

    def version(self) -> int:
        """Draw an expected version, half of the time −1 (any)."""
        return self.rng.choice((-1, -1, -1, 0, 1, 2))

    def acl(self) -> list[Acl]:
        """Draw an ACL: usually open, and always with ADMIN so that it can be opened again."""
        if self.rng.random() < 0.8:
            return [OPEN]
        return [Acl(self.rng.choice(_RESTRICTED_PERMS), *self.rng.choice(ACL_IDS))]

    # Calls

    async def _create(self, client: Client) -> None:
        record = CreateRequest(self.path(), self.data(), self.acl(), self.rng.choice(_MODES))
        await client.call(Op.CREATE2, record.encode(), PathStatResponse.decode_from)

    async def _create_container_or_ttl(self, client: Client) -> None:
        """Create a container or a TTL node; the server may have TTL nodes disabled."""
        record: Record
        if self.rng.randrange(2):
            op = Op.CREATE_CONTAINER
            record = CreateRequest(self.path(), self.data(), [OPEN], CreateFlag.CONTAINER)
        else:
            op = Op.CREATE_TTL
            record = CreateTtlRequest(self.path(), self.data(), [OPEN], CreateFlag.PERSISTENT_WITH_TTL, TTL_MS)
        await client.call(op, record.encode(), PathStatResponse.decode_from)

    async def _delete(self, client: Client) -> None:
        await client.delete(self.path(), self.version())

    async def _set(self, client: Client) -> None:
        await client.set(self.path(), self.data(), self.version())

    async def _set_acl(self, client: Client) -> None:
        await client.set_acl(self.path(), self.acl(), self.version())

    async def _multi(self, client: Client) -> None:
        """Send a multi on at most two znodes, so that many are touched twice; often it has a failing check."""
        transaction = client.transaction()
        paths = [self.path(), self.path()]
        for _ in range(self.rng.randint(1, PARTS_MAX)):
            self._add(transaction, self.rng.choice(paths))
        if self.rng.random() < 0.4:
            transaction.check(self.rng.choice(paths), 1_000_000)
        await transaction.commit()

    def _add(self, transaction: Transaction, path: str) -> None:
        match self.rng.randrange(6):
            case 0:
                transaction.create(path, self.data())
            case 1:
                transaction.create(path, self.data(), sequence=True)
            case 2:
                transaction.delete(path)
            case 3:
                transaction.check(path, self.version())
            case _:
                transaction.set(path, self.data(), self.version())

    async def _read(self, client: Client) -> None:
        read = self.rng.choice((client.get, client.exists, client.get_children, client.get_children2, client.get_acl))
        await read(self.path())

    async def _multi_read(self, client: Client) -> None:
        """Read several znodes in one multiRead."""
        parts = b"".join(
            MultiHeader(op, False, -1).encode() + PathWatchRequest(self.path(), False).encode()
            for op in self.rng.choices((Op.GET_DATA, Op.GET_CHILDREN), k=3)
        )
        await client.call(Op.MULTI_READ, parts + MultiHeader(-1, True, -1).encode(), decode_multi_read_reply)

    async def _count(self, client: Client) -> None:
        body = PathRequest(self.rng.choice((self.base, self.path()))).encode()
        if self.rng.randrange(2):
            await client.call(Op.GET_ALL_CHILDREN_NUMBER, body, IntResponse.decode_from)
        else:
            await client.call(Op.GET_EPHEMERALS, body, ChildrenResponse.decode_from)

    async def _sync(self, client: Client) -> None:
        await client.sync(self.path())

    def check(self, truth: CommittedHistory) -> None:
        """Check that the quota counters match the tree, and that no write was refused for the quota."""
        check_counted(truth, self.base)
        calls = [call for call in self.context.history.all_calls() if call.client.startswith(f"{self.name}-")]
        refused = [call.xid for call in calls if call.error is Code.QUOTAEXCEEDED]
        invariant(not refused, "writes within a quota are accepted", workload=self.name, refused=refused[:3])


_CALLS: Final[tuple[Callable[[Mixed, Client], Any], ...]] = (
    Mixed._create,
    Mixed._create,
    Mixed._create_container_or_ttl,
    Mixed._delete,
    Mixed._set,
    Mixed._set,
    Mixed._set,
    Mixed._set_acl,
    Mixed._multi,
    Mixed._multi,
    Mixed._multi,
    Mixed._read,
    Mixed._read,
    Mixed._multi_read,
    Mixed._count,
    Mixed._sync,
)


# Znodes that some clients may not read: a recursive watcher must only get events for the others.

SECRETS: Final = "/secrets"
SECRET_NAMES: Final = ("a", "b")
CLOSED: Final = (Acl(Perm.ALL, "auth", ""),)
OPEN_ACL: Final = (Acl(Perm.ALL, "world", "anyone"),)
_OWNER: Final = b"owner:secret"


class Secrets(Workload):
    """Exercises ACL filtering of watch events; the general checkers predict who receives which event."""

    name = "secrets"
    paths: ClassVar[tuple[str, ...]] = (SECRETS,)

    async def run(self) -> None:
        """Run two authenticated writers and two watchers, of which only one may read everything."""
        async with trio.open_nursery() as nursery:
            for number in range(2):
                nursery.start_soon(self.work, f"secrets-owner-{number}", self._write)
            nursery.start_soon(self.work, "secrets-friend", self._listen_as_owner)
            nursery.start_soon(self.work, "secrets-stranger", self._listen)

    async def _write(self, client: Client) -> None:
        await client.add_auth("digest", _OWNER)
        path = f"{SECRETS}/{self.rng.choice(SECRET_NAMES)}"
        path = path if self.rng.randrange(2) else f"{path}/{self.rng.choice(SECRET_NAMES)}"
        acl = CLOSED if self.rng.randrange(2) else OPEN_ACL
        match self.rng.randrange(8):
            case 0 | 1 | 2:
                await unless(client.create(path, self.unique(), acl=acl), Code.NODEEXISTS, Code.NONODE)
            case 3 | 4:
                await unless(client.set(path, self.unique()), Code.NONODE)
            case 5 | 6:
                await unless(client.set_acl(path, acl), Code.NONODE)
            case _:
                await unless(client.delete(path), Code.NONODE, Code.NOTEMPTY)

    async def _listen_as_owner(self, client: Client) -> None:
        await client.add_auth("digest", _OWNER)
        await self._listen(client)

    async def _listen(self, client: Client) -> None:
        """Add persistent watches and sync; events for earlier changes must arrive before the sync's reply."""
        await client.add_watch(SECRETS, _ignore, recursive=True)
        await client.add_watch(f"{SECRETS}/{SECRET_NAMES[0]}", _ignore)
        await client.sync(SECRETS)

    def check(self, truth: CommittedHistory) -> None:
        """Do nothing: the general checkers cover this workload."""


def _ignore(_: WatchEvent) -> None:
    """Ignore a watch event, which the history has already recorded."""


# Like ``mixed``, on only two znodes and their children, which come and go and often have restrictive ACLs.

NARROW: Final = "/narrow"
NARROW_NAMES: Final = ("a", "b")
PERMS: Final = (Perm.READ, Perm.WRITE, Perm.CREATE, Perm.DELETE)


class Narrow(Mixed):
    """The mixed workload with many restrictive ACLs. ADMIN is always granted, so that they can be lifted again."""

    name = "narrow"
    base: ClassVar[str] = NARROW
    names: ClassVar[tuple[str, ...]] = NARROW_NAMES
    paths: ClassVar[tuple[str, ...]] = (NARROW,)

    def acl(self) -> list[Acl]:
        """Draw an ACL that is open half of the time, and otherwise lacks one or several permissions."""
        if self.rng.randrange(2):
            return [OPEN]
        missing = self.rng.choices(PERMS, k=self.rng.choice((1, 1, 3)))
        return [Acl(Perm.ALL & ~sum({*missing}), *self.rng.choice(ACL_IDS))]
