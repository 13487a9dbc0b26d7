"""An operator who recovers an ensemble by following the advice of its servers."""

from contextlib import suppress

import trio

from tests.protocol.recovery.disks import PAIR, WRITES, disk_states, files_of, own_disk, recovered, resynced
from trioquorum.events import BestReplicaIncomplete, DataUntrusted, HistoryKept, Refusal, RepairBlocked
from trioquorum.server.storage.advice import Remedy
from trioquorum.server.storage.memory_disk import MemoryDisk

UNKNOWABLE = ({"empty"}, {"restored"}, {"another ensemble"}, {"standalone"}, {"standalone", "empty"}, {"behind"})
"""Quorums that cannot know of newer data on a server that is down, as ops/docs/guarantees.md lists them."""

COMMANDS_MAX = 6

LOADING_S = 6.0

SETTLE_S = 10.0


class SlowToLoad(MemoryDisk):
    slow = True

    async def make_durable(self, appended, unflushed_bytes_max):
        if self.slow:
            self.slow = False
            await trio.sleep(LOADING_S)


class Operator:
    """Starts servers, waits until they serve or say why not, and follows their advice."""

    def __init__(self, ensemble, states, replaced=None):
        self.ensemble = ensemble
        self.states = dict(enumerate(states, 1))
        self.disks = {peer: disk_states(len(states))[state] for peer, state in self.states.items()}
        self.disks |= replaced or {}
        self.most = max(disk.holds for disk in self.disks.values())
        self.refusals = []
        self.commands = []
        self._right = None
        for peer, disk in self.disks.items():
            ensemble.peers[peer].disk = own_disk(peer, disk.files)
            ensemble.peers[peer].disk.copied_in = self.states[peer] == "older files copied in"
        ensemble.subscribe(self._read)

    def _read(self, peer, event):
        if isinstance(event, Refusal) and not isinstance(event, DataUntrusted):
            assert event.reason
            assert "`trioquorum " in event.remedy
            self.refusals.append((peer, event))

    def _serve(self, peers):
        return self.ensemble._common_leader(tuple(peers)) is not None

    def _tree(self, peer):
        return self.ensemble.peers[peer].database.tree

    def _holds(self, peer):
        return sum(path in self._tree(peer).nodes for path in WRITES)

    async def start_without(self, late):
        """Start all servers but ``late``. They serve all writes that they can know of, or report why they do
        not serve.
        """
        early = [peer for peer in self.states if peer not in late]
        await self.ensemble.start(*early)
        await self.ensemble.wait_until(lambda: self._serve(early) or self.refusals)
        serving = [peer for peer in early if self.ensemble.peers[peer].established]
        if serving and self._holds(serving[0]) < self.most:
            states = [self.states[peer] for peer in serving]
            unknowing = max(
                sum(state in each for state in states) for each in UNKNOWABLE if each <= set(states) or len(each) == 1
            )
            assert 2 * unknowing > len(self.states), f"{states} forgot acknowledged writes"
            async with self.ensemble.client(*serving) as client:
                await client.create("/diverged")

    async def start_the_rest(self, late):
        """Start the servers that are down, the first step of every remedy, and give them time to resolve a refusal."""
        refusals = len(self.refusals)
        await self.ensemble.start(*late)
        if self._advice() is not None:
            with suppress(trio.TooSlowError):
                await self.ensemble.wait_until(lambda: self._serve(self.states) or self._advice(refusals), SETTLE_S)

    async def start_while_loading(self, slow):
        """No client sees an empty tree while a server is still loading its data."""
        self.ensemble.peers[slow].disk = own_disk(slow, self.disks[slow].files, SlowToLoad)
        self.ensemble.peers[slow].disk.copied_in = self.states[slow] == "older files copied in"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.ensemble.start)
            await trio.sleep(LOADING_S - 0.1)
            leader = self.ensemble.leader()
            has_data = any(name.startswith("snapshot.") for name in self.disks[slow].files)
            assert leader is None or not has_data or not self.ensemble.peers[leader].database.untouched

    async def resolve(self):
        """Run the suggested commands until all servers serve."""
        while True:
            await self.ensemble.wait_until(lambda: self._serve(self.states) or self._advice() is not None, 120)
            if self._serve(self.states):
                return
            assert len(self.commands) < COMMANDS_MAX, self.commands
            peer, refusal = self._advice()
            if isinstance(refusal, RepairBlocked):
                await self._run(refusal, "trioquorum serve --resync", resynced, [peer])
            elif refusal.remedy == Remedy.RESTORE_OR_START_EMPTY.text():
                await self._run(refusal, "remove its version-2 directories", emptied, [peer])
            elif isinstance(refusal, BestReplicaIncomplete):
                await self._run(refusal, "trioquorum recover DATA_DIR", recovered, [refusal.peer])
            else:
                await self._run(refusal, "trioquorum serve --resync", resynced, self._wrong_side(peer, refusal.leader))

    def _advice(self, since=0):
        """Return the next refusal that suggests a command. voters_without_data only says to start servers, which now
        run.
        """
        return next(
            (
                it
                for it in self.refusals[since:]
                if isinstance(it[1], HistoryKept | BestReplicaIncomplete | RepairBlocked)
            ),
            None,
        )

    def _wrong_side(self, refuser, leader):
        """Return the servers to resync; the operator keeps the side that has more of the ensemble's writes."""
        peers = self.ensemble.peers
        if self._right is None:
            self._right = max(self.disks, key=lambda peer: (self.disks[peer].holds, bool(self._tree(peer).last_zxid)))
        cluster_ids = {peer: it.database.origin.cluster_id for peer, it in peers.items()}
        if leader == self._right or cluster_ids[refuser] != cluster_ids[self._right]:
            return [refuser]
        return [leader, *(peer for peer, it in peers.items() if it.established and it.established.leader == leader)]

    async def _run(self, refusal, text, command, peers):
        assert text in refusal.remedy
        peers = sorted(set(peers))
        self.commands.append((text, peers))
        await self.ensemble.stop(*peers)
        for peer in peers:
            self.ensemble.peers[peer].disk = MemoryDisk(await command(files_of(self.ensemble.peers[peer])))
        await self.ensemble.start(*peers)
        # A refusal that still applies is repeated, at the latest after a minute.
        self.refusals = [
            (peer, it) for peer, it in self.refusals if it is not refusal and not _concerns(peer, it, peers)
        ]

    async def check(self):
        """Check that all servers serve one writable tree with every acknowledged write that any server had."""
        async with self.ensemble.client() as client:
            await client.create("/afterwards")
        await trio.sleep(0.1)
        trees = [self._tree(peer) for peer in self.states]
        assert len({(tree.last_zxid, tree.digest) for tree in trees}) == 1
        assert self._holds(1) == self.most
        assert not any(peer.database.completeness.loss for peer in self.ensemble.peers.values()), "still incomplete"
        assert len({trees[0].nodes[path].data for path in PAIR if path in trees[0].nodes}) <= 1, "half of a multi"


async def emptied(files):
    return {}


def _concerns(peer, refusal, restarted):
    return peer in restarted or getattr(refusal, "leader", getattr(refusal, "peer", None)) in restarted
