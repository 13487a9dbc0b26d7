"""Compares the leader's wall clock with its followers', and reports a disagreement (``zab/ensemble_clock.py``)."""

from collections.abc import Callable

import trio

from trioquorum.events import ClockDisagrees
from trioquorum.server.peer.context import PeerContext
from trioquorum.server.peer.learner_master.handler import LearnerPort


class ClockMonitor:
    """The ensemble's time during one term. ``send_heartbeats`` pings all learners, which also sends them the time."""

    def __init__(self, context: PeerContext, port: LearnerPort, send_heartbeats: Callable[[], None]) -> None:
        self._context = context
        self._port = port
        self._send_heartbeats = send_heartbeats
        self._has_changed = trio.Event()
        # Each is a pair of the dissenters and, if there are none, the voters with a skewed clock.
        self._previous: tuple[tuple[int, ...], tuple[int, ...]] = (), ()  # at the previous heartbeat
        self._reported: tuple[tuple[int, ...], tuple[int, ...]] = (), ()

    def compare(self) -> None:
        """Return to the wall clock if the other voters allow it."""
        context, config = self._context, self._context.members.committed
        my_id = context.config.my_id
        others = config.voters - {my_id}
        connected = {sid: it.clock for sid, it in self._port.handlers.items() if it.synced and sid in others}
        offsets = {sid: link.offset for sid, link in connected.items() if link is not None}
        absent = others - connected.keys()
        if context.clock.reconcile(offsets, connected.keys(), absent, lambda it: config.contains_quorum({my_id, *it})):
            self._on_change()

    def on_heartbeat(self) -> None:
        """Compare the clocks, and warn of a disagreement that has lasted since the previous heartbeat."""
        self.compare()
        clock = self._context.clock
        current = clock.dissenters, () if clock.dissenters else clock.skewed
        if current == self._previous != self._reported:
            self._reported = current
            if peers := clock.dissenters or clock.skewed:
                self._context.events.emit(ClockDisagrees(ahead_ms=clock.ahead_ms, peers=peers))
        self._previous = current

    async def run(self) -> None:
        """Exchange times at once after a step of the wall clock or a jump of the ensemble's time, until cancelled."""
        clock = self._context.clock
        clock.on_step, self._port.on_clock = self._on_change, self.compare
        try:
            while True:
                await self._has_changed.wait()
                self._has_changed = trio.Event()
                self.compare()
                self._send_heartbeats()
        finally:
            clock.on_step = None

    def _on_change(self) -> None:
        self._has_changed.set()
