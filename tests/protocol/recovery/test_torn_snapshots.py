"""A fuzzy snapshot shows that every transaction in it was committed, even if ``origin`` does not record that yet."""

import pytest
import trio

from tests.protocol.recovery.damage import record_offsets
from tests.protocol.recovery.disks import SlowSnapshots, files_of, unchecked_ensemble
from tests.protocol.recovery.kit import play
from tests.simulator.kit import events_of
from trioquorum.events import HistoryKept
from trioquorum.limits import Limits
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_files import LOG, sorted_by_zxid
from trioquorum.testing.seeded import run


async def write_twice_during_a_snapshot():
    """Return a member's files from before and from after a snapshot during which two znodes were created."""
    async with unchecked_ensemble(limits=Limits(snapshot_chunk_bytes=100), disk=lambda _: SlowSnapshots()) as ensemble:
        await ensemble.start()
        await ensemble.wait_serving()
        peer = ensemble.peers[1]
        async with ensemble.client(1) as client:
            for number in range(10):
                await client.create(f"/filler{number}", bytes(100))
            before = files_of(peer)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(peer.database.take_snapshot)
                await trio.sleep(0.05)
                await client.create("/first")
                await client.create("/second")
            return before, files_of(peer)


@pytest.mark.slow
def test_lagging_member_does_not_lead_without_a_write_that_a_member_with_a_torn_snapshot_still_has():
    # Servers 1 and 3 acknowledged both writes. Server 1 has lost the second one, and server 3 its whole disk.
    lagging, current = run(1, write_twice_during_a_snapshot)
    _, log = sorted_by_zxid(current, LOG)[-1]
    torn = current | {log: current[log][: record_offsets(current[log])[-2]]}

    async def scenario(ensemble):
        await ensemble.wait_until(lambda: ensemble.leader() or events_of(ensemble, HistoryKept, 1), 120)
        assert ensemble.leader() is None
        await ensemble.stop(1)
        ensemble.peers[1].disk = MemoryDisk(files_of(ensemble.peers[1]) | {log: current[log]})
        await ensemble.start(1)
        await ensemble.wait_serving(1, 2, 3)
        assert {"/first", "/second"} <= set(ensemble.peers[2].database.tree.nodes)

    play([torn, lagging, {}], scenario)
