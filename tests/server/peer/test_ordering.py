"""The ordering invariants that the drivers keep (design §4), each shown with one disk that stops flushing."""

import trio

from trioquorum.server.storage.epochs import CURRENT
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.provenance import ORIGIN_FILE
from trioquorum.server.storage.snapshot_files import LOG
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork

HOLD_S = 1.0
"""Long enough for any step in virtual time, and shorter than every timeout."""


class HeldDisk(MemoryDisk):
    """While ``held`` is the prefix of a file's name, the flushes of that file do not finish."""

    held = None
    waiting = False

    async def flush(self, name, size):
        while self.held is not None and name.startswith(self.held):
            self.waiting = True
            await trio.sleep(0.01)
        await super().flush(name, size)


def open_held_ensemble(**options):
    return open_ensemble(MemoryNetwork(), disk=lambda _: HeldDisk(), **options)


async def test_leader_does_not_count_its_own_log_before_the_flush(autojump_clock):
    async with open_held_ensemble(peers=2) as ensemble:
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as client, trio.open_nursery() as nursery:
            ensemble.peers[leader].disk.held = LOG
            nursery.start_soon(client.create, "/a")
            await trio.sleep(HOLD_S)
            applied = ["/a" in peer.database.tree.nodes for peer in ensemble.peers.values()]
            ensemble.peers[leader].disk.held = None
        assert applied == [False, False]


async def test_follower_flushes_the_history_before_it_writes_its_epoch(autojump_clock):
    async with open_held_ensemble() as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client(2, 3) as client:
            await ensemble.stop(1)
            await client.create("/missed")
        await ensemble.stop()
        await ensemble.start(2, 3)
        await ensemble.wait_serving()
        disk = ensemble.peers[1].disk
        epoch = disk.epoch(CURRENT)
        await ensemble.start(1)
        disk.held = LOG
        await trio.sleep(HOLD_S)
        found = disk.waiting, disk.epoch(CURRENT), ensemble.peers[1].established
        disk.held = None
        assert found == (True, epoch, None)
        await ensemble.wait_serving()


async def test_peer_records_the_server_list_before_it_writes_its_epoch(autojump_clock):
    """After a crash in between, a peer would vote with the epoch of a list that it does not remember."""
    async with open_held_ensemble(start=False) as ensemble:
        await ensemble.start(2, 3)
        await ensemble.wait_serving()
        disk = ensemble.peers[1].disk
        await ensemble.start(1)
        disk.held = ORIGIN_FILE
        await trio.sleep(HOLD_S)
        found = disk.waiting, disk.epoch(CURRENT)
        disk.held = None
        assert found == (True, 0)
        await ensemble.wait_serving()


async def test_next_role_begins_only_when_the_log_is_drained(autojump_clock):
    async with open_held_ensemble() as ensemble:
        leader = await ensemble.wait_serving()
        follower = ensemble.peers[leader % 3 + 1]
        async with ensemble.client(leader) as client:
            follower.disk.held = LOG
            await client.create("/in-flight")
        await ensemble.crash(leader)
        await trio.sleep(HOLD_S)
        found = follower.disk.waiting, follower.state
        follower.disk.held = None
        assert found == (True, "following")
        assert await ensemble.wait_serving() != leader
