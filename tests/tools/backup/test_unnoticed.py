"""Clients, metrics and election reports do not notice a backup, and link probes do not displace an election."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.server.admin.in_memory import AdminPorts, back_up
from tests.tools.monitor.election_events import STORY, at
from trioquorum.config import Settings
from trioquorum.events import ConnectionsKept, LearnerSynced, LearnerSyncing, VoteHeard
from trioquorum.limits import Limits
from trioquorum.server.metrics.backups import BACKUP_OBSERVER_IDS
from trioquorum.testing import open_ensemble
from trioquorum.tools.monitor.explaining import group_elections
from trioquorum_transports.memory import MemoryNetwork

VARYING = ("uptime", "process_", "memory_", "open_file", "python_", "leader_uptime")
"""The prefixes of the series that change without a backup too."""


@asynccontextmanager
async def open_watched(**options):
    settings, limits = Settings(keep_connections=True), Limits(snapshot_chunk_bytes=100)
    async with open_ensemble(MemoryNetwork(), settings=settings, limits=limits, start=False, **options) as ensemble:
        ports = AdminPorts(ensemble)
        await ensemble.start()
        leader = await ensemble.wait_serving()
        await trio.sleep(1)
        yield ensemble, ports, leader


async def start_slow_backup(ensemble, leader, nursery):
    """Start a backup that takes several seconds, and wait until the leader is sending its snapshot."""
    ensemble.network.bandwidth(f"peer{leader}", "backup", 100)
    seen = len(ensemble.trace)
    nursery.start_soon(back_up, ensemble)
    await ensemble.wait_until(lambda: any(isinstance(it.event, LearnerSyncing) for it in list(ensemble.trace)[seen:]))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("change", ["handover", "crash"])
@pytest.mark.parametrize("backup", ["finished", "in flight"])
@pytest.mark.parametrize("peers", [3, 5])
async def test_connections_are_kept_after_a_backup(peers, backup, change, autojump_clock):
    async with open_watched(peers=peers) as (ensemble, _, leader), trio.open_nursery() as nursery:
        states = []
        async with ensemble.client(leader % peers + 1, on_state=states.append) as client:
            await (back_up(ensemble) if backup == "finished" else start_slow_backup(ensemble, leader, nursery))
            await trio.sleep(1)
            states.clear()
            await (ensemble.crash(leader) if change == "crash" else ensemble.peers[leader].leadership.hand_over(None))
            await client.create("/after")
            assert ensemble.leader() != leader
            assert not states
            assert not [it for it in ensemble.trace if isinstance(it.event, ConnectionsKept) and it.event.closed]


@pytest.mark.parametrize("observers", [0, 1])
async def test_metrics_and_learner_lists_are_the_same_during_and_after_a_backup(observers, autojump_clock):
    async with open_watched(observers=observers) as (ensemble, ports, leader):

        async def observe():
            series = {
                name: value for name, value in (await ports.scrape(leader)).items() if not name.startswith(VARYING)
            }
            return series, ports.admins[leader].state.learners()

        before = await observe()
        assert (before[0]["learners"], before[0]["synced_observers"]) == (2 + observers, observers)
        async with trio.open_nursery() as nursery:
            await start_slow_backup(ensemble, leader, nursery)
            assert await observe() == before
        await trio.sleep(1)
        assert await observe() == before


@pytest.mark.sampled(1)
@pytest.mark.parametrize("observers", [0, 1])
async def test_probes_and_backups_add_nothing_to_the_stored_elections(observers, autojump_clock):
    async with open_watched(observers=observers) as (ensemble, ports, _):

        def read_stores():
            return ports.read_events(), [list(admin.past._pending_lines) for admin in ports.admins.values()]

        before = read_stores()
        ensemble.trace.clear()
        await back_up(ensemble)
        await trio.sleep(100)
        assert {VoteHeard, LearnerSynced} <= {type(it.event) for it in ensemble.trace}
        assert read_stores() == before


def test_stored_event_of_a_backup_does_not_extend_its_election():
    backup = at((3_600_000, 2, LearnerSynced(learner=BACKUP_OBSERVER_IDS[7], observer=True)))
    assert group_elections(STORY + backup) == group_elections(STORY)
