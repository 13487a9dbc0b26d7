"""Carries out the faults of a plan, each by its function of ``trioquorum.simulator.faults``, and takes them back."""

import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, TypeVar

import trio

from trioquorum.errors import DiskFailed, StorageError, leaves
from trioquorum.events import Event
from trioquorum.simulator.plan import CLIENTS, Fault, Plan
from trioquorum.storage.memory_disk import FREE_BYTES
from trioquorum.storage.provenance import MARKER
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.testing.network import SimulatedNetwork
from trioquorum.testing.peer import Life
from trioquorum.testing.retention_model import data_files
from trioquorum.testing.seeded import NODE, schedule
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum.zab.leader_placement import STALLS

T = TypeVar("T")

NON_DISCONNECTING: Final = ("stand_still", "clock_jump")
"""Faults by which no peer that is at work loses a client, or another peer."""

AFTEREFFECT_S: Final = 15.0
"""So long after a fault between peers a leader may still take a client for silent whose server it did not hear."""

HANDOVER_POLL_S: Final = 2.0
"""For a leader that steps aside to ask its followers."""

FAULTS_PEER: Final = 0
"""A fault's peer in the trace: none."""

REVIVE_S: Final = 1.0
LEADER_SHARE: Final = 0.4
POWER_CUT_SHARE: Final = 0.3
"""How often a peer that its disk made stop is without power as well before it starts again."""


