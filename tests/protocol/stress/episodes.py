"""One run of the stress: a series of episodes on one ensemble.

Each episode connects a bare quorum. It prefers one whose leader will shorten another peer's log, or send uncommitted
proposals to a stale peer. A power loss or a partition may interrupt that synchronization. Otherwise the term may write,
take snapshots, compact or restore, and it usually ends with proposals that only one peer has logged. Many epochs have
no transaction, because a zxid cannot show a gap before the start of an epoch.
"""

from collections import Counter
from contextlib import suppress
from itertools import combinations
from random import Random
from types import SimpleNamespace

import pytest
import trio

from tests.protocol.recovery.disks import files_of
from tests.protocol.stress.audits import DirectoryCopy, audit_all
from tests.protocol.stress.client import Writer
from tests.protocol.stress.faults import Interruption, Nemesis
from tests.protocol.stress.reference import Reference, content, is_refused_truncation, paths_in
from tests.server.storage.kit import Stream
from trioquorum import events
from trioquorum.config import Settings
from trioquorum.errors import NotHandedOver, NotRestored
from trioquorum.limits import Limits
from trioquorum.server.storage import database
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.testing import open_ensemble, seeded
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum.wire.zxid import zxid_epoch
from trioquorum_transports.memory import MemoryNetwork

FIXED_SEEDS = range(24)
EPISODES = 12
NO_LEADER_S = 150
RUN_S_MAX = 5000


def run_seed(seed, *, traces=False):
    """Run the episodes of ``seed`` and audit the directories. Return the counts of what happened, or raise an error."""
    run = StressRun(seed, traces=traces)
    wait_flush_latency = SimDisk.wait_flush_latency

    async def report_flush(disk):
        run.nemesis.on_flush(disk)
        await wait_flush_latency(disk)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SimDisk, "wait_flush_latency", report_flush)
        if seed % 2:  # Every tree counts as large, so a server frees it before it loads another one.
            patch.setattr(database, "LARGE_TREE_BYTES", 0)
            patch.setattr(database, "gc", SimpleNamespace(collect=lambda: 0))  # This would take most of the time.
        seeded.run(seed, run.main, until_s=RUN_S_MAX)
        seeded.run(seed, audit_all, run.reference, run.copies, run.counts, Random(seed))
    return run.counts


