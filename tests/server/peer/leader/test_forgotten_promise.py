"""A voter promises to follow a prospective leader, and then crashes (quorum-protocol §7.1, rule C)."""

from contextlib import asynccontextmanager

import pytest
import trio

from trioquorum.server.storage.epochs import ACCEPTED_EPOCH_FILE, CURRENT
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork


def cut(ensemble, *pairs):
    for a, b in pairs:
        ensemble.network.cut(f"peer{a}", f"peer{b}")


def break_links(ensemble, *pairs):
    for a, b in pairs:
        ensemble.network.break_links(f"peer{a}", f"peer{b}")


def heal(ensemble, *pairs):
    break_links(ensemble, *pairs)
    for a, b in pairs:
        ensemble.network.heal(f"peer{a}", f"peer{b}")


async def wait_for_promise(ensemble, sid):
    with trio.fail_after(15):
        while ensemble.peers[sid].disk.epoch(ACCEPTED_EPOCH_FILE) != 2:  # noqa: ASYNC110 - no event reports this write
            await trio.sleep(0.005)
    await trio.sleep(0.001)


@asynccontextmanager
async def open_five():
    """Run five servers, of which 5 leads. Server 2 is the last to receive whatever server 4 sends."""
    async with open_ensemble(MemoryNetwork(), peers=5, disk=lambda _: MemoryDisk()) as ensemble:
        assert await ensemble.wait_serving() == 5
        async with ensemble.client(5, session_timeout_ms=40_000) as client:
            await client.create("/first")
            await trio.sleep(5)
            ensemble.network.delay("peer4", "peer2", 0.02)
            yield ensemble, client


@pytest.mark.slow
@pytest.mark.parametrize("dies_silently", [False, True])
async def test_lost_disk_establishes_no_second_leader(autojump_clock, dies_silently):
    async with open_five() as (ensemble, client):
        peers = ensemble.peers
        cut(ensemble, "54", "53", "52", "14", "13", "12")
        await wait_for_promise(ensemble, 3)
        if dies_silently:
            ensemble.network.stall_links("peer4", "peer3")
        cut(ensemble, "42", "43")
        await ensemble.crash(2, 3)
        peers[3].disk = MemoryDisk()
        ensemble.safety.wiped(3)
        heal(ensemble, "52", "12", "53", "13")
        await ensemble.start(2, 3)
        await ensemble.wait_until(lambda: bool(peers[2].established and peers[3].established), 6)

        # Server 1 gives server 4 a third promise, while servers 2 and 3 follow the old leader.
        cut(ensemble, "15", "12", "13")
        break_links(ensemble, "15", "12", "13")
        heal(ensemble, "14")
        await wait_for_promise(ensemble, 1)
        await client.create("/precious")
        await trio.sleep(1)
        assert peers[4].disk.epoch(CURRENT) == 1

        await ensemble.crash(5)
        cut(ensemble, "52", "53")
        heal(ensemble, "54", "51")
        await ensemble.start(5)
        await trio.sleep(15)
        ensemble.heal()
        await trio.sleep(60)
        await ensemble.wait_serving()
        assert all("/precious" in peer.database.tree.nodes for peer in peers.values())
