"""Injects the faults of a plan, using the functions of ``trioquorum.simulator.faults``, and heals them afterwards."""

import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, TypeVar

import msgspec
import trio

from trioquorum.errors import DiskFailed, StorageError, leaves
from trioquorum.events import DamageFound, Event
from trioquorum.invariants import invariant
from trioquorum.server.storage.memory_disk import FREE_BYTES
from trioquorum.server.storage.provenance import INITIALIZE_MARKER
from trioquorum.simulator.faulty_links import LinkFaults
from trioquorum.simulator.history import ClientHistory
from trioquorum.simulator.plan import CLIENTS, Fault, Plan
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.testing.network import SimulatedNetwork
from trioquorum.testing.peer import Life
from trioquorum.testing.retention_model import data_files
from trioquorum.testing.seeded import NODE, schedule
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum.transport import Address
from trioquorum.zab.leader_placement import STALLS
from trioquorum.zab.standing import may_repair

T = TypeVar("T")

NON_DISCONNECTING: Final = ("stand_still", "clock_jump")
"""Faults that never disconnect a running peer from its clients or from other peers."""

AFTEREFFECT_S: Final = 15.0
"""For this long after a fault between peers, a leader may expire a session whose heartbeats did not reach it."""

HANDOVER_POLL_S: Final = 2.0
"""Time for a slow leader to query its followers before a handover."""

NEMESIS_PEER_ID: Final = 0
"""The peer id under which faults appear in the trace."""

REVIVE_S: Final = 1.0
LEADER_SHARE: Final = 0.4
POWER_CUT_SHARE: Final = 0.3
"""Probability that a peer stopped by a disk error also loses power before it restarts."""


