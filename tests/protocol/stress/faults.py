"""The faults of the stress: which peers run together, and where a synchronization is interrupted."""

from collections import defaultdict
from contextlib import suppress
from itertools import combinations

import trio
from msgspec.structs import replace

from trioquorum import events
from trioquorum.errors import DiskFailed, LinkClosed, PeerProtocolError
from trioquorum.testing.network import QUORUM_PORT
from trioquorum.wire.quorum import PacketType, decode_packets


class Interruption:
    """The plan to interrupt the first synchronization that begins in one of ``modes``.

    It fires after ``flushes`` flushes of the learner. With ``drops_new_leader``, the link closes instead of delivering
    NEWLEADER, and the interruption fires when the learner has left its role.
    """

    def __init__(self, rng):
        self.flushes = rng.choice((0, 1, 1, 2, 2, 3, 3, 4, 5, 6))
        self.modes = rng.choice((("SNAP", "TRUNC"), ("SNAP", "TRUNC", "DIFF"), ("SNAP", "TRUNC", "DIFF")))
        self.drops_new_leader = rng.random() < 0.45
        victims = ("master", "master", "both", "link")
        self.victims = rng.choice(victims if self.drops_new_leader else (*victims, "learner", "both"))
        self.master = self.learner = None
        self.has_fired = False


class Nemesis:
    """Powers peers off, isolates them, and fires the ``interruption``, which cancels the scope ``waiting``.

    ``active`` holds the peers that run and are connected to each other.
    """

    def __init__(self, ensemble, rng, trace):
        self.active = set()
        self.interruption = None
        self.waiting = trio.CancelScope()
        self._ensemble = ensemble
        self._peers = ensemble.peers
        self._network = ensemble.network
        self._rng = rng
        self._trace = trace
        self._isolation_rate = rng.choice((0.0, 0.3, 0.7))
        self._forced_snapshot_rate = rng.choice((0.0, 0.0, 0.5))
        self._isolated = set()
        self._admin_scopes = defaultdict(list)

    @property
    def has_interrupted(self):
        return self.interruption is not None and self.interruption.has_fired

    def node_pairs(self, ids):
        return list(combinations([self._peers[peer].node for peer in sorted(ids)], 2))

    # Interrupting a synchronization

    def on_event(self, peer, event):
        if (plan := self.interruption) is None:
            return
        if isinstance(event, events.LearnerSyncing) and plan.learner is None and event.mode in plan.modes:
            plan.master, plan.learner = peer, event.learner
        elif isinstance(event, events.StateChanged) and plan.drops_new_leader and plan.learner == peer:
            self._fire(plan)

    def on_frame(self, nodes, port, dialler_sends, frame):
        plan = self.interruption
        if plan is None or plan.learner is None or not plan.drops_new_leader or port != QUORUM_PORT or dialler_sends:
            return
        if nodes[0] == self._peers[plan.learner].node and _has_new_leader(frame):
            raise LinkClosed("the link broke before NEWLEADER")

    def on_flush(self, disk):
        plan = self.interruption
        if plan is None or plan.learner is None or plan.drops_new_leader or disk.crashed:
            return
        if disk is self._peers[plan.learner].disk:
            plan.flushes -= 1
            if plan.flushes < 0:
                self._fire(plan)

    def _fire(self, plan):
        if plan.has_fired:
            return
        plan.has_fired = True
        self._trace(f"interrupt the synchronization of {plan.learner}")
        if plan.victims == "link":
            self._isolate(plan.master)
        if plan.victims in ("master", "both"):
            self.power_off(plan.master)
        if plan.victims in ("learner", "both"):
            self.power_off(plan.learner)
        self.waiting.cancel()

    # Choosing the active peers

    async def connect(self, members):
        """Run exactly the peers ``members`` together. The others are down, or isolated with their memory intact."""
        self._trace(f"connect {sorted(members)}")
        for peer in sorted(self.active - members):
            self.remove(peer)
        self._isolated -= members
        for a, b in self.node_pairs(self._peers.keys() - self._isolated):
            if not self._network.connected(a, b):
                self._network.break_links(a, b)
                self._network.heal(a, b)
        stopped = [self._peers[peer] for peer in sorted(members) if not self._peers[peer].running]
        for peer in stopped:
            if peer.begun:
                await self._ensemble.wait_down(peer.id)
            peer.config = replace(peer.config, force_snapshot_sync=self._rng.random() < self._forced_snapshot_rate)
        self.active = set(members)
        if stopped:
            await self._ensemble.start(*(peer.id for peer in stopped))

    def remove(self, peer):
        """Either isolate ``peer`` or power it off."""
        if self._rng.random() < self._isolation_rate:
            self._isolate(peer)
        else:
            self.power_off(peer)

    def power_off(self, peer):
        self.active.discard(peer)
        if self._peers[peer].running:
            self._trace(f"power off {peer}")
            self._ensemble.power_off(peer)
            for scope in self._admin_scopes.pop(peer, ()):
                scope.cancel()

    def _isolate(self, peer):
        self._trace(f"isolate {peer}")
        self.active.discard(peer)
        self._isolated.add(peer)
        for other in sorted(self._peers.keys() - {peer}):
            self.cut((peer, other))

    def cut(self, ids):
        """Cut and close all links among the peers ``ids``."""
        for a, b in self.node_pairs(ids):
            self._network.cut(a, b)
            self._network.break_links(a, b)

    async def take_admin_snapshot(self, peer):
        """Take a snapshot as the admin port does. Unlike the scheduler's snapshot, it outlives the peer's role."""
        if self._peers[peer].running and self._peers[peer].established:
            self._trace(f"take an admin snapshot on {peer}")
            with trio.CancelScope() as scope, suppress(DiskFailed):
                self._admin_scopes[peer].append(scope)
                await self._peers[peer].database.take_snapshot()


def _has_new_leader(frame):
    with suppress(PeerProtocolError):  # The frames of a snapshot are not packets.
        return any(packet.type == PacketType.NEWLEADER for packet in decode_packets(frame))
    return False
