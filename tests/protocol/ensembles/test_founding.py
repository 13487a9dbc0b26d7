"""When empty servers found an ensemble: ``founding_wait_ms``, and founders that have an epoch but no transaction."""

import re
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest
import trio

from tests.kit.samples import sample
from tests.simulator.kit import assert_all_equal, events_of
from trioquorum.config import Settings
from trioquorum.config.server import MembershipSource
from trioquorum.errors import ConnectFailed
from trioquorum.events import Established, FoundingWaitLimited, VotersWithoutData
from trioquorum.invariants import InvariantViolation
from trioquorum.server.storage.epochs import CURRENT
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing import open_ensemble, seeded
from trioquorum_transports.memory import MemoryNetwork

WAIT_MS = 120_000
WAITS_MS = (0, WAIT_MS, -1)
TERM_S = 25
"""A term without a sufficient quorum, and the election after it."""
FLUSH_S = 0.01


class StaleNetwork(MemoryNetwork):
    """Fails the connections of each (source, target) in ``stale``, as if DNS had a former address."""

    def __init__(self):
        super().__init__()
        self.stale = set()

    async def dial(self, node, address, frame_bytes_max):
        if (node, address.host) in self.stale:
            await trio.sleep(1)
            raise ConnectFailed(f"{address}: no route to host")
        return await super().dial(node, address, frame_bytes_max)


def open_stopped(wait_ms, voters=3, **options):
    settings = Settings(tick_time_ms=2000, founding_wait_ms=wait_ms)
    return open_ensemble(StaleNetwork(), peers=voters, settings=settings, start=False, **options)


@asynccontextmanager
async def open_emptied(wait_ms, voters, emptied):
    """Yield an ensemble that has the znode ``/a``, and whose ``emptied`` peers are down and have new disks."""
    async with open_stopped(wait_ms, voters) as ensemble:
        await ensemble.start()
        await ensemble.wait_serving()
        await write(ensemble)
        await trio.sleep(1)
        await ensemble.stop(*emptied)
        empty_disks(ensemble, *emptied)
        yield ensemble


async def write(ensemble):
    async with ensemble.client(*ensemble.running()) as client:
        await client.create("/a")


def empty_disks(ensemble, *peers):
    for peer in peers:
        ensemble.peers[peer].disk = MemoryDisk()
        ensemble.safety.wiped(peer)


async def assert_recovers(ensemble):
    """Start the peers that are down, and require all to serve the znode ``/a``."""
    await ensemble.start()
    await ensemble.wait_serving(within_s=2 * TERM_S)
    assert "/a" in (await assert_all_equal(ensemble)).nodes


async def measure_start(ensemble, *peers, within_s):
    """Start ``peers``, and return the time until all running peers serve, or None if that exceeds ``within_s``."""
    began = trio.current_time()
    await ensemble.start(*peers)
    try:
        await ensemble.wait_serving(within_s=within_s)
    except trio.TooSlowError:
        return None
    return trio.current_time() - began


# Beside a survivor

EMPTIED = {"-".join(map(str, (voters, *ids))): (voters, ids) for voters, ids in [
    (3, (1, 2)), (3, (1, 3)), (3, (2, 3)), (5, (1, 2, 3)), (5, (3, 4, 5)), (5, (1, 2, 4, 5))
]}  # fmt: skip


@pytest.mark.sampled(2)
@pytest.mark.parametrize("wait_ms", [WAIT_MS, -1])
@pytest.mark.parametrize("absence", ["stale for 20 s", "stale for 45 s", "stale both ways", "down"])
@pytest.mark.parametrize("name", sample(EMPTIED, long={"3-1-2", "5-3-4-5"}))
async def test_empty_quorum_waits_for_the_survivors(name, absence, wait_ms, autojump_clock):
    voters, emptied = EMPTIED[name]
    async with open_emptied(wait_ms, voters, emptied) as ensemble:
        survivors = sorted(ensemble.peers.keys() - set(emptied))
        pairs = {(f"peer{survivor}", f"peer{peer}") for survivor in survivors for peer in emptied}
        if absence == "down":
            await ensemble.stop()
        else:
            ensemble.network.stale = pairs | {pair[::-1] for pair in pairs if absence == "stale both ways"}
        await ensemble.start(*emptied)
        await trio.sleep({"stale for 20 s": 20, "stale for 45 s": 45}.get(absence, 90))
        ensemble.network.stale = set()
        await assert_recovers(ensemble)


@pytest.mark.parametrize("wait_ms", WAITS_MS)
async def test_running_survivor_is_found_at_once(wait_ms, autojump_clock):
    async with open_emptied(wait_ms, 3, (1, 2)) as ensemble:
        await trio.sleep(TERM_S)
        assert await measure_start(ensemble, 1, 2, within_s=5) is not None
        await assert_recovers(ensemble)