class Nemesis:
    """Injects the faults of ``plan`` into an ensemble.

    ``disk_faults`` holds the fault settings of each peer's disks, which ``new_disk`` creates; ``counts`` tallies the
    injected faults. ``failed`` is the callback for ``open_ensemble``: it restarts peers that stop on a disk error.

    The checkers read these times:

    - ``first_fault_at``: the start of the first fault.
    - ``first_disconnecting_fault_at``: the start of the first fault that may block a client's heartbeats.
    - ``still``: the intervals in which the leader was paused.
    - ``thawed_at``: the end of each peer's last pause.
    - ``detected_by``: when peers will have detected every dead link.
    - ``peer_faults_effective_until``: until then, client activity at a follower may not have reached the leader.
    - ``ended_at``: when the last fault of each kind ended; ``lasting`` holds the faults that are still active.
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
        self.links = LinkFaults()
        self.rng = random.Random(f"nemesis/{plan.seed}")
        self._power_cut_rng = random.Random(f"powers/{plan.seed}")
        self.ensemble: MemoryEnsemble
        self.history: ClientHistory  # records the clients that faults bring
        self._nursery: trio.Nursery
        self.failing: set[int] = set()  # peers whose disks may return errors
        self.damaged: set[int] = set()  # peers that lost data that the others still have
        self.ever_damaged: set[int] = set()
        self.changing = False  # a change of the server lists is in progress
        self.frozen: set[int] = set()
        self.on_process_change: Callable[[int, str], None] = lambda peer, state: None
        self.clock_skew_ms = 0  # upper bound on the skew caused by clock jumps
        self.first_fault_at = self.first_disconnecting_fault_at = math.inf
        self.detected_by = self.peer_faults_effective_until = 0.0
        self.still: list[tuple[float, float]] = []
        self.thawed_at: dict[int, float] = {}
        self.lasting: set[Fault] = set()
        self.ended_at: dict[str, float] = {}
        self._freezes: dict[int, list[float]] = {}  # start times of each peer's pauses

    async def run(self, ensemble: MemoryEnsemble) -> None:
        """Inject every fault at its planned time, until cancelled."""
        self.ensemble = ensemble
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for fault in self.plan.faults:
                nursery.start_soon(self._inject, fault, began, name=f"strike {fault.kind}")
            await trio.sleep_forever()

    async def calm(self, late: trio.Nursery) -> None:
        """Heal all faults after ``run`` was cancelled: start every peer, and repair every link and disk.

        A peer that only now detects damaged data is restarted in the nursery ``late``.
        """
        plan, ids = self.plan, {peer.node: peer.id for peer in self.ensemble.peers.values()}
        self.network.heal_all()
        for node in self._nodes():
            for other in self._nodes():
                if node < other:
                    self.network.delay(node, other, plan.delay_between(ids.get(node, 0), ids.get(other, 0)))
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
        """Return whether a peer was allowed to stop with ``error``; if so, schedule its restart."""
        peer = life.peer
        causes = list(leaves(error))
        if peer.id in self.damaged:
            # A peer must start and repair itself, unless it is a quorum alone and its data is really gone.
            repairs = all(may_repair(peer.id, config) for config in peer.configs)
            excused = peer.id in self.failing or not (repairs or _sim_disk(life).can_start())
            expected = excused and all(isinstance(cause, StorageError) for cause in causes)
        else:
            expected = peer.id in self.failing and all(isinstance(cause, DiskFailed) for cause in causes)
        if not expected:
            return False
        self.tell("stopped", f"peer {peer.id}: {causes[0]}")
        self.counts["peers stopped by their disks"] += 1
        if peer.running:
            peer.end()
        # Usually only the process exits, and its successor still sees the unflushed page cache.
        if self._power_cut_rng.random() < POWER_CUT_SHARE:
            peer.disk = life.disk.crash(0)
        if peer.id in self.damaged and all(config.voters - {peer.id} for config in peer.configs):
            # Like an operator, wipe a peer that refuses to start: the others have all the data.
            self.replace_disk(peer.id)
            self.allow_empty_disk_vote(peer.id)
            self.ensemble.safety.wiped(peer.id)
        dying = NODE.set("")  # A task started from the peer's own task would be frozen with the peer.
        self._nursery.start_soon(self.revive, peer.id, REVIVE_S)
        NODE.reset(dying)
        return True

    def check_damage_report(self, peer: int, event: Event) -> None:
        """Check that a peer reports only injected damage. Its repair would hide any bug that corrupts files.

        Raises:
            InvariantViolation: the disk was never damaged, or the peer gave up data that it could have loaded.
        """
        if isinstance(event, DamageFound) and peer in self.ensemble.peers:
            by_scrub = self.ensemble.peers[peer].established is not None
            injected = peer in self.ever_damaged and (by_scrub or not self.disk(peer).can_start())
            invariant(injected, "CorruptLog and CorruptSnapshot need a disk fault", peer=peer, reason=event.reason)

    def replace_disk(self, peer: int) -> None:
        """Give a stopped peer an empty disk, so that it starts from the server list in its configuration file.

        Operators must update that file after a reconfiguration (resize.md). An outdated list is the harder test, so it
        is updated only if it makes the peer a quorum by itself, which would found a new ensemble, or if the peer could
        reach no member (``update_addresses``).
        """
        peers = self.ensemble.peers
        config, committed = peers[peer].config, peers[peer].configs[0]
        if committed.version and config.quorum_config().contains_quorum({peer}):
            roles = {peer: "observer"} | {sid: member.role for sid, member in committed.members.items()}
            specs = (msgspec.structs.replace(me, role=roles[it]) for it in sorted(roles) if (me := peers[it].config.me))
            peers[peer].config = msgspec.structs.replace(config, peers=tuple(specs))
        peers[peer].disk = self.new_disk(peer)
        self.counts["disks wiped"] += 1

    def update_addresses(self, peer: int) -> None:
        """Like an operator, update the other members' addresses in a stopped peer's file if all of them are outdated.

        A peer that has lost its stored membership learns the current one from any member that it can dial. With one
        current election address the file stays as it is, because an outdated list is the harder test.
        """
        peers = self.ensemble.peers
        config = peers[peer].config
        newest = max((it.configs for it in peers.values()), key=lambda known: (known[0].version, known[-1].version))
        members = {sid: member for sid, member in newest[0].members.items() if sid != peer}
        # A pending reconfiguration may be about to move or remove a member.
        staying = {it.election for it in members.values()} & {it.election for it in newest[-1].members.values()}
        if any(str(spec.election) in staying for spec in config.peers):
            return
        specs = (
            msgspec.structs.replace(spec, quorum=Address.parse(member.quorum), election=Address.parse(member.election))
            if (member := members.get(spec.id))
            else spec
            for spec in config.peers
        )
        peers[peer].config = msgspec.structs.replace(config, peers=tuple(specs))

    def allow_empty_disk_vote(self, peer: int) -> None:
        """Like an operator, let a peer with an empty disk vote if the others have no quorum without it."""
        disk, configs = self.disk(peer), self.ensemble.peers[peer].configs
        if not data_files(disk.files) and not all(it.contains_quorum(it.voters - {peer}) for it in configs):
            disk.files[INITIALIZE_MARKER] = bytearray()

    # Choosing targets

    def peer(self, draw: float) -> int:
        """Map a random number to a peer, with a bias towards the leader, where faults hurt most."""
        ids = self.begun()
        leader = self.ensemble.leader()
        if leader is not None and draw < LEADER_SHARE:
            return leader
        return ids[int((draw - LEADER_SHARE) / (1 - LEADER_SHARE) * len(ids)) % len(ids)]

    def pair(self, fault: Fault) -> tuple[int, int] | None:
        """Choose two peers for a fault, the first like ``peer``; None if there is only one."""
        one = self.peer(fault.a)
        others = [peer for peer in self.begun() if peer != one]
        return (one, chosen(others, fault.b)) if others else None

    def begun(self) -> list[int]:
        """Return the peers that were ever started; faults spare those that have not joined yet."""
        return [peer.id for peer in self.ensemble.peers.values() if peer.begun]

    def node(self, peer: int) -> str:
        """Return a peer's node name in the simulated network."""
        return self.ensemble.peers[peer].node

    def _nodes(self) -> list[str]:
        return [peer.node for peer in self.ensemble.peers.values()] + self.client_nodes

    def disk(self, peer: int) -> SimDisk:
        """Return a peer's simulated disk."""
        disk = self.ensemble.peers[peer].disk
        assert isinstance(disk, SimDisk)
        return disk

    def tell(self, fault: str, what: str) -> None:
        """Add a fault event to the trace."""
        self.ensemble.tell(NEMESIS_PEER_ID, FaultInjected(fault=fault, what=what))

    # Injecting

    async def _inject(self, fault: Fault, began: float) -> None:
        await trio.sleep_until(began + fault.at_s)
        try:
            await self._injectors[fault.kind](self, fault)
        finally:
            if fault in self.lasting:
                self.lasting.remove(fault)
                self.ended_at[fault.kind] = trio.current_time()

    def begin(self, fault: Fault, what: str) -> None:
        """Record the start of a fault in the counters and the trace."""
        now = trio.current_time()
        self.first_fault_at = min(self.first_fault_at, now)
        if fault.kind not in NON_DISCONNECTING:
            self.first_disconnecting_fault_at = min(self.first_disconnecting_fault_at, now)
        if fault.kind not in CLIENTS:
            self.peer_faults_effective_until = max(
                self.peer_faults_effective_until, now + fault.lasts_s + AFTEREFFECT_S
            )
        self.lasting.add(fault)
        self.counts[fault.kind] += 1
        self.tell(fault.kind, what)

    async def last(self, fault: Fault) -> None:
        """Wait for the duration of a fault, then trace its end."""
        await trio.sleep(fault.lasts_s)
        self.tell(fault.kind, "is over")

    def freeze(self, peer: int) -> None:
        """Pause all tasks of a peer, like SIGSTOP."""
        self.frozen.add(peer)
        self.on_process_change(peer, "paused")
        self._freezes.setdefault(peer, []).append(trio.current_time())
        schedule().freeze(self.node(peer))

    def thaw(self, peer: int) -> None:
        """Resume a paused peer."""
        if peer in self.frozen:
            self.frozen.discard(peer)
            self.on_process_change(peer, "resumed")
            schedule().thaw(self.node(peer))
            began, now = self._freezes[peer], trio.current_time()
            self.thawed_at[peer] = now
            if len(began) >= STALLS:
                # The peer expects further pauses for as long again, and may hand over leadership meanwhile.
                self.detected_by = max(self.detected_by, 2 * now - began[0] + HANDOVER_POLL_S)

    async def hold(self, peer: int, lasts_s: float) -> None:
        """Pause a peer for ``lasts_s``, unless it is down or already paused."""
        stops = self.ensemble.peers[peer].running and peer not in self.frozen
        try:
            if stops:
                self.freeze(peer)
            await trio.sleep(lasts_s)
        finally:
            if stops:
                self.thaw(peer)

    def power_off(self, peer: int) -> None:
        """Cut a peer's power, if it is running."""
        if self.ensemble.peers[peer].running:
            self.ensemble.power_off(peer)
            self.on_process_change(peer, "off")
            # Unpause the peer, so that its cancelled tasks can finish.
            self.thaw(peer)

    async def revive(self, peer: int, after_s: float) -> None:
        """Restart a stopped peer after ``after_s``, unless another fault has already done so."""
        await trio.sleep(after_s)
        if not self.ensemble.peers[peer].running and self.ensemble.peers[peer].begun:
            await self.ensemble.wait_down(peer)
        if not self.ensemble.peers[peer].running:
            self.disk_faults[peer].fail_rate = 0.0
            if peer in self.damaged:
                self.update_addresses(peer)
            await self.ensemble.start(peer)


class FaultInjected(Event, frozen=True, tag="struck"):
    """A fault began or ended."""

    level = "warning"
    fault: str
    what: str


def find_leader(ensemble: MemoryEnsemble) -> int | None:
    """Return the server that orders writes, if any: the newest leader, or a serving standalone server."""
    term = ensemble.peers[1].established
    return term.leader if term is not None and term.role == "standalone" else ensemble.leader()


def chosen(items: Sequence[T], share: float) -> T:
    """Return the item at the fraction ``share`` of the sequence; both 0 and 1 are valid."""
    return items[min(int(share * len(items)), len(items) - 1)]


def _sim_disk(life: Life) -> SimDisk:
    assert isinstance(life.disk, SimDisk)
    return life.disk
