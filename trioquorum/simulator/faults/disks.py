"""Disk faults: latency, hangs, errors, lack of space and corruption."""

from collections.abc import Callable
from copy import copy
from random import Random
from typing import Final

import trio

from trioquorum.events import Event, LearnerSynced
from trioquorum.server.storage.completeness import COMPLETE_FILE
from trioquorum.server.storage.epochs import ACCEPTED_EPOCH_FILE, CURRENT
from trioquorum.server.storage.memory_disk import FREE_BYTES
from trioquorum.simulator.nemesis import Nemesis
from trioquorum.simulator.plan import Fault
from trioquorum.testing.sim_disk import SimDisk
from trioquorum.zab.quorum import QuorumConfig

STALL_S: Final = 1.5
"""Extra flush latency of all disks but one, so that nothing is committed meanwhile."""
LINK_DELAY_S: Final = 0.1
"""Link latency of the follower: whatever it sent this recently is lost when its link breaks."""
ZEROED_SHARE: Final = 0.5
"""The share of ``flipped_bit`` faults that zero an extent instead."""
BULK_LOSS_SHARE: Final = 0.15
"""The share of ``lost_file`` faults that remove the log directory, and of those that remove all data files."""

Hit = Callable[[SimDisk, Random], object]
"""Damages a disk, and returns a description of the damage, or None if there was nothing to damage."""


async def slow_disk(nemesis: Nemesis, fault: Fault) -> None:
    """Add latency and occasional stalls to the flushes of one disk."""
    peer = nemesis.peer(fault.a)
    latency_s = 0.01 * 300 ** (fault.size)
    nemesis.begin(fault, f"peer {peer}: flushes take up to {latency_s:.3f} s")
    faults = nemesis.disk_faults[peer]
    faults.flush_extra_s, faults.stall_rate, faults.stall_s = latency_s, fault.b / 20, 10 * latency_s
    await nemesis.last(fault)
    faults.flush_extra_s = faults.stall_rate = 0.0


async def hung_disk(nemesis: Nemesis, fault: Fault) -> None:
    """Make all flushes of one disk hang."""
    peer = nemesis.peer(fault.a)
    nemesis.begin(fault, f"peer {peer}")
    nemesis.disk_faults[peer].hangs = True
    try:
        await nemesis.last(fault)
    finally:  # Also after a failed run: a peer cannot stop while its flush hangs.
        nemesis.disk_faults[peer].hangs = False


async def failed_flush(nemesis: Nemesis, fault: Fault) -> None:
    """Fail the next flush of one disk, which must stop its peer."""
    peer = nemesis.peer(fault.a)
    nemesis.begin(fault, f"peer {peer}: the next flush fails")
    nemesis.failing.add(peer)
    nemesis.disk_faults[peer].fail_rate = 1.0
    await nemesis.last(fault)
    nemesis.disk_faults[peer].fail_rate = 0.0


async def full_disk(nemesis: Nemesis, fault: Fault) -> None:
    """Leave a disk almost no free space: its peer must refuse writes or wait, and recover on its own."""
    peer = nemesis.peer(fault.a)
    free_bytes = int(4096 * fault.size)
    nemesis.begin(fault, f"peer {peer}: {free_bytes} bytes are left")
    used = sum(map(len, nemesis.disk(peer).files.values()))
    nemesis.disk_faults[peer].capacity_bytes = used + free_bytes
    await nemesis.last(fault)
    nemesis.disk_faults[peer].capacity_bytes = FREE_BYTES


async def flipped_bit(nemesis: Nemesis, fault: Fault) -> None:
    """Flip one bit or zero an extent of a log or snapshot while the peer is down, on any minority of the disks."""
    hit = SimDisk.flip_bit if fault.b < 1 - ZEROED_SHARE else SimDisk.zero_extent
    await _damage(nemesis, fault, hit, overlaps=True)


async def lost_file(nemesis: Nemesis, fault: Fault) -> None:
    """Delete a log or a snapshot while the peer is down; sometimes the whole log directory, or all of both kinds."""
    if fault.b < 1 - 2 * BULK_LOSS_SHARE:
        await _damage(nemesis, fault, SimDisk.lose_file)
    else:
        lose = SimDisk.lose_data_files if fault.b < 1 - BULK_LOSS_SHARE else SimDisk.lose_log_directory
        await _damage(nemesis, fault, lambda disk, _: lose(disk))


