"""Workloads for atomicity and linearizability: bank transfers, large multis, read-only readers and registers."""

from typing import ClassVar, Final

import trio

from trioquorum.client import Client, State
from trioquorum.errors import Code, RequestFailed
from trioquorum.invariants import invariant
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.history import StateChange
from trioquorum.simulator.workloads.base import Workload, WorkloadContext, unless

ACCOUNTS: Final = ("/bank/a", "/bank/b", "/bank/c", "/bank/d")


class Bank(Workload):
    """Transfers money between accounts with multis. Balances may be negative, and must sum to zero at every zxid."""

    name = "bank"
    paths: ClassVar[tuple[str, ...]] = ("/bank", *ACCOUNTS)

    async def _step(self, client: Client) -> None:
        source, target = self.rng.sample(ACCOUNTS, 2)
        (had, first), (has, second) = await client.get(source), await client.get(target)
        amount = self.rng.randrange(1, 100)
        await self.pause()
        transaction = client.transaction()
        transaction.set(source, str(_balance(had) - amount).encode(), first.version)
        if not self.rng.randrange(3):
            transaction.create("/bank/receipt", ephemeral=True)  # usually exists, so the whole multi must fail
        transaction.set(target, str(_balance(has) + amount).encode(), second.version)
        if not await unless(transaction.commit(), Code.NODEEXISTS):
            await client.delete("/bank/receipt")

    def check(self, truth: CommittedHistory) -> None:
        """Check that the balances sum to zero at every zxid."""
        balances = dict.fromkeys(ACCOUNTS, 0)
        for txn, model in truth.replay():
            moved = {path for _, path in model.apply(txn)} & balances.keys()
            balances.update((path, _balance(model.nodes[path].data)) for path in moved)
            total = sum(balances.values())
            invariant(total == 0, "balances sum to zero", zxid=txn.header.zxid, total=total, moved=sorted(moved))


def _balance(data: bytes | None) -> int:
    return int(data or b"0")


# Multis with so many operations that they are prepared and applied in slices, while other clients continue.

BASE: Final = "/crowd"
PARENT: Final = f"{BASE}/all"
PARTS: Final = (501, 1100)
"""Range of operations per multi; servers process up to 500 in one slice."""

MEAN_PAUSES: Final = 10
"""Mean number of think times between two large multis."""


