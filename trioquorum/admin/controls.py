"""The page's controls of a local or simulated ensemble: kill, pause, restart and partition its peers.

Only ``trioquorum ensemble`` and the simulator serve them, at ``/ensemble``. A page sends an ``Order``;
``ControlledPeers`` carries orders out one at a time and publishes the state of the peers; ``Controls`` is the admin
port in front of it. ``local/ensemble.py`` implements the orders for processes, ``simulator/live.py`` for peers in
memory.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio
from trio_websocket import WebSocketConnection

from trioquorum.admin import websockets
from trioquorum.admin.event_file import past_frames, read_past
from trioquorum.admin.feed import EnsembleState, EventFrame, PeerProcess, Problem, encode, message_of
from trioquorum.admin.http import Answer, Head, json_answer
from trioquorum.admin.port import AdminPort, Endpoint
from trioquorum.admin.settings import AdminLimits, AdminSettings
from trioquorum.config import PeerSpec
from trioquorum.errors import ConfigError
from trioquorum.process.clocks import wall_clock_ms


class ControlledPeers(ABC):
    """The peers of ``specs``, struck as pages order, one order after the other.

    ``changed`` is set, and replaced, whenever ``state`` is another; ``states`` are how it was, the oldest first.
    """

    def __init__(self, specs: Sequence[PeerSpec]) -> None:
        self.changed = trio.Event()
        self.states: deque[EnsembleState] = deque(maxlen=STATES_MAX)
        self._specs = {spec.id: spec for spec in specs}
        self._paused: set[int] = set()
        self._groups: list[list[int]] = []
        self._since: dict[object, tuple[object, int]] = {}
        self._orders = trio.Lock()

    @abstractmethod
    def is_running(self, peer: int) -> bool:
        """Whether ``peer`` has not ended."""

    @abstractmethod
    def exit_code(self, peer: int) -> int | None:
        """How ``peer`` ended."""

    @abstractmethod
    def past_file(self, peer: int) -> Path:
        """The file where ``peer`` keeps the events of elections."""

    @abstractmethod
    async def _start(self, peer: int) -> None:
        """Start a peer that does not run."""

    @abstractmethod
    async def _kill(self, peer: int) -> None:
        """End a peer that runs at once."""

    @abstractmethod
    def _pause_or_resume(self, peer: int, *, go: bool) -> None:
        """Stop a peer that runs where it is, or let it go on."""

    @abstractmethod
    async def _partition(self, groups: list[list[int]], before: list[list[int]]) -> None:
        """Let nothing pass between ``groups``, instead of between those ``before``."""

    def state(self) -> EnsembleState:
        """The peers as they are."""
        return EnsembleState(
            peers=[self._describe(spec) for spec in self._specs.values()],
            groups=self._groups,
            parted_wall_ms=self._since_wall_ms("groups", self._groups),
        )

    def _describe(self, spec: PeerSpec) -> PeerProcess:
        runs = self.is_running(spec.id)
        state = ENDED if not runs else "paused" if spec.id in self._paused else "running"
        return PeerProcess(
            id=spec.id,
            state=state,
            code=None if runs else self.exit_code(spec.id),
            admin=spec.admin or "",
            since_wall_ms=self._since_wall_ms(spec.id, state),
        )

    def _since_wall_ms(self, what: object, now: object) -> int:
        """``what`` is ``now`` so: since when."""
        if what not in self._since or self._since[what][0] != now:
            self._since[what] = (now, wall_clock_ms())
        return self._since[what][1]

    async def past(self, peer: int) -> Sequence[EventFrame]:
        """The events of elections of a peer that has ended."""
        return await trio.to_thread.run_sync(read_past, self.past_file(peer), AdminLimits().election_bytes_max)

    def _publish_state(self) -> None:
        self.states.append(self.state())
        self.changed.set()
        self.changed = trio.Event()

    async def carry_out(self, order: AnyOrder) -> None:
        """Carry an order out.

        Raises:
            ConfigError: it makes no sense, or not now.
        """
        async with self._orders:
            match order:
                case Partition(groups=groups):
                    check_groups(groups, self._specs)
                    await self._change_partition(groups)
                case Heal():
                    await self._change_partition([])
                case Restart(peer=peer):
                    check_groups([[peer]], self._specs)
                    if self.is_running(peer):
                        await self._kill(peer)
                    await self._start(peer)
                case Kill(peer=peer):
                    self._check_running(peer)
                    await self._kill(peer)
                case Pause(peer=peer):
                    self._check_running(peer)
                    self._pause_or_resume(peer, go=False)
                    self._paused.add(peer)
                case Resume(peer=peer):
                    self._check_running(peer)
                    self._pause_or_resume(peer, go=True)
                    self._paused.discard(peer)
            self._publish_state()

    def _check_running(self, peer: int) -> None:
        check_groups([[peer]], self._specs)
        if not self.is_running(peer):
            raise ConfigError(f"peer {peer} does not run")

    async def _change_partition(self, groups: list[list[int]]) -> None:
        before, self._groups = self._groups, groups
        await self._partition(groups, before)


class Order(msgspec.Struct, frozen=True, kw_only=True, tag_field="do", forbid_unknown_fields=True):
    """What a page sends to ``/ensemble``: one msgpack map a message."""


class Kill(Order, frozen=True, tag="kill"):
    """``kill -9``; a peer in memory loses its power."""

    peer: int


class Pause(Order, frozen=True, tag="pause"):
    """Stop the peer where it is (SIGSTOP)."""

    peer: int


class Resume(Order, frozen=True, tag="resume"):
    """Let a paused peer go on."""

    peer: int


class Restart(Order, frozen=True, tag="restart"):
    """Start a peer that has ended; one that runs is killed before."""

    peer: int


class Partition(Order, frozen=True, tag="partition"):
    """Let nothing pass between peers of different groups; a peer in no group keeps all its links. Replaces the last."""

    groups: list[list[int]]


class Heal(Order, frozen=True, tag="heal"):
    """End the partition."""


AnyOrder = Kill | Pause | Resume | Restart | Partition | Heal

_orders: Final[msgspec.msgpack.Decoder[AnyOrder]] = msgspec.msgpack.Decoder(AnyOrder)


def check_groups(groups: list[list[int]], known: Collection[int]) -> None:
    """Whether the peers that are ``known`` can be parted so.

    Raises:
        ConfigError: they cannot.
    """
    members = [peer for group in groups for peer in group]
    for peer in members:
        if peer not in known:
            raise ConfigError(f"there is no peer {peer}")
    if len(set(members)) < len(members):
        raise ConfigError("a peer is on one side of a partition only")


def parted_from(peer: int, groups: list[list[int]]) -> list[int]:
    """Every peer in another group than ``peer``, if that is in one."""
    if not any(peer in group for group in groups):
        return []
    return sorted(other for group in groups if peer not in group for other in group)


CONTROL_PROTOCOL: Final = "trioquorum.ensemble"
"""The WebSocket subprotocol of the controls."""

ENDED: Final = "ended"
"""The state of a peer whose process is gone."""


STATES_MAX: Final = 200
"""How many earlier states a page gets when it is opened."""


class Controls:
    """The admin port of a whole ensemble: the same page, and ``/ensemble``."""

    def __init__(self, settings: AdminSettings, peers: ControlledPeers) -> None:
        self._settings = settings
        self._peers = peers
        limits = settings.limits
        self.port = AdminPort(
            settings,
            open_paths={"/peers.json": self._list},
            paths={"/commands/ruok": self._ruok},
            endpoints={
                "/ensemble": Endpoint(
                    subprotocol=CONTROL_PROTOCOL,
                    converse=self._serve_page,
                    message_bytes_max=limits.ask_bytes_max,
                    open_max=limits.pages_max,
                )
            },
        )

    async def _list(self, head: Head) -> Answer:
        del head
        await trio.lowlevel.checkpoint()
        peers = [{"id": peer.id, "admin": peer.admin} for peer in self._peers.state().peers]
        return json_answer({"self": None, "controls": True, "token": bool(self._settings.token), "peers": peers})

    async def _ruok(self, head: Head) -> Answer:
        """What a page tries its token at, as at the port of a peer."""
        del head
        await trio.lowlevel.checkpoint()
        return json_answer({"command": "ruok", "error": None})

    async def _serve_page(self, connection: WebSocketConnection, remote: str) -> None:
        del remote
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._receive_orders, connection, nursery.cancel_scope, name="orders")
            await self._send_past(connection)
            while True:
                changed = self._peers.changed
                if not await self._send(connection, encode(self._peers.state())):
                    break
                await changed.wait()
            nursery.cancel_scope.cancel(reason="the page is gone")

    async def _send_past(self, connection: WebSocketConnection) -> None:
        """Send a page that is opened now what it missed: the events of peers that have ended, and earlier states."""
        await trio.lowlevel.checkpoint()
        for peer in self._peers.state().peers:
            if peer.state == ENDED:
                for frame in past_frames(peer.id, await self._peers.past(peer.id)):
                    await self._send(connection, frame)
        for state in list(self._peers.states):
            await self._send(connection, encode(state))

    async def _receive_orders(self, connection: WebSocketConnection, scope: trio.CancelScope) -> None:
        carry_out = partial(self._carry_out, connection)
        await websockets.read_each(connection, self._settings.limits, "order", _orders.decode, carry_out)
        scope.cancel(reason="the page left")

    async def _carry_out(self, connection: WebSocketConnection, order: AnyOrder) -> None:
        try:
            await self._peers.carry_out(order)
        except (ConfigError, OSError) as error:
            what = order.__struct_config__.tag
            await self._send(connection, encode(Problem(what=str(what), reason=str(error))))

    async def _send(self, connection: WebSocketConnection, frame: bytes) -> bool:
        return await websockets.send(connection, message_of([frame]), self._settings.limits)