@pytest.mark.slow
@pytest.mark.parametrize(("wait_ms", "absent_s"), [(0, 5), (WAIT_MS, WAIT_MS / 1000 + TERM_S)])
async def test_survivor_that_stays_away_for_longer_than_the_wait_is_ignored(wait_ms, absent_s, autojump_clock):
    """This is the documented limit, which -1 removes."""

    async def start_without_survivor(wait_ms):
        async with open_emptied(wait_ms, 3, (1, 2)) as ensemble:
            await ensemble.stop()
            await ensemble.start(1, 2)
            await trio.sleep(absent_s)
            await assert_recovers(ensemble)

    with pytest.raises(InvariantViolation):
        await start_without_survivor(wait_ms)
    await start_without_survivor(-1)


@pytest.mark.sampled(7)
@pytest.mark.parametrize("has_data", [True, False], ids=["survivor", "empty"])
@pytest.mark.parametrize("late", [1, 3])
@pytest.mark.parametrize("half_seconds", sample(range(1, 2 * TERM_S), long={1, 4, 5, 40, 41, 42, 43}))
async def test_last_voter_ends_the_wait_in_every_phase_of_a_term(half_seconds, late, has_data, autojump_clock):
    early = sorted({1, 2, 3} - {late})
    async with open_emptied(-1, 3, early) if has_data else open_stopped(-1) as ensemble:
        if has_data:
            await ensemble.stop()
        await ensemble.start(*early)
        await trio.sleep(half_seconds / 2)
        assert await measure_start(ensemble, late, within_s=10) is not None
        assert ("/a" in (await assert_all_equal(ensemble)).nodes) == has_data


# The first start


