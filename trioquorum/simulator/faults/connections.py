"""Leader changes at the moments that endanger a client connection which its server keeps open (quorum-protocol §29).

Each fault brings its own client, because a workload's client hardly ever leaves a server unnoticed, or is in the middle
of a login when the leader fails. Its calls are part of the run's history, so the ordinary checkers judge the outcome.
If the leader is the only running server, the client connects to it, and a restart replaces the leader change.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from enum import Enum, auto
from functools import partial
from typing import Final

import anyio
import anyio.lowlevel
import trio

from trioquorum.client import Client, connect
from trioquorum.errors import ConnectFailed, LinkClosed, NotHandedOver, RequestFailed
from trioquorum.simulator.nemesis import Nemesis, chosen, find_leader
from trioquorum.simulator.plan import Fault
from trioquorum.testing.network import LINK_FRAME_BYTES_MAX, LinkStream
from trioquorum.transport import Link

SESSION_TIMEOUT_MS: Final = 8_000
"""Four of the longest ticks. With a shorter session, the owner of an ephemeral znode is not parked."""

STEP_S: Final = 0.02
STEP_HOPS: Final = 3
"""A request has reached all disks after ``STEP_S`` and this many network and disk latencies."""

RECONNECT_S: Final = 0.5
"""Time allowed for a reconnect and a read, in addition to two such steps."""

RECOVERING_SHARE: Final = 0.3
"""Fraction of the abandoning clients that recover their write (client-protocol §22).

The others behave like clients of other libraries, because a retraction can hide a fault in the servers' own rules.
"""

LATE_BYTES: Final = "abandoned connections whose bytes arrived late"
"""Counts the writes that were delivered to a server after their client had read on a newer connection."""


class Move(Enum):
    """The circumstances in which a client abandons its connection, with a write on the way."""

    REPORTED = auto()  # All servers can learn of the reconnect.
    MISSED = auto()  # The first server no longer hears the leader.
    UNCONFIRMED = auto()  # The client reconnects to the leader, which no other server hears.
    UNCOMMITTED = auto()  # The write has reached the leader, and waits for slow disks.


class Progress(Enum):
    """The point that a client's request has reached when the leader crashes."""

    FORWARDED = auto()  # The leader has not received it.
    LOGGED = auto()  # It is only on the disk of the client's server.
    COMMITTED = auto()  # It is on all disks but that of the client's server.


class Activity(Enum):
    """The action of a client during which the leader crashes."""

    WRITING = auto()
    PIPELINING = auto()  # An earlier write has reached the leader, and may still be answered.
    LOGGING_IN = auto()
    CLOSING_SESSION = auto()
    DISCONNECTING = auto()
    CHANGING_TIMEOUT = auto()


async def abandon(nemesis: Nemesis, fault: Fault) -> None:
    """Let a client leave its server unnoticed, change the leader, and only then deliver the client's last write."""
    move = chosen(list(Move), fault.size)
    recovers = fault.a * 7 % 1 >= 1 - RECOVERING_SHARE
    steps = partial(_abandon, move=move, crashes=fault.b < 0.7, recovers=recovers)
    await _run_scenario(nemesis, fault, move.name, steps)


async def interrupt(nemesis: Nemesis, fault: Fault) -> None:
    """Crash the leader while a client of another server is writing, logging in or leaving."""
    activity, progress = chosen(list(Activity), fault.size), chosen(list(Progress), fault.b)
    steps = partial(_interrupt, activity=activity, progress=progress)
    await _run_scenario(nemesis, fault, f"{activity.name}, {progress.name}", steps)


async def _abandon(scenario: "_Scenario", client: Client, *, move: Move, crashes: bool, recovers: bool) -> None:
    client.shared_session.core.recovers = recovers
    stream, server, leader = scenario.stream, scenario.server, scenario.leader
    stream.holds_output = move is not Move.UNCOMMITTED
    if move is Move.UNCOMMITTED:
        scenario.slow_down_disks(leader, *scenario.learners)
    scenario.start_call(partial(client.create, scenario.path, ephemeral=True))
    await trio.sleep(scenario.step_s)
    if move is Move.MISSED:
        scenario.cut(leader, server)
    elif move is Move.UNCONFIRMED:
        scenario.cut(leader, *scenario.learners)
    others = [peer for peer in scenario.learners if peer != server and move is not Move.UNCONFIRMED]
    has_read = await scenario.reconnect(client, others[0] if others else leader)
    scenario.nemesis.tell("abandon", f"the client has {'read' if has_read else 'not read'} at peer {scenario.server}")
    if not scenario.learners:
        # No other server has the write, so a crash before its flush would hide that the read has missed it.
        await stream.deliver_held_output()
        await trio.sleep(RECONNECT_S + scenario.step_s)
    # A further reconnect would tell the next leader that the session has moved.
    scenario.may_dial = False
    await scenario.end_leadership(crashes=crashes)
    await trio.sleep(scenario.step_s)
    if await stream.deliver_held_output() and has_read:
        scenario.nemesis.counts[LATE_BYTES] += 1
    await scenario.wait_for_next_epoch(server)