class StressRun:
    """The episodes of one seed. ``copies`` collects the directories for the audits."""

    def __init__(self, seed, *, traces):
        self.reference = Reference()
        self.copies = []
        self.counts = Counter()
        self._seed = seed
        self._traces = traces
        self._rng = rng = Random(seed)
        self._voters = list(range(1, 6 if rng.random() < 0.1 else 4))
        self._observers = [len(self._voters) + 1] if rng.random() < 0.15 else []
        self._interruption_rate = rng.choice((0.15, 0.4))
        self._uncommitted_rate = rng.choice((0.6, 0.9))
        self._write_rate = rng.choice((0.3, 0.7))
        self._admin_snapshot_rate = rng.choice((0.0, 0.0, 0.5))
        self._restore_rate = rng.choice((0.0, 0.0, 0.0, 0.2))

    async def main(self):
        async with self._open_ensemble() as self._ensemble, trio.open_nursery() as self._nursery:
            self._peers = self._ensemble.peers
            self.nemesis = Nemesis(self._ensemble, self._rng, self._trace)
            self._writer = Writer(self._ensemble, self._rng)
            for a, b in self.nemesis.node_pairs(self._peers):
                self._ensemble.network.delay(a, b, 0.001)
            self._ensemble.subscribe(self._on_event)
            await self._synchronize(set(self._peers))
            for _ in range(EPISODES):
                await self._run_episode()
            leader = await self._synchronize(set(self._peers))
            await self._writer.write(await self._writer.connect(leader), 1)
            await trio.sleep(0.1)
            for peer in self._peers:
                self._copy_directory(peer)
            self._nursery.cancel_scope.cancel()

    def _open_ensemble(self):
        rng, network = self._rng, MemoryNetwork()
        network.sleep_with(seeded.Sleeper)
        network.tap = lambda nodes, port, sends, frame, _: self.nemesis.on_frame(nodes, port, sends, frame)
        settings = Settings(
            snapshot_size_factor=rng.choice((0.33, 0.33, 0.0, 0.0, -1.0)),
            tree_digests=rng.random() < 0.7,
            keep_connections=rng.random() < 0.5,
            purge_enabled=rng.random() < 0.7,
        )
        limits = Limits(
            snap_count=rng.choice((2, 4, 1000)),
            committed_log_txns_max=rng.choice((1, 1, 1, 2, 4)),
            snapshot_chunk_bytes=rng.choice((100, 100, 100_000)),
            scrub_bytes_per_s=0,
        )
        piece_s = rng.choice((0.0, 0.0, 0.002, 0.1))

        def new_disk(peer):
            faults = DiskFaults(torn_rate=0.5, done_rate=0.5, unfinished_rate=0.3, piece_s=piece_s)
            disk_rng = Random(f"{self._seed}/{peer}")
            return SimDisk(disk_rng, faults, Counter(), flush_latency_s=0.002, archive=self.reference.payloads)

        return open_ensemble(
            network,
            peers=len(self._voters),
            observers=len(self._observers),
            observer_masters=self._voters if self._observers and rng.random() < 0.6 else (),
            settings=settings,
            limits=limits,
            seed=self._seed,
            start=False,
            disk=new_disk,
        )

    def _trace(self, text):
        if self._traces:
            print(f"{trio.current_time():8.3f} {text}")

    def _on_event(self, peer, event):
        if self._traces:
            fields = ((name, getattr(event, name)) for name in event.__struct_fields__)
            values = " ".join(f"{name}={hex(value) if name.endswith('zxid') else value}" for name, value in fields)
            self._trace(f"  {peer} {type(event).__name__} {values}")
        if isinstance(event, events.LearnerSyncing):
            self.counts[event.mode] += 1
        elif is_refused_truncation(event):
            self.counts["refused TRUNC"] += 1
        self.nemesis.on_event(peer, event)
        self.reference.check_event(self._peers[peer], event)

    def _copy_directory(self, peer):
        server, reference = self._peers[peer], self.reference
        serving = server.database.last_zxid if server.established else None
        name = f"server {peer} at {trio.current_time():.3f} s"
        self.copies.append(DirectoryCopy(name, files_of(server), reference.committed, reference.zxids(), serving))

    def _happens(self, rate):
        return self._rng.random() < rate

    # Choosing a quorum and synchronizing it

    async def _run_episode(self):
        if self._happens(0.07):
            await self._transfer_history()
            return
        quorums = list(combinations(self._voters, len(self._voters) // 2 + 1))
        quorum = self._rng.choices(quorums, map(self._weight, quorums))[0]
        _, zxid = max(map(self._vote, quorum))
        members = {*quorum, *(self._observers if self._happens(0.5) else ())}
        leader = await self._synchronize(members, 0.8 if zxid > self.reference.committed else self._interruption_rate)
        if leader is not None and self._happens(0.7):
            await self._maintain(leader)
        if leader is not None and self._happens(self._write_rate):
            await self._writer.write(await self._writer.connect(leader), self._rng.randint(1, 4))
        if leader is not None and self._happens(0.2):
            leader = await self._join_late(leader)
        if leader is not None and self._happens(self._restore_rate):
            leader = await self._restore(leader)
        if leader is not None and self._ensemble.leader() == leader:
            await self._end_term(leader)
        await self._writer.disconnect()

    def _vote(self, peer):
        """Return the currentEpoch and the last zxid with which ``peer`` would vote."""
        disk = self._peers[peer].disk
        epoch, zxid = disk.epoch("currentEpoch") or 0, disk.logged_zxid()
        return (epoch if self._peers[peer].running else max(epoch, zxid_epoch(zxid))), zxid

    def _weight(self, quorum):
        """Return the weight of ``quorum`` in the random choice. The rarer its synchronization is, the higher."""
        votes, committed = [self._vote(peer) for peer in quorum], self.reference.committed
        epoch, zxid = max(votes)
        if any(other > zxid for _, other in votes):
            return 30  # The leader shortens another log.
        if zxid <= committed < max(self._vote(peer)[1] for peer in self._peers):
            return 5  # The leader discards the proposals of an absent peer.
        if any(other_epoch < epoch and other < zxid for other_epoch, other in votes):
            return 12 if zxid > committed else 4  # A stale peer gets the leader's history.
        return 2 if len(set(votes)) > 1 else 1

    async def _synchronize(self, members, interruption_rate=0.0):
        """Connect the peers ``members`` and return their leader, or None if the synchronization was interrupted."""
        self.nemesis.interruption = plan = Interruption(self._rng) if self._happens(interruption_rate) else None
        await self.nemesis.connect(members)
        leader = await self._wait_serving()
        if leader is None:
            await trio.sleep(self._rng.choice((0.01, 0.1, 3.0)))
            if not self._peers[plan.learner].running or self._peers[plan.learner].state == "looking":
                self._copy_directory(plan.learner)
        return leader

    async def _wait_serving(self):
        """Return the leader of the active peers, or None if the interruption fires first. It cannot fire afterwards."""
        nemesis, leader = self.nemesis, None
        with trio.CancelScope() as nemesis.waiting:
            if not nemesis.has_interrupted:
                leader = await self._ensemble.wait_serving(*sorted(nemesis.active), within_s=NO_LEADER_S)
        if nemesis.has_interrupted:
            self.counts["interrupted synchronizations"] += 1
            leader = None
        nemesis.interruption = None
        return leader

    async def _transfer_history(self):
        """Let only one voter reach the others, so that it must copy a longer history before it can lead."""
        nemesis = self.nemesis
        nemesis.interruption = Interruption(self._rng)
        await nemesis.connect(set(self._voters))
        nemesis.cut(self._rng.sample(self._voters, len(self._voters) - 1))
        with trio.move_on_after(3) as nemesis.waiting:
            if not nemesis.has_interrupted:
                await trio.sleep_forever()
        nemesis.interruption = None
        for peer in self._voters:
            nemesis.power_off(peer)

    # The steps of an established term

    async def _maintain(self, leader):
        """Let the snapshot scheduler run, or take a snapshot, or compact as a server does on a nearly full disk."""
        db = self._peers[self._rng.choice((leader, *sorted(self.nemesis.active)))].database
        match self._rng.choice(("wait", "wait", "snapshot", "fuzzy snapshot", "seal", "compact")):
            case "wait":
                await trio.sleep(1.2)
            case "snapshot":
                await db.take_snapshot()
            case "fuzzy snapshot":
                link = await self._writer.connect(leader)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(db.take_snapshot)
                    await trio.sleep(self._rng.uniform(0, 0.4))
                    await self._writer.write(link, 2, delete_rate=0.8)
            case "seal":
                await db.take_snapshot(seal_log=True)
            case "compact":
                await db.take_snapshot(seal_log=True)
                await db.compact()

    async def _join_late(self, leader):
        """Add an absent peer while the client writes, so that the snapshot which it receives is fuzzy."""
        absent = min(self._peers.keys() - self.nemesis.active, default=None)
        if absent is None:
            return leader
        link = await self._writer.connect(leader) if self._happens(self._write_rate) else None

        async def write():
            await self._writer.write(link, 3, waits=False, delete_rate=0.5)

        def write_during_sync(_, event):
            if isinstance(event, events.LearnerSyncing):
                self._nursery.start_soon(write)

        nodes = self._peers[leader].node, self._peers[absent].node
        self._ensemble.network.bandwidth(*nodes, 50_000)
        unsubscribe = self._ensemble.subscribe(write_during_sync)
        found = await self._synchronize({*self.nemesis.active, absent}, self._interruption_rate)
        unsubscribe()
        self._ensemble.network.bandwidth(*nodes, None)
        return found

    async def _restore(self, leader):
        """Replace the ensemble's tree with a copy that lacks one znode. No log has that transaction."""
        db = self._peers[leader].database
        tree = await db.receive(Stream([b"".join(snapshot_chunks(db.tree, db.last_zxid, 100_000))]))
        for path in sorted(paths_in(content(tree)))[:1]:
            tree.delete(path, tree.last_zxid)
        self.reference.restoring = content(tree)
        self.nemesis.interruption = Interruption(self._rng)
        with trio.move_on_after(10) as self.nemesis.waiting, suppress(NotRestored, NotHandedOver):
            await self._peers[leader].leadership.restore(tree)
        return await self._wait_serving()

    async def _end_term(self, leader):
        """Depose the leader, often while proposals are in flight that only it, or only one follower, has logged."""
        nemesis, disk_faults = self.nemesis, self._peers[leader].disk.faults
        followers = [peer for peer in self._voters if peer in nemesis.active - {leader}]
        has_uncommitted = self._happens(self._uncommitted_rate)
        writes = has_uncommitted and self._writer.session and self._happens(0.6)
        link = await self._writer.connect(leader) if writes else None
        if self._happens(self._admin_snapshot_rate):
            self._nursery.start_soon(nemesis.take_admin_snapshot, self._rng.choice((leader, leader, *followers)))
            await trio.sleep(0.005)
        if has_uncommitted:
            reached = self._rng.choice((0, 0, 1))
            disk_faults.hangs = bool(reached) and self._happens(0.8)
            for peer in followers[reached:]:
                self._ensemble.network.cut_one_way(self._peers[leader].node, self._peers[peer].node)
            if link is None:
                await self._writer.request_session(leader)
            else:
                await self._writer.write(link, self._rng.randint(1, 3), waits=False)
            await trio.sleep(0.03)
        if disk_faults.hangs:
            nemesis.power_off(leader)
            disk_faults.hangs = False
        else:
            nemesis.remove(leader)
        for peer in followers if self._happens(0.7) else ():
            nemesis.remove(peer)