@pytest.mark.parametrize("wait_ms", WAITS_MS)
@pytest.mark.parametrize("voters", [1, 3, 5])
async def test_all_voters_found_at_once(voters, wait_ms, autojump_clock):
    """As in the chart, only the first majority may vote without data."""
    async with open_stopped(wait_ms, voters) as ensemble:
        for peer in ensemble.peers.values():
            peer.config = msgspec.structs.replace(peer.config, trust_empty_data=peer.id <= voters // 2 + 1)
        assert await measure_start(ensemble, within_s=1) is not None
        assert events_of(ensemble, VotersWithoutData) == []


@pytest.mark.parametrize("wait_ms", WAITS_MS)
async def test_late_voter_delays_the_first_start_only_if_a_wait_is_set(wait_ms, autojump_clock):
    async with open_stopped(wait_ms) as ensemble:
        assert (await measure_start(ensemble, 1, 2, within_s=40) is None) == bool(wait_ms)
        assert await measure_start(ensemble, 3, within_s=5) is not None


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("wait_ms", WAITS_MS)
@pytest.mark.parametrize("has_proxy", [False, True])
@pytest.mark.parametrize(("voters", "quorum"), [(3, (1, 2)), (5, (2, 4, 5))])
async def test_bare_quorum_founds_after_the_wait(voters, quorum, has_proxy, wait_ms, autojump_clock):
    async def accept_and_close(listener):
        while True:
            await (await listener.accept()).aclose()

    async with open_stopped(wait_ms, voters) as ensemble, trio.open_nursery() as nursery:
        for absent in ensemble.peers.keys() - set(quorum) if has_proxy else ():
            nursery.start_soon(accept_and_close, ensemble.network.bind(ensemble.addresses(absent)[1], 1 << 20))
        taken_s = await measure_start(ensemble, *quorum, within_s=WAIT_MS / 1000 + TERM_S)
        nursery.cancel_scope.cancel()
    if wait_ms < 0:
        assert taken_s is None
    else:
        assert wait_ms / 1000 + 2 <= taken_s <= wait_ms / 1000 + (TERM_S if wait_ms else 3)


@pytest.mark.slow
async def test_restart_begins_the_wait_again(autojump_clock):
    async with open_stopped(WAIT_MS) as ensemble:
        assert await measure_start(ensemble, 1, 2, within_s=WAIT_MS / 1000 - 10) is None
        await ensemble.stop()
        assert await measure_start(ensemble, 1, 2, within_s=WAIT_MS / 1000 + TERM_S) >= WAIT_MS / 1000


@pytest.mark.sampled(3)
@pytest.mark.parametrize("wait_ms", [WAIT_MS, 1 << 62, -1])
@pytest.mark.parametrize("server", [1, 2], ids=["follower", "leader"])
async def test_report_names_the_missing_voters_and_the_end_of_the_wait(server, wait_ms, autojump_clock):
    async with open_stopped(wait_ms) as ensemble:
        await ensemble.start(1, 2)
        await trio.sleep(100)
    first, *later = (it.event for it in events_of(ensemble, VotersWithoutData, server))
    assert set(later) == {first}, "a report that changes would be outdated in `status`"
    assert (first.empty, first.missing) == ((1, 2), (3,))
    assert "[3] have not joined" in first.reason
    assert "`founding_wait_ms` set to 0" in first.remedy
    assert ("no time limit" in first.reason) == (wait_ms < 0)
    if wait_ms == WAIT_MS:
        end = re.search(r"a wait of 120 s .* at about (.*) UTC", first.reason)[1]
        wall_s = ensemble.peers[2]._wall_ms(0) / 1000
        assert 20 <= datetime.fromisoformat(end).replace(tzinfo=UTC).timestamp() - wall_s <= 23


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("wait_ms", WAITS_MS)
@pytest.mark.parametrize("voters", [1, 3])
async def test_empty_voters_name_the_running_observer_that_has_the_data(voters, wait_ms, autojump_clock):
    async with open_stopped(wait_ms, voters, observers=1) as ensemble:
        await ensemble.start()
        await ensemble.wait_serving()
        await write(ensemble)
        await trio.sleep(5)
        emptied = range(1, voters + 1)
        await ensemble.stop(*emptied)
        empty_disks(ensemble, *emptied)
        assert await measure_start(ensemble, within_s=WAIT_MS / 1000 + TERM_S) is None
        assert ensemble.leader() is None
        assert f"running observers [{voters + 1}]" in events_of(ensemble, VotersWithoutData)[-1].event.reason


@pytest.mark.parametrize("wait_ms", WAITS_MS)
@pytest.mark.parametrize("voters", [1, 3])
async def test_only_a_sole_voter_waits_for_an_absent_observer(voters, wait_ms, autojump_clock):
    async with open_stopped(wait_ms, voters, observers=1) as ensemble:
        has_waited = await measure_start(ensemble, *range(1, voters + 1), within_s=5) is None
        assert has_waited == (voters == 1 and wait_ms != 0)
        assert await measure_start(ensemble, within_s=5) is not None


@pytest.mark.parametrize("wait_ms", WAITS_MS)
@pytest.mark.parametrize("has_file", [False, True])
async def test_serving_server_advises_removing_a_limit_from_its_file(has_file, wait_ms, autojump_clock):
    async with open_stopped(wait_ms) as ensemble:
        for peer in ensemble.peers.values() if has_file else ():
            source = MembershipSource(Path("peers.toml"), is_toml=True)
            peer.config = msgspec.structs.replace(peer.config, membership_source=source)
        await ensemble.start()
        await ensemble.stop(await ensemble.wait_serving())
        await ensemble.wait_serving()
        assert len(events_of(ensemble, FoundingWaitLimited)) == (3 if has_file and wait_ms >= 0 else 0)


# Founders without a transaction


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("wait_ms", WAITS_MS)
@pytest.mark.parametrize(("idle", "emptied"), [((3,), 1), ((1,), 3), ((4, 5), 1), ((1, 2), 5)])
async def test_founders_without_a_transaction_wait_beside_an_emptied_voter(idle, emptied, wait_ms, autojump_clock):
    async with open_stopped(wait_ms, 2 * len(idle) + 1) as ensemble:
        await ensemble.start()
        await ensemble.wait_serving()
        await ensemble.stop(*idle)
        await ensemble.wait_serving()
        await write(ensemble)
        await ensemble.stop()
        empty_disks(ensemble, emptied)
        assert await measure_start(ensemble, emptied, *idle, within_s=WAIT_MS / 1000 + TERM_S) is None
        assert events_of(ensemble, VotersWithoutData)[-1].event.empty == (emptied,)
        await assert_recovers(ensemble)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("wait_ms", [0, 10_000])
@pytest.mark.parametrize("voters", [3, 5])
async def test_all_voters_finish_a_first_start_that_was_interrupted_after_any_flush(voters, wait_ms, autojump_clock):
    """The peers' disks differ in speed, so that each number of peers gets to write the epoch."""
    quorum, counts = range(1, voters // 2 + 2), set()
    for step in range(100):
        async with open_stopped(wait_ms, voters, disk=lambda n: MemoryDisk(flush_latency_s=n * FLUSH_S)) as ensemble:
            disks = [ensemble.peers[peer].disk for peer in quorum]
            await ensemble.start(*quorum)
            await trio.sleep(wait_ms / 1000 + 2)
            while not any(disk.epoch(CURRENT) for disk in disks):
                await trio.sleep(FLUSH_S / 2)
            await trio.sleep(step * FLUSH_S)
            await ensemble.crash()
            counts.add(sum(bool(disk.epoch(CURRENT)) for disk in disks))
            was_established = events_of(ensemble, Established)
            assert await measure_start(ensemble, within_s=2) is not None, step
        if was_established:
            break
    assert counts == set(quorum)


@pytest.mark.slow
@pytest.mark.parametrize("wait_ms", [18_000, 60_000])
def test_quorum_founds_if_its_wait_ends_as_the_follower_times_out(wait_ms):
    async def main():
        async with open_stopped(wait_ms, flush_latency_s=FLUSH_S) as ensemble:
            await ensemble.start(1, 2)
            await ensemble.wait_serving(within_s=wait_ms / 1000 + 2 * TERM_S)

    for seed in range(4):
        seeded.run(seed, main)