class LargeMulti(Workload):
    """Sends large multis; the general checkers verify that no client sees one partially applied."""

    name = "crowd"
    paths: ClassVar[tuple[str, ...]] = (BASE, PARENT)

    async def run(self) -> None:
        """Run one client that creates and deletes many znodes, and two that read and write concurrently."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.work, "crowd-maker", self._create_all)
            for number in range(2):
                nursery.start_soon(self.work, f"crowd-{number}", self._read_children)

    async def _create_all(self, client: Client) -> None:
        left = await client.get_children(PARENT)
        goes = self.rng.random() < 0.5
        if not left:
            many = client.transaction()
            for number in range(self.rng.randint(*PARTS)):
                many.create(f"{PARENT}/{number}", ephemeral=goes)
            await many.commit()
            await self.pause()
        if goes and not left:
            await client.close()  # The ephemerals are deleted with their session.
        else:
            await self._remove(client)
        await self.pause(MEAN_PAUSES)

    async def _remove(self, client: Client) -> None:
        many = client.transaction()
        for name in await client.get_children(PARENT):
            many.delete(f"{PARENT}/{name}")
        await many.commit()

    async def _read_children(self, client: Client) -> None:
        await trio.lowlevel.checkpoint()
        match self.rng.randrange(8):
            case 0:
                await client.get_children2(PARENT)
            case 1 | 2:
                await client.exists(f"{PARENT}/{self.rng.randrange(PARTS[0])}")
            case 3:
                await client.get_all_children_number(BASE)
            case 4:
                await client.set(PARENT, self.unique())
            case 5:
                await unless(client.set(f"{PARENT}/{self.rng.randrange(PARTS[0])}", self.unique()), Code.NONODE)
            case 6:
                await client.sync(PARENT)
            case _:
                await client.get(BASE)

    def check(self, truth: CommittedHistory) -> None:
        """Do nothing: the general checkers cover this workload."""


# Read-only clients, which prefer stale data to none: they read from leaderless peers until they find a leader.

READERS: Final = 3
TIMEOUT_MS: Final = 4_000
READER: Final = "reader-"
KEYS: Final = ("/readers/a", "/readers/b")


class Readers(Workload):
    """Checks that read-only clients return to a read-write session after the faults; the checkers cover their reads."""

    name = "readers"
    paths: ClassVar[tuple[str, ...]] = ("/readers", *KEYS)

    async def run(self) -> None:
        """Run several read-only readers and one writer."""
        async with trio.open_nursery() as nursery:
            for number in range(READERS):
                nursery.start_soon(self._reader, f"{READER}{number}")
            nursery.start_soon(self.work, "readers-writer", self._write)

    async def _reader(self, name: str) -> None:
        await self.work(name, self._step, session_timeout_ms=TIMEOUT_MS, read_only=True)

    async def _step(self, client: Client) -> None:
        """Read once. After a connection loss close the session: a global session cannot use a leaderless peer."""
        await trio.lowlevel.checkpoint()
        lost = False
        try:
            await self._read(client)
        except RequestFailed as failure:
            lost = failure.code is Code.CONNECTIONLOSS
        if lost:
            await client.close()

    async def prepare(self, client: Client) -> None:
        """Create ``paths`` unless they exist or the connection is read-only."""
        await trio.lowlevel.checkpoint()
        if client.state is not State.CONNECTED_READ_ONLY:
            await super().prepare(client)

    async def _read(self, client: Client) -> None:
        await trio.lowlevel.checkpoint()
        key = self.rng.choice(KEYS)
        match self.rng.randrange(20):
            case n if n < 4:
                await self._write(client)
            case 4 | 5 if client.state is State.CONNECTED:
                await client.close()
            case n if n < 10:
                await client.exists(f"{key}/child")
            case n if n < 14:
                await client.get_children2(key)
            case 14:
                await client.sync(key)
            case _:
                await client.get(key)

    async def _write(self, client: Client) -> None:
        await trio.lowlevel.checkpoint()
        key = self.rng.choice(KEYS)
        match self.rng.randrange(4):
            case 0:
                await unless(client.create(f"{key}/child"), Code.NODEEXISTS)
            case 1:
                await unless(client.delete(f"{key}/child"), Code.NONODE)
            case _:
                await client.set(key, self.unique())

    def check(self, truth: CommittedHistory) -> None:
        """Check that no client was still in read-only mode at the end of the run, when all peers had a leader.

        Only a reader's last session lasts until then. It closes earlier ones itself when a connection is lost, and
        while all peers are partitioned it may reach another leaderless peer first.
        """
        last = {it.client: it for it in self.context.history.sessions if it.client.startswith(READER)}
        for record in last.values():
            states = [State.CONNECTING, *(it.state for it in record.seen if isinstance(it, StateChange))]
            left_behind = states[-2:] == [State.CONNECTED_READ_ONLY, State.CLOSED]
            invariant(
                not left_behind,
                "read-only sessions are upgraded once there is a leader",
                client=record.client,
                last=truth.last_zxid,
            )


# Registers: reads, reads after a sync, blind writes and compare-and-set on a few contended keys.

REGISTERS: Final = ("/register/a", "/register/b", "/register/c")
PIPELINED: Final = 4


class Register(Workload):
    """Uses znodes as registers, and checks that at most one compare-and-set wins each version."""

    name = "register"
    paths: ClassVar[tuple[str, ...]] = ("/register", *REGISTERS)

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self.won: dict[tuple[int, str, int], bytes] = {}

    async def _step(self, client: Client) -> None:
        await trio.lowlevel.checkpoint()
        key = self.rng.choice(REGISTERS)
        match self.rng.randrange(8):
            case 0 | 1:
                await client.get(key)
            case 2:
                await client.sync(key)
                await client.get(key)
            case 3:
                await client.set(key, self.unique())
            case 4 | 5:
                await self._compare_and_set(client, key)
            case 6:
                await self._pipeline(client)
            case 7:
                await unless(client.delete(key), Code.NONODE)
                await unless(client.create2(key, self.unique()), Code.NODEEXISTS)

    async def _compare_and_set(self, client: Client, key: str) -> None:
        _, stat = await client.get(key)
        value = self.unique()
        await self.pause()
        made = await client.set(key, value, stat.version)
        # A recreated node restarts its versions at 0; the czxid distinguishes the two.
        self.won[made.czxid, key, made.version] = value

    async def _pipeline(self, client: Client) -> None:
        """Pipeline writes, reads and a sync on one session."""

        async def call(number: int, key: str) -> None:
            try:
                if number == PIPELINED:
                    await client.sync(key)
                else:
                    await (client.get(key) if number % 2 else client.set(key, self.unique()))
            except RequestFailed:
                await trio.lowlevel.checkpoint()

        async with trio.open_nursery() as nursery:
            for number in range(PIPELINED):
                nursery.start_soon(call, number, self.rng.choice(REGISTERS))
            nursery.start_soon(call, PIPELINED, REGISTERS[0])

    def check(self, truth: CommittedHistory) -> None:
        """Check that every version written by a compare-and-set holds the winning client's value."""
        for txn, model in truth.replay():
            changed = [path for _, path in model.apply(txn) if path in REGISTERS]
            for path in changed:
                node = model.nodes.get(path)
                if node is None:
                    continue
                mine = self.won.get((node.czxid, path, node.version), node.data)
                invariant(
                    mine == node.data,
                    "one client wins each version",
                    path=path,
                    version=node.version,
                    winner=mine,
                    there=node.data,
                    zxid=txn.header.zxid,
                )
