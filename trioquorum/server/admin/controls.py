"""Fault injection from the web page into a local or simulated ensemble: kill, pause, restart and partition peers.

Only ``trioquorum ensemble`` and the simulator serve these controls, at ``/ensemble``. A page sends a
``ControlCommand``; ``ControlledPeers`` executes commands one at a time and publishes the peers' state; ``Controls`` is
the admin port in front of it. ``tools/local/ensemble.py`` implements the commands for processes, ``simulator/live.py``
for in-memory peers.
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

from trioquorum.config import PeerSpec
from trioquorum.errors import ConfigError
from trioquorum.server.admin import websockets
from trioquorum.server.admin.event_file import past_frames, read_past
from trioquorum.server.admin.feed import EnsembleState, EventFrame, PeerProcess, Problem, encode, pack_frames
from trioquorum.server.admin.http import Answer, Head, json_response
from trioquorum.server.admin.port import AdminPort, Endpoint
from trioquorum.server.admin.settings import AdminLimits, AdminSettings
from trioquorum.system.clocks import wall_clock_ms


class ControlledPeers(ABC):
    """Base class for a set of peers into which pages inject faults, one command at a time.

    ``changed`` is set and replaced whenever the state changes; ``states`` holds the earlier states, oldest first.
    """

    def __init__(self, specs: Sequence[PeerSpec]) -> None:
        self.changed = trio.Event()
        self.states: deque[EnsembleState] = deque(maxlen=STATES_MAX)
        self._specs = {spec.id: spec for spec in specs}
        self._paused: set[int] = set()
        self._groups: list[list[int]] = []
        self._since: dict[object, tuple[object, int]] = {}
        self._command_lock = trio.Lock()

    @abstractmethod
    def is_running(self, peer: int) -> bool:
        """Return whether ``peer`` is alive, paused or not."""

    @abstractmethod
    def exit_code(self, peer: int) -> int | None:
        """Return the exit code of ``peer``, if known."""

    @abstractmethod
    def past_file(self, peer: int) -> Path:
        """Return the path of the election event file of ``peer``."""

    @abstractmethod
    async def _start(self, peer: int) -> None:
        """Start a peer that is not running."""

    @abstractmethod
    async def _kill(self, peer: int) -> None:
        """Kill a running peer immediately."""

    @abstractmethod
    def _pause_or_resume(self, peer: int, *, go: bool) -> None:
        """Resume a running peer if ``go`` is true, else pause it."""

    @abstractmethod
    async def _partition(self, groups: list[list[int]], before: list[list[int]]) -> None:
        """Replace the network partition ``before`` with one between ``groups``."""

    def state(self) -> EnsembleState:
        """Return the current state of all peers and of the partition."""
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
        """Return the wall-clock time since which the key ``what`` has had the value ``now``."""
        if what not in self._since or self._since[what][0] != now:
            self._since[what] = (now, wall_clock_ms())
        return self._since[what][1]

    async def past(self, peer: int) -> Sequence[EventFrame]:
        """Read the election events of a peer that has exited."""
        return await trio.to_thread.run_sync(read_past, self.past_file(peer), AdminLimits().election_bytes_max)

    def _publish_state(self) -> None:
        self.states.append(self.state())
        self.changed.set()
        self.changed = trio.Event()

    async def execute(self, command: AnyControlCommand) -> None:
        """Execute a command, and publish the resulting state.

        Raises:
            ConfigError: the command is invalid, or not possible in the current state.
        """
        async with self._command_lock:
            match command:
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
            raise ConfigError(f"peer {peer} is not running")

    async def _change_partition(self, groups: list[list[int]]) -> None:
        before, self._groups = self._groups, groups
        await self._partition(groups, before)


class ControlCommand(msgspec.Struct, frozen=True, kw_only=True, tag_field="do", forbid_unknown_fields=True):
    """A control command that a page sends to ``/ensemble``, as one msgpack map per message."""


class Kill(ControlCommand, frozen=True, tag="kill"):
    """Kill a peer with SIGKILL; for an in-memory peer, simulate a power failure."""

    peer: int


class Pause(ControlCommand, frozen=True, tag="pause"):
    """Pause a peer (SIGSTOP)."""

    peer: int


class Resume(ControlCommand, frozen=True, tag="resume"):
    """Resume a paused peer (SIGCONT)."""

    peer: int


class Restart(ControlCommand, frozen=True, tag="restart"):
    """Start a peer; if it is running, kill it first."""

    peer: int


class Partition(ControlCommand, frozen=True, tag="partition"):
    """Block traffic between the groups, replacing any earlier partition. Ungrouped peers keep all links."""

    groups: list[list[int]]


class Heal(ControlCommand, frozen=True, tag="heal"):
    """End the partition."""


AnyControlCommand = Kill | Pause | Resume | Restart | Partition | Heal

_command_decoder: Final[msgspec.msgpack.Decoder[AnyControlCommand]] = msgspec.msgpack.Decoder(AnyControlCommand)


def check_groups(groups: list[list[int]], known: Collection[int]) -> None:
    """Validate a partition against the ``known`` peer ids.

    Raises:
        ConfigError: a peer is unknown or in several groups.
    """
    members = [peer for group in groups for peer in group]
    for peer in members:
        if peer not in known:
            raise ConfigError(f"unknown peer {peer}")
    if len(set(members)) < len(members):
        raise ConfigError("a peer can be on only one side of a partition")


def partitioned_from(peer: int, groups: list[list[int]]) -> list[int]:
    """Return the peers that the partition ``groups`` separates from ``peer``."""
    if not any(peer in group for group in groups):
        return []
    return sorted(other for group in groups if peer not in group for other in group)


CONTROL_PROTOCOL: Final = "trioquorum.ensemble"
"""The WebSocket subprotocol of the controls."""

ENDED: Final = "ended"
"""The state of a peer whose process has exited."""


STATES_MAX: Final = 200
"""The number of earlier states sent to a newly opened page."""


class Controls:
    """The admin port of a whole ensemble: serves the web page and the ``/ensemble`` WebSocket."""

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
                    serve_websocket=self._serve_page,
                    message_bytes_max=limits.ask_bytes_max,
                    open_max=limits.pages_max,
                )
            },
        )

    async def _list(self, head: Head) -> Answer:
        del head
        peers = [{"id": peer.id, "admin": peer.admin} for peer in self._peers.state().peers]
        return json_response({"self": None, "controls": True, "token": bool(self._settings.token), "peers": peers})

    async def _ruok(self, head: Head) -> Answer:
        """Handle ``/commands/ruok``, which a page uses to test its token, as on a peer's admin port."""
        del head
        return json_response({"command": "ruok", "error": None})

    async def _serve_page(self, connection: WebSocketConnection, head: Head) -> None:
        del head
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._receive_commands, connection, nursery.cancel_scope, name="commands")
            await self._send_past(connection)
            while True:
                changed = self._peers.changed
                if not await self._send(connection, encode(self._peers.state())):
                    break
                await changed.wait()
            nursery.cancel_scope.cancel(reason="the page is gone")

    async def _send_past(self, connection: WebSocketConnection) -> None:
        """Send a newly opened page the events of exited peers, and the earlier states."""
        for peer in self._peers.state().peers:
            if peer.state == ENDED:
                for frame in past_frames(peer.id, await self._peers.past(peer.id)):
                    await self._send(connection, frame)
        for state in list(self._peers.states):
            await self._send(connection, encode(state))

    async def _receive_commands(self, connection: WebSocketConnection, scope: trio.CancelScope) -> None:
        execute = partial(self._execute, connection)
        await websockets.read_each(connection, self._settings.limits, "command", _command_decoder.decode, execute)
        scope.cancel(reason="the page left")

    async def _execute(self, connection: WebSocketConnection, command: AnyControlCommand) -> None:
        try:
            await self._peers.execute(command)
        except (ConfigError, OSError) as error:
            what = command.__struct_config__.tag
            await self._send(connection, encode(Problem(what=str(what), reason=str(error))))

    async def _send(self, connection: WebSocketConnection, frame: bytes) -> bool:
        return await websockets.send(connection, pack_frames([frame]), self._settings.limits)