async def _interrupt(scenario: "_Scenario", client: Client, *, activity: Activity, progress: Progress) -> None:
    nemesis, server, leader = scenario.nemesis, scenario.server, scenario.leader
    if activity is Activity.CHANGING_TIMEOUT:
        client.shared_session.core._requested_timeout_ms += 1000  # as if another process resumed the session
        await scenario.reconnect(client, server)
    await client.exists(scenario.path, watch=lambda _: None)
    if activity is Activity.PIPELINING:
        scenario.start_call(partial(client.create, f"{scenario.path}-earlier", ephemeral=True))
        await trio.sleep(2 * nemesis.plan.delay_s)
    if progress is Progress.FORWARDED:
        scenario.cut(server, leader)
    elif progress is Progress.LOGGED:
        scenario.slow_down_disks(leader)
        scenario.cut(leader, *(peer for peer in scenario.learners if peer != server))
    else:
        scenario.cut(leader, server)
    scenario.start_call(partial(client.create, scenario.path, ephemeral=True))
    await trio.sleep(STEP_S)
    if activity is Activity.LOGGING_IN:
        scenario.start_call(partial(client.add_auth, "digest", b"late:login"))
    elif activity is Activity.CLOSING_SESSION:
        scenario.start_call(client.close)
    else:
        scenario.start_call(partial(client.set, scenario.path, b"second"))
        scenario.start_call(partial(client.get_children, "/"))
    await trio.sleep(scenario.step_s)
    await scenario.end_leadership(crashes=True)
    if activity is Activity.DISCONNECTING:
        await trio.sleep(nemesis.plan.delay_s)
        nemesis.network.break_links(scenario.node, nemesis.node(server))
    await scenario.wait_for_next_epoch(server)


async def _run_scenario(
    nemesis: Nemesis, fault: Fault, variant: str, steps: Callable[["_Scenario", Client], Awaitable[None]]
) -> None:
    """Run ``steps`` for at most the fault's duration, if the ensemble has a leader."""
    leader = find_leader(nemesis.ensemble)
    if leader is None:
        return
    scenario = _Scenario(nemesis, fault, leader)
    nemesis.begin(fault, f"{variant.lower()}: a client of peer {scenario.server}, leader {leader}")
    async with AsyncExitStack() as scenario.links:
        with trio.move_on_after(fault.lasts_s), suppress(ConnectFailed):
            async with scenario.open_client() as client:
                with suppress(RequestFailed):  # The history has recorded the outcome.
                    await steps(scenario, client)
                    scenario.may_dial = True
                    await client.exists(scenario.path)
    nemesis.tell(fault.kind, "is over")
    if scenario.has_crashed_leader:
        await nemesis.revive(leader, 0.0)