class Nemesis:
    """Strikes an ensemble as ``plan`` says.

    ``disk_faults`` are those of each peer's disks, which ``new_disk`` makes; ``counts`` is what was done. ``failed`` is
    for ``open_ensemble``: peers stop by themselves when a disk fails them, and are started again.

    ``first_fault_at`` is when the first strike began, ``first_disconnecting_fault_at`` the first that may keep a client from being heard;
    ``still`` is when the leader did nothing, from when to when. By ``detected_by`` peers have found every link dead that
    is. Until ``peer_faults_felt_until`` a leader may not have heard of clients what their servers did. ``lasting`` are the
    strikes that have begun and not ended, ``ended_at`` is when the last one of each kind ended.
    """

    def __init__(
        self,
        plan: Plan,
        disk_faults: Mapping[int, DiskFaults],
        counts: Counter[str],
        new_disk: Callable[[int], SimDisk],
        network: SimulatedNetwork,
        faults: "Mapping[str, Callable[[Nemesis, Fault], Awaitable[None]]]",
    ) -> None:
        self.client_nodes: list[str] = []
        self.plan = plan
        self.disk_faults = disk_faults
        self.counts = counts
        self.new_disk = new_disk
        self._injectors = faults
        self.network = network
        self.rng = random.Random(f"nemesis/{plan.seed}")
        self._powers = random.Random(f"powers/{plan.seed}")
        self.ensemble: MemoryEnsemble
        self._nursery: trio.Nursery
        self.failing: set[int] = set()  # their disks may fail them
        self.damaged: set[int] = set()  # they lost data, and others have all of it
        self.ever_damaged: set[int] = set()
        self.changing = False  # the servers in the operators' files
        self.frozen: set[int] = set()
        self.clocks_differ_ms = 0  # at most, by what they were set to
        self.first_fault_at = self.first_disconnecting_fault_at = math.inf
        self.detected_by = self.peer_faults_felt_until = 0.0
        self.still: list[tuple[float, float]] = []
        self.lasting: set[Fault] = set()
        self.ended_at: dict[str, float] = {}
        self._freezes: dict[int, list[float]] = {}  # when each began, by peer

    async def run(self, ensemble: MemoryEnsemble) -> None:
        """Carry out every strike at its time, until cancelled."""
        self.ensemble = ensemble
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for fault in self.plan.faults:
                nursery.start_soon(self._carry_out, fault, began, name=f"strike {fault.kind}")
            await trio.sleep_forever()

    async def calm(self, late: trio.Nursery) -> None:
        """Take everything back, once ``run`` was cancelled: every peer runs, every link works, every disk is sound.

        A peer that only now finds its data damaged is started again in ``late``.
        """
        plan = self.plan
        self.network.heal_all()
        for node in self._nodes():
            for other in self._nodes():
                if node < other:
                    self.network.delay(node, other, plan.delay_s)
                    self.network.bandwidth(node, other, None)
                    self.network.break_at(node, other, 0.0, random=self.rng)
        for peer in sorted(self.frozen):
            self.thaw(peer)
        for faults in self.disk_faults.values():
            faults.flush_extra_s = faults.stall_rate = faults.fail_rate = 0.0
            faults.capacity_bytes, faults.hangs = FREE_BYTES, False
        self.tell("calm", "all faults end")
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for peer in self.begun():
                nursery.start_soon(self.revive, peer, 0.0)
        self._nursery = late

    def failed(self, life: Life, error: Exception) -> bool:
        """Whether a peer may stop for this reason; it is started again later."""
        peer = life.peer
        causes = list(leaves(error))
        if peer.id in self.damaged:
            # Who could have started must: an operator would wipe data that were all there.
            excused = peer.id in self.failing or not _disk_of(life).can_start()
            expected = excused and all(isinstance(cause, StorageError) for cause in causes)
        else:
            expected = peer.id in self.failing and all(isinstance(cause, DiskFailed) for cause in causes)
        if not expected:
            return False
        self.tell("stopped", f"peer {peer.id}: {causes[0]}")
        self.counts["peers stopped by their disks"] += 1
        if peer.running:
            peer.end()
        # Most often the process alone ended, and the next one finds what the machine has in memory.
        if self._powers.random() < POWER_CUT_SHARE:
            peer.disk = life.disk.crash(0)
        if peer.id in self.damaged:
            # What an operator does with a peer that refuses to start: its data goes, the others have everything.
            peer.disk = self.new_disk(peer.id)
            self.vouch_for_empty(peer.id)
            self.ensemble.safety.wiped(peer.id)
            self.counts["disks wiped"] += 1
        dying = NODE.set("")  # A task that the peer's own task starts would be frozen with the peer.
        self._nursery.start_soon(self.revive, peer.id, REVIVE_S)
        NODE.reset(dying)
        return True

    def vouch_for_empty(self, peer: int) -> None:
        """What an operator does with a disk without data: the peer may vote if the others have no quorum without it."""
        disk, configs = self.disk(peer), self.ensemble.peers[peer].configs
        if not data_files(disk.files) and not all(it.contains_quorum(it.voters - {peer}) for it in configs):
            disk.files[MARKER] = bytearray()

    # Choosing

    def peer(self, draw: float) -> int:
        """A peer; often the leader, where faults hurt most."""
        ids = self.begun()
        leader = self.ensemble.leader()
        if leader is not None and draw < LEADER_SHARE:
            return leader
        return ids[int((draw - LEADER_SHARE) / (1 - LEADER_SHARE) * len(ids)) % len(ids)]

    def pair(self, fault: Fault) -> tuple[int, int] | None:
        """Two peers, the first like ``peer``; None if there is only one."""
        one = self.peer(fault.a)
        others = [peer for peer in self.begun() if peer != one]
        return (one, chosen(others, fault.b)) if others else None

    def begun(self) -> list[int]:
        """Every peer that was ever started: what is not yet part of anything is left alone."""
        return [peer.id for peer in self.ensemble.peers.values() if peer.begun]

    def node(self, peer: int) -> str:
        """A peer's name in the network."""
        return self.ensemble.peers[peer].node

    def _nodes(self) -> list[str]:
        return [peer.node for peer in self.ensemble.peers.values()] + self.client_nodes

    def disk(self, peer: int) -> SimDisk:
        """A peer's disk."""
        disk = self.ensemble.peers[peer].disk
        assert isinstance(disk, SimDisk)
        return disk

    def tell(self, fault: str, what: str) -> None:
        """Put a line into the trace."""
        self.ensemble.tell(FAULTS_PEER, FaultInjected(fault=fault, what=what))

    # Carrying out

    async def _carry_out(self, fault: Fault, began: float) -> None:
        await trio.sleep_until(began + fault.at_s)
        try:
            await self._injectors[fault.kind](self, fault)
        finally:
            if fault in self.lasting:
                self.lasting.remove(fault)
                self.ended_at[fault.kind] = trio.current_time()

    def begin(self, fault: Fault, what: str) -> None:
        """Count a strike and tell of it."""
        now = trio.current_time()
        self.first_fault_at = min(self.first_fault_at, now)
        if fault.kind not in NON_DISCONNECTING:
            self.first_disconnecting_fault_at = min(self.first_disconnecting_fault_at, now)
        if fault.kind not in CLIENTS:
            self.peer_faults_felt_until = max(self.peer_faults_felt_until, now + fault.lasts_s + AFTEREFFECT_S)
        self.lasting.add(fault)
        self.counts[fault.kind] += 1
        self.tell(fault.kind, what)

    async def last(self, fault: Fault) -> None:
        """Wait while a strike lasts."""
        await trio.sleep(fault.lasts_s)
        self.tell(fault.kind, "is over")

    def freeze(self, peer: int) -> None:
        """Let a peer take no step, as SIGSTOP does."""
        self.frozen.add(peer)
        self._freezes.setdefault(peer, []).append(trio.current_time())
        schedule().freeze(self.node(peer))

    def thaw(self, peer: int) -> None:
        """Let a frozen peer go on."""
        if peer in self.frozen:
            self.frozen.discard(peer)
            schedule().thaw(self.node(peer))
            began, now = self._freezes[peer], trio.current_time()
            if len(began) >= STALLS:
                # It expects the next standstill for as long again, and may give its leadership away meanwhile.
                self.detected_by = max(self.detected_by, 2 * now - began[0] + HANDOVER_POLL_S)

    async def hold(self, peer: int, lasts_s: float) -> None:
        """Let a peer stand still for this long, unless it is down or does so already."""
        stops = self.ensemble.peers[peer].running and peer not in self.frozen
        try:
            if stops:
                self.freeze(peer)
            await trio.sleep(lasts_s)
        finally:
            if stops:
                self.thaw(peer)

    def power_off(self, peer: int) -> None:
        """Cut a peer's power, if it runs."""
        if self.ensemble.peers[peer].running:
            self.ensemble.power_off(peer)
            # A machine without power is not frozen either: its tasks must take their last steps.
            self.thaw(peer)

    async def revive(self, peer: int, after_s: float) -> None:
        """Start a peer that is down, unless another fault does."""
        await trio.sleep(after_s)
        if not self.ensemble.peers[peer].running and self.ensemble.peers[peer].begun:
            await self.ensemble.wait_down(peer)
        if not self.ensemble.peers[peer].running:
            self.disk_faults[peer].fail_rate = 0.0
            await self.ensemble.start(peer)


class FaultInjected(Event, frozen=True, tag="struck"):
    """A fault begins, or ends."""

    level = "warning"
    fault: str
    what: str


def chosen(items: Sequence[T], share: float) -> T:
    """The item that ``share`` of the way, 0 to 1, falls on; both ends are drawn."""
    return items[min(int(share * len(items)), len(items) - 1)]


def _disk_of(life: Life) -> SimDisk:
    assert isinstance(life.disk, SimDisk)
    return life.disk
