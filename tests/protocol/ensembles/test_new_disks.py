"""Disks that are replaced while their peers are down."""

from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from tests.simulator.kit import assert_all_equal, events_of
from trioquorum.errors import RequestFailed
from trioquorum.events import VotersWithoutData
from trioquorum.invariants import InvariantViolation
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing import MemoryEnsemble, open_ensemble
from trioquorum_transports.memory import MemoryNetwork


async def _write(ensemble: MemoryEnsemble, *names: str) -> None:
    async with ensemble.client() as client:
        for name in names:
            try:
                await client.create(name)
            except RequestFailed:
                await trio.sleep(0.1)


async def _broken(story: Callable[[], Awaitable[None]]) -> str:
    """Run ``story`` and return the name of the first rule that it violates."""
    with pytest.raises(InvariantViolation) as caught:
        await story()
    return str(caught.value).partition(":")[0]


async def _new_disks(*peers: int, declared: bool) -> None:
    """Write a znode, then restart these peers with empty disks."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        await ensemble.wait_serving()
        await _write(ensemble, "/a")
        await ensemble.stop()
        for peer in peers:
            ensemble.peers[peer].disk = MemoryDisk()
            if declared:
                ensemble.safety.wiped(peer)
        await ensemble.start()
        await ensemble.wait_serving()


async def test_checker_detects_lost_writes_when_all_disks_are_wiped(autojump_clock: MockClock) -> None:
    assert await _broken(partial(_new_disks, 1, 2, 3, declared=True)) == "acknowledged writes survive every leader"


@pytest.mark.sampled(2)
@pytest.mark.parametrize("gone", [2, 3])
@pytest.mark.parametrize("restarted", [False, True])
async def test_founder_without_transactions_waits_beside_first_time_voter(
    gone: int, restarted: bool, autojump_clock: MockClock
) -> None:
    """Nothing was written, but the remaining founder cannot tell that from writes by the other two and a lost disk."""
    async with open_ensemble(MemoryNetwork(), start=False) as ensemble:
        await ensemble.start(2, 3)
        assert await ensemble.wait_serving(2, 3) == 3
        left = 5 - gone
        await ensemble.stop(*((2, 3) if restarted else (gone,)))
        await ensemble.start(*((1, left) if restarted else (1,)))
        await trio.sleep(60)
        assert ensemble.leader() is None
        reported = events_of(ensemble, VotersWithoutData, left)[0].event
        assert (reported.empty, reported.missing) == ((1,), (gone,))
        await ensemble.start(gone)
        await ensemble.wait_serving()


async def test_empty_voter_does_not_complete_quorum_of_ensemble_with_data(autojump_clock: MockClock) -> None:
    """A peer that has never joined looks like one that lost its disk, so they wait for the peer that may have more
    data.
    """
    async with open_ensemble(MemoryNetwork(), start=False) as ensemble:
        await ensemble.start(2, 3)
        await ensemble.wait_serving(2, 3)
        async with ensemble.client(2) as client:
            await client.create("/a")
        await ensemble.stop(3)
        await ensemble.start(1)
        await trio.sleep(60)
        assert {ensemble.peers[peer].established for peer in (1, 2)} == {None}
        reported = events_of(ensemble, VotersWithoutData, 2)[0].event
        assert (reported.empty, reported.missing) == ((1,), (3,))
        await ensemble.start(3)
        await ensemble.wait_serving()
        assert "/a" in (await assert_all_equal(ensemble)).nodes


async def test_checker_accepts_wiped_disk_only_if_declared(autojump_clock: MockClock) -> None:
    """A declared wipe is fine while a quorum has all data; an undeclared one counts as a broken promise."""
    await _new_disks(1, declared=True)
    assert await _broken(partial(_new_disks, 1, declared=False)) == "epochs never decrease"


@pytest.mark.slow
async def test_stale_peer_aware_of_later_epochs_does_not_lead_empty_voter(
    autojump_clock: MockClock,
) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network) as ensemble:
        assert await ensemble.wait_serving() == 3
        for other in ("peer1", "peer2"):
            network.cut_one_way("peer3", other)
        assert await ensemble.wait_serving(1, 2) == 2
        async with ensemble.client(2) as client:
            await client.create("/written")
        await ensemble.crash(1, 2)
        ensemble.peers[1].disk = MemoryDisk()
        ensemble.safety.wiped(1)
        network.heal_all()
        await ensemble.start(1)
        await trio.sleep(60)
        assert ensemble.leader() is None
        await ensemble.start(2)
        await ensemble.wait_serving()
        async with ensemble.client(3) as client:
            assert await client.exists("/written")