class _Scenario:
    """The client and the injected conditions of one fault. The client dials only ``server``, and uses ``stream``."""

    def __init__(self, nemesis: Nemesis, fault: Fault, leader: int) -> None:
        self.nemesis = nemesis
        self.leader = leader
        self.learners = [peer for peer in nemesis.ensemble.running() if peer != leader]
        self.server = chosen(self.learners or [leader], fault.a)
        self._name = f"{fault.kind}-{nemesis.counts[fault.kind]}"
        self.node, self.path = f"client-{self._name}", f"/{self._name}"
        self.step_s = STEP_S + STEP_HOPS * (nemesis.plan.delay_s + nemesis.plan.flush_s)
        self.may_dial = True
        self.has_crashed_leader = False
        self.stream: _AbandonableStream
        self.links: AsyncExitStack
        self._calls: trio.Nursery
        self._epoch = self._epoch_of(leader)
        self._cuts: list[tuple[str, str]] = []
        self._slow_disks: tuple[int, ...] = ()

    @asynccontextmanager
    async def open_client(self) -> AsyncIterator[Client]:
        """Open a recorded session. Before it closes, all cuts and slow disks are healed."""
        record = self.nemesis.history.session(self._name)
        connection = connect(self._dial, session_timeout_ms=SESSION_TIMEOUT_MS, observer=record)
        async with connection as client, trio.open_nursery() as self._calls:
            try:
                yield client
            finally:
                self.may_dial = True
                self._heal()

    async def _dial(self) -> "_AbandonableStream":
        if not self.may_dial:
            raise ConnectFailed("the client is offline")
        address = self.nemesis.ensemble.addresses(self.server)[-1]
        link = await self.nemesis.network.transport(self.node).connect(address, frame_bytes_max=LINK_FRAME_BYTES_MAX)
        self.links.push_async_callback(link.aclose)
        self.stream = _AbandonableStream(link)
        return self.stream

    def start_call(self, call: Callable[[], Awaitable[object]]) -> None:
        """Make a call without waiting for its outcome, which the history records."""

        async def run() -> None:
            with suppress(RequestFailed):
                await call()

        self._calls.start_soon(run)

    async def reconnect(self, client: Client, server: int) -> bool:
        """Abandon the connection for one to ``server``, and return whether a read there was answered in time."""
        self.server = server
        self.stream.abandon()
        await trio.sleep(STEP_S)
        with trio.move_on_after(RECONNECT_S + 2 * self.step_s), suppress(RequestFailed):
            await client.exists(self.path)
            return True
        return False

    def cut(self, sender: int, *receivers: int) -> None:
        """Block the traffic from one peer to others until the leader changes."""
        for receiver in (peer for peer in receivers if peer != sender):
            self._cuts.append((self.nemesis.node(sender), self.nemesis.node(receiver)))
            self.nemesis.network.cut_one_way(*self._cuts[-1])

    def slow_down_disks(self, *peers: int) -> None:
        """Make the flushes of these peers take longer than a reconnect, until the leader changes."""
        self._slow_disks = peers
        for peer in peers:
            self.nemesis.disk_faults[peer].flush_extra_s = RECONNECT_S + self.step_s

    async def end_leadership(self, *, crashes: bool) -> None:
        """Crash the leader, or ask it to hand over."""
        await trio.lowlevel.checkpoint()
        nemesis = self.nemesis
        if crashes:
            self.has_crashed_leader = True
            nemesis.power_off(self.leader)
        elif nemesis.ensemble.leader() == self.leader and self.leader not in nemesis.frozen:
            with suppress(NotHandedOver):
                await nemesis.ensemble.peers[self.leader].leadership.hand_over()
        self._heal()

    def _heal(self) -> None:
        for pair in self._cuts:
            self.nemesis.network.heal(*pair)
        for peer in self._slow_disks:
            self.nemesis.disk_faults[peer].flush_extra_s = 0.0
        self._cuts, self._slow_disks = [], ()

    async def wait_for_next_epoch(self, peer: int) -> None:
        """Wait until a peer serves in a later epoch, and has had time to resubmit a write.

        A leader without learners has no successor, so it is restarted instead if it has crashed.
        """
        if self.learners:
            await self.nemesis.ensemble.wait_until(lambda: self._epoch_of(peer) > self._epoch, float("inf"))
        elif self.has_crashed_leader:
            await self.nemesis.revive(self.leader, 0.0)
        await trio.sleep(self.step_s)

    def _epoch_of(self, peer: int) -> int:
        term = self.nemesis.ensemble.peers[peer].established
        return 0 if term is None else term.epoch


class _AbandonableStream(LinkStream):
    """A client's stream whose output can be delayed, and which the client can leave without the server noticing."""

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        self.holds_output = False
        self._held = b""
        self._is_abandoned = False
        self._receiving = trio.CancelScope()

    def abandon(self) -> None:
        """End the stream for the client only."""
        self._is_abandoned = True
        self._receiving.cancel(reason="the client abandons its connection")

    async def deliver_held_output(self) -> bool:
        """Send the delayed bytes, and return whether there were any. The server may have closed the connection."""
        held, self._held = self._held, b""
        if held:
            with suppress(LinkClosed):
                await self._link.send(held)
        return bool(held)

    async def receive(self, max_bytes: int = 65536) -> bytes:
        """Receive bytes until the stream is abandoned."""
        if not self._is_abandoned:
            with trio.CancelScope() as self._receiving:
                return await super().receive(max_bytes)
        raise anyio.EndOfStream

    async def send(self, item: bytes) -> None:
        """Send ``item``, or keep it for later while ``holds_output`` is true."""
        if self.holds_output:
            self._held += item
            await anyio.lowlevel.checkpoint()
        else:
            await super().send(item)

    async def aclose(self) -> None:
        """Close the link, unless the stream was abandoned."""
        await (anyio.lowlevel.checkpoint() if self._is_abandoned else super().aclose())