async def _damage(nemesis: Nemesis, fault: Fault, hit: Hit, *, overlaps: bool = False) -> None:
    """Power a peer off, damage its disk and restart it, whichever other peers are down or behind.

    Other peers may be damaged already only with ``overlaps``, and only if the intact ones remain a quorum. So every
    acknowledged write is still on some disk. The guarantee also assumes that the servers without any record of a write
    are not a quorum by themselves, so a voter that is one loses no transaction (guarantees.md, Lost disks).
    """
    peer = nemesis.peer(fault.a)
    configs = _known_configs(nemesis)
    leaves_quorum = all(it.contains_quorum(it.voters - nemesis.damaged - {peer}) for it in configs)
    may_overlap = overlaps and leaves_quorum and peer not in nemesis.damaged
    is_only_voter = not nemesis.changing and all(it.voters <= {peer} for it in configs)
    if (nemesis.damaged and not may_overlap) or not (is_replicated(nemesis, peer) or is_only_voter):
        return
    ensemble = nemesis.ensemble
    nemesis.damaged.add(peer)
    if ensemble.peers[peer].running:
        nemesis.power_off(peer)
    if ensemble.peers[peer].running:
        nemesis.damaged.discard(peer)
        return
    await ensemble.wait_down(peer)
    is_quorum = is_only_voter or any(it.contains_quorum({peer}) for it in configs)
    damage = None if is_quorum and _loses_data(nemesis, peer, hit) else hit(nemesis.disk(peer), nemesis.rng)
    if damage is None:
        nemesis.begin(fault, f"peer {peer} only loses power")
        nemesis.damaged.discard(peer)
    else:
        nemesis.begin(fault, f"peer {peer}: {damage}")
        nemesis.ever_damaged.add(peer)
        disk = nemesis.disk(peer)
        lost_log_when_new = COMPLETE_FILE not in disk.files and not _any_server_has_data(nemesis)
        if lost_log_when_new or (not leaves_quorum and not disk.can_start()):
            # No quorum with data can vouch for a leader without this peer, so its repair may need an operator.
            nemesis.replace_disk(peer)
        ensemble.safety.wiped(peer)
        nemesis.allow_empty_disk_vote(peer)
    await nemesis.revive(peer, 0.0)
    while ensemble.peers[peer].established is None:
        await trio.sleep(1)  # It may crash several times before it is repaired.
    nemesis.damaged.discard(peer)


def _any_server_has_data(nemesis: Nemesis) -> bool:
    """Return False for a new ensemble, whose servers cannot tell whether a lost log held transactions."""
    return any(nemesis.disk(it).epoch(CURRENT) or nemesis.disk(it).logged_zxid() for it in nemesis.begun())


def _loses_data(nemesis: Nemesis, peer: int, hit: Hit) -> bool:
    """Return True if ``hit`` would cost a stopped peer a transaction. This tries it on a copy of the disk."""
    disk = nemesis.disk(peer)
    trial = disk.copy()
    hit(trial, copy(nemesis.rng))
    return not trial.can_start() or trial.logged_zxid() < disk.logged_zxid()


def _known_configs(nemesis: Nemesis) -> list[QuorumConfig]:
    """Return every membership that any peer knows, running or not."""
    peers = nemesis.ensemble.peers
    return [config for it in nemesis.begun() for config in (*peers[it].configs, *peers[it].former)]


def is_replicated(nemesis: Nemesis, peer: int) -> bool:
    """Return False if the peer may hold the only copy of an acknowledged write, whose loss no protocol can prevent."""
    peers, begun = nemesis.ensemble.peers, nemesis.begun()
    if nemesis.changing or any(len(peers[it].configs) > 1 for it in begun):
        return False  # During a change of members, its ACK may have decided a change that no other peer knows of yet.
    known = _known_configs(nemesis)
    others = [nemesis.disk(it) for it in sorted({voter for config in known for voter in config.voters} - {peer})]
    decides_alone = "oracle_path" in nemesis.plan.settings or any(it.contains_quorum({peer}) for it in known)
    if others and not decides_alone:
        return True
    mine = nemesis.disk(peer)
    return bool(others) and all(
        other.logged_zxid() >= mine.logged_zxid()
        and all((other.epoch(name) or 0) >= (mine.epoch(name) or 0) for name in (ACCEPTED_EPOCH_FILE, CURRENT))
        for other in others
    )


async def void_promise(nemesis: Nemesis, fault: Fault) -> None:
    """Make the only follower that has logged a proposal reconnect before that proposal is committed.

    In every second case the leader's disk works as well. The follower may then have replied to its clients while its
    last ACK is lost with the link. Either way its log must not be truncated (quorum-protocol §27).
    """
    ensemble, leader = nemesis.ensemble, nemesis.ensemble.leader()
    followers = [peer for peer, it in ensemble.peers.items() if it.established and it.established.role == "follower"]
    if leader is None or not followers:
        return
    quick = followers[int(fault.a * len(followers))]
    answers = fault.size >= 0.5
    nemesis.begin(fault, f"follower {quick} of leader {leader}{', which answers' if answers else ''}")
    others = [peer for peer in nemesis.begun() if peer != quick and not (answers and peer == leader)]
    if answers:
        nemesis.network.delay_one_way(nemesis.node(quick), nemesis.node(leader), LINK_DELAY_S)

    def watch(_: int, event: Event) -> None:
        if isinstance(event, LearnerSynced) and event.learner == quick:
            nemesis.disk_faults[quick].flush_extra_s = STALL_S

    stop = ensemble.subscribe(watch)
    try:
        for peer in others:
            nemesis.disk_faults[peer].flush_extra_s = STALL_S
        await trio.sleep(STALL_S * (0.1 + 0.3 * fault.b))
        nemesis.network.break_links(nemesis.node(leader), nemesis.node(quick))
        if answers:
            nemesis.network.delay_one_way(nemesis.node(quick), nemesis.node(leader), nemesis.plan.delay_s)
        await trio.sleep(2 * STALL_S)
    finally:
        stop()
        for peer in (quick, *others):
            nemesis.disk_faults[peer].flush_extra_s = 0.0
