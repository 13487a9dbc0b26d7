"""Checks that a server closes its parked connections in time, and counts their outcomes (quorum-protocol §29).

The history cannot show a connection that stays parked too long, because its client cannot tell that from a slow
network. So this checker follows the servers' connection objects, and computes their deadlines from the network traffic.
"""

from collections.abc import Callable, Mapping
from typing import Final

import trio

from trioquorum.events import ClientKnown, ConnectionsKept, Established, Event, PeerStarted, StateChanged, SyncReceived
from trioquorum.invariants import InvariantViolation, broken
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.simulator.checkers.sessions import find_connection
from trioquorum.simulator.nemesis import Nemesis
from trioquorum.testing.network import CLIENT_PORT, ELECTION_PORT
from trioquorum.testing.peer import MemoryPeer

RESUMED: Final = "connections resumed under a new leader"
RESUBMITTED: Final = "writes resubmitted to a new leader"
CLOSED: Final = "connections closed at a leader change: {}"
"""The names of the counters. ``CLOSED`` takes the reason."""

POLL_S: Final = 0.1
ROUNDING_S: Final = 0.001


class ParkingChecker:
    """Receives every event and frame of a run. ``check`` then raises the first violation."""

    def __init__(self, nemesis: Nemesis) -> None:
        self._nemesis = nemesis
        self._served: dict[int, list[ClientState]] = {}  # by peer
        self._parked: dict[int, dict[ClientState, float]] = {}  # by peer, with their deadlines
        self._master_sent_at: dict[str, float] = {}  # by the learner's node
        self._violation: InvariantViolation | None = None

    async def poll(self, is_over: Callable[[], bool]) -> None:
        """Check the deadlines periodically, because a server without a leader may emit no events."""
        await trio.lowlevel.checkpoint()
        while not is_over():
            await trio.sleep(POLL_S)
            self._check_deadlines()

    def check(self) -> None:
        """Raise ``InvariantViolation`` if a connection was parked too long, or across a change of the tree."""
        if self._violation is not None:
            raise self._violation

    def on_frame(self, nodes: tuple[str, str], port: int, dialler_sends: bool, frame: bytes, link: int) -> None:
        """Record when a learner was last sent a packet; a ``Tap`` of the network."""
        del frame, link
        if not dialler_sends and port not in (CLIENT_PORT, ELECTION_PORT):
            self._master_sent_at[nodes[0]] = trio.current_time()

    def on_event(self, peers: Mapping[int, MemoryPeer], peer_id: int, event: Event) -> None:
        """Follow the connections of a peer from one role to the next."""
        if (peer := peers.get(peer_id)) is None:
            return
        if isinstance(event, PeerStarted):
            self._served.pop(peer.id, None)
            self._parked.pop(peer.id, None)
        if self._parked:
            self._check_deadlines()
        if isinstance(event, ClientKnown) and peer.established is not None:
            if (connection := find_connection(peer.database, event.session)) is not None:
                self._served.setdefault(peer.id, []).append(connection)
        elif isinstance(event, StateChanged) and peer.id in self._served:
            self._park(peer, was_leader=event.old == "leading")
        elif isinstance(event, SyncReceived) and event.mode != "DIFF" and peer.id in self._parked:
            self._report("parked connections are closed before a TRUNC or SNAP", peer=peer.id, mode=event.mode)
        elif isinstance(event, Established):
            self._served[peer.id] = list(self._parked.pop(peer.id, ()))
        elif isinstance(event, ConnectionsKept):
            counts = {CLOSED.format(reason): count for reason, count in event.closed.items()}
            counts |= {RESUMED: event.kept, RESUBMITTED: event.resubmitted}
            self._nemesis.counts.update({name: count for name, count in counts.items() if count})

    def _park(self, peer: MemoryPeer, *, was_leader: bool) -> None:
        now, tick_s = trio.current_time(), peer.config.tick_time_ms / 1000
        # A learner cannot know that the leader has heard it later than the leader's last packet was sent.
        heard_at = now if was_leader else self._master_sent_at.get(peer.node, now)
        latest = min(now + tick_s, heard_at + peer.config.sync_limit_ticks * tick_s)
        self._parked[peer.id] = {
            connection: max(now, min(latest, heard_at + connection.timeout_ms / 2000))
            for connection in self._served.pop(peer.id)
        }

    def _check_deadlines(self) -> None:
        nemesis, now = self._nemesis, trio.current_time() - ROUNDING_S
        for peer, connections in list(self._parked.items()):
            deadline = min((at for connection, at in connections.items() if not connection.closing), default=None)
            if deadline is None:
                del self._parked[peer]
            elif peer not in nemesis.frozen and now > max(deadline, nemesis.thawed_at.get(peer, 0.0)):
                self._report("a parked connection is closed by its deadline", peer=peer, deadline=round(deadline, 3))

    def _report(self, rule: str, **facts: object) -> None:
        self._violation = self._violation or broken(rule, **facts, at=round(trio.current_time(), 3))
