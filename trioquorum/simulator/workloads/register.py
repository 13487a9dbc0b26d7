"""Multi: money that moves between accounts in transactions of two writes is never made or lost."""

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
    """All accounts begin with nothing, may owe, and come to nothing at every zxid."""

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
            transaction.create("/bank/receipt", ephemeral=True)  # mostly there already: then nothing may have moved
        transaction.set(target, str(_balance(has) + amount).encode(), second.version)
        if not await unless(transaction.commit(), Code.NODEEXISTS):
            await client.delete("/bank/receipt")

    def check(self, truth: CommittedHistory) -> None:
        """Nothing was made or lost, at any zxid."""
        balances = dict.fromkeys(ACCOUNTS, 0)
        for txn, model in truth.replay():
            moved = {path for _, path in model.apply(txn)} & balances.keys()
            balances.update((path, _balance(model.nodes[path].data)) for path in moved)
            total = sum(balances.values())
            invariant(total == 0, "money is not made", zxid=txn.header.zxid, total=total, moved=sorted(moved))


def _balance(data: bytes | None) -> int:
    return int(data or b"0")


# Transactions of so many parts that they are checked and applied bit by bit, while other clients go on.

BASE: Final = "/crowd"
TOP: Final = f"{BASE}/all"
PARTS: Final = (501, 1100)
"""Servers do up to 500 of them in one go."""

REST: Final = 10
"""Pauses between two such transactions, in the mean."""


class LargeMulti(Workload):
    """Nobody may see half of one: that is foreseen for every history."""

    name = "crowd"
    paths: ClassVar[tuple[str, ...]] = (BASE, TOP)

    async def run(self) -> None:
        """One that makes many nodes and has them removed again, two that look and write meanwhile."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.work, "crowd-maker", self._make)
            for number in range(2):
                nursery.start_soon(self.work, f"crowd-{number}", self._look)

    async def _make(self, client: Client) -> None:
        left = await client.get_children(TOP)
        goes = self.rng.random() < 0.5
        if not left:
            many = client.transaction()
            for number in range(self.rng.randint(*PARTS)):
                many.create(f"{TOP}/{number}", ephemeral=goes)
            await many.commit()
            await self.pause()
        if goes and not left:
            await client.close()  # They go with their session.
        else:
            await self._remove(client)
        await self.pause(REST)

    async def _remove(self, client: Client) -> None:
        many = client.transaction()
        for name in await client.get_children(TOP):
            many.delete(f"{TOP}/{name}")
        await many.commit()

    async def _look(self, client: Client) -> None:
        await trio.lowlevel.checkpoint()
        match self.rng.randrange(8):
            case 0:
                await client.get_children2(TOP)
            case 1 | 2:
                await client.exists(f"{TOP}/{self.rng.randrange(PARTS[0])}")
            case 3:
                await client.get_all_children_number(BASE)
            case 4:
                await client.set(TOP, self.unique())
            case 5:
                await unless(client.set(f"{TOP}/{self.rng.randrange(PARTS[0])}", self.unique()), Code.NONODE)
            case 6:
                await client.sync(TOP)
            case _:
                await client.get(BASE)

    def check(self, truth: CommittedHistory) -> None:
        """What holds for every history is enough."""


# Readers that take old data over none: they read from peers without a leader, until they find one with a leader.

READERS: Final = 3
TIMEOUT_MS: Final = 4_000
READER: Final = "reader-"
KEYS: Final = ("/readers/a", "/readers/b")


class Readers(Workload):
    """Where all is well again no client is left with old data. The rest is ``checkers.read_only``."""

    name = "readers"
    paths: ClassVar[tuple[str, ...]] = ("/readers", *KEYS)

    async def run(self) -> None:
        """Some that read, and one that writes what they read."""
        async with trio.open_nursery() as nursery:
            for number in range(READERS):
                nursery.start_soon(self._reader, f"{READER}{number}")
            nursery.start_soon(self.work, "readers-writer", self._write)

    async def _reader(self, name: str) -> None:
        await self.work(name, self._step, session_timeout_ms=TIMEOUT_MS, read_only=True)

    async def _step(self, client: Client) -> None:
        """A session of the ensemble stays away from peers without a leader: one that finds no other begins anew."""
        await trio.lowlevel.checkpoint()
        lost = False
        try:
            await self._read(client)
        except RequestFailed as failure:
            lost = failure.code is Code.CONNECTIONLOSS
        if lost:
            await client.close()

    async def prepare(self, client: Client) -> None:
        """Make ``paths`` where that can be done; what is there already stays."""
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
        """No client was left with a peer that has no leader, when all of them had one: then the run ends.

        Only a reader's last session lasts until then. It closes earlier ones itself when a connection is lost, and
        while all peers are apart it may reach another one without a leader first.
        """
        last = {it.client: it for it in self.context.history.sessions if it.client.startswith(READER)}
        for record in last.values():
            states = [State.CONNECTING, *(it.state for it in record.seen if isinstance(it, StateChange))]
            left_behind = states[-2:] == [State.CONNECTED_READ_ONLY, State.CLOSED]
            invariant(not left_behind, "sessions become proper ones", client=record.client, last=truth.last_zxid)


# Registers: reads, reads behind a sync, blind writes and compare-and-set on a few keys that all fight over.

REGISTERS: Final = ("/register/a", "/register/b", "/register/c")
PIPELINED: Final = 4


class Register(Workload):
    """What it found out by compare-and-set: each version was won by one client at most."""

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
        # A node that was deleted and made again counts from 0: its czxid tells the two apart.
        self.won[made.czxid, key, made.version] = value

    async def _pipeline(self, client: Client) -> None:
        """Writes, reads and a sync of one session that are all on their way at once."""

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
        """Every version that a compare-and-set made has the value of the client that won it."""
        for txn, model in truth.replay():
            changed = [path for _, path in model.apply(txn) if path in REGISTERS]
            for path in changed:
                node = model.nodes.get(path)
                if node is None:
                    continue
                mine = self.won.get((node.czxid, path, node.version), node.data)
                invariant(
                    mine == node.data,
                    "one wins each version",
                    path=path,
                    version=node.version,
                    winner=mine,
                    there=node.data,
                    zxid=txn.header.zxid,
                )
