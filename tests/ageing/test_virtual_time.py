"""An ensemble and a ``cluster()`` live through restarts, elections, deploys and expired sessions, in virtual time."""

from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count, cycle
from urllib.parse import urlsplit

import pytest
import trio

from tests.ageing import driver, objects
from tests.ageing.driver import SESSION_TIMEOUT_MS, SNAP_COUNT, SWEEP_INTERVAL_MS
from tests.ageing.old_data import SNAPSHOT_NAME, make_snapshot
from tests.ageing.workload import USES, find_recipe_names
from tests.embedding.deployment import FLUSH_S, Deployment, Process
from trioquorum.client import connect
from trioquorum.config import Settings
from trioquorum.events import DatabaseLoaded
from trioquorum.limits import Limits
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing import open_ensemble
from trioquorum.testing.network import dial_over
from trioquorum.tree.data_tree import DataTree
from trioquorum_transports.memory import MemoryNetwork

LATENCY_S = 0.001
OUTAGE_S = 3 * SESSION_TIMEOUT_MS / 1000
"""Long enough for an election, and then for a session to expire."""
GUESTS_MAX = 2
"""A limit on the election links of unlisted peers that is low enough for a full run to reach it."""


class VirtualSystem:
    """The census of three servers and their clients in this process. Subclasses list their disks."""

    # The references include caches that fill up, such as the latest transactions and latency samples.
    allowances = driver.TREE_ALLOWANCES | {"ACLs": 0, "trees": 0, "tasks": 6, "references to objects": 12_000}
    maximums = driver.STORAGE_MAXIMUMS | {"watches": 0}

    def __init__(self):
        self.replayed = 0
        self.references = None

    def note_event(self, event):
        if isinstance(event, DatabaseLoaded):
            self.replayed = max(self.replayed, event.log_txns)

    async def take_census(self):
        found, references = objects.walk([self.references, urlsplit])  # Python caches the latest 128 URLs.
        if self.references is not None:
            print("growth by type:", (references - self.references).most_common(12))
        self.references = self.references or references
        trees = [each for each in found if isinstance(each, DataTree)]
        disks = self.list_disks()
        quarantines = [disk.quarantine or MemoryDisk() for disk in disks]
        return {
            "znodes": max(len(tree.nodes) for tree in trees),
            "watches": sum(tree.watches.count for tree in trees),
            "sessions": max(len(tree.sessions) for tree in trees),
            "ACLs": max(len(tree.acls.by_id) for tree in trees),
            "trees": len(trees),
            "tasks": len(objects.list_tasks()),
            "references to objects": references.total(),
            "replayed transactions": self.replayed,
            "files": max(len(disk.files) for disk in disks),
            "file bytes": max(disk.used_bytes() for disk in disks),
            "quarantined files": max(len(disk.files) for disk in quarantines),
            "quarantined bytes": max(disk.used_bytes() for disk in quarantines),
        }


def make_old_disk(_peer=None):
    return MemoryDisk({SNAPSHOT_NAME: make_snapshot()}, flush_latency_s=FLUSH_S)


async def isolate(network, node, others):
    for other in others:
        if other != node:
            network.cut(node, other)
    await trio.sleep(OUTAGE_S)
    network.heal_all()


class AgeingEnsemble(VirtualSystem):
    """Three peers, of which the first is never restarted."""

    def __init__(self, ensemble):
        super().__init__()
        self.ensemble, self.clients = ensemble, []
        self.nodes = [peer.node for peer in ensemble.peers.values()]
        self.disturbances = (self.deploy, self.crash, self.isolate_leader, self.deploy, self.expire_session)
        self._victims, self._client_nodes = cycle((2, 3)), cycle(("client0", "client1"))
        ensemble.subscribe(lambda _, event: self.note_event(event))

    def list_disks(self):
        return [peer.disk for peer in self.ensemble.peers.values()]

    async def wait_serving(self):
        await self.ensemble.wait_serving()

    async def deploy(self):
        for peer in (2, 3):
            await self.ensemble.stop(peer)
            await self.ensemble.start(peer)
            await self.wait_serving()

    async def crash(self):
        await self.ensemble.crash(peer := next(self._victims), torn_bytes=10)
        await self.ensemble.start(peer)

    async def isolate_leader(self):
        await isolate(self.ensemble.network, self.ensemble.peers[self.ensemble.leader()].node, self.nodes)

    async def expire_session(self):
        await isolate(self.ensemble.network, next(self._client_nodes), self.nodes)


@asynccontextmanager
async def open_ageing_ensemble():
    network, limits = MemoryNetwork(), Limits(snap_count=SNAP_COUNT)
    settings = Settings(tick_time_ms=1000, container_check_interval_ms=SWEEP_INTERVAL_MS)
    async with (
        open_ensemble(network, settings=settings, limits=limits, disk=make_old_disk) as ensemble,
        AsyncExitStack() as stack,
    ):
        system = AgeingEnsemble(ensemble)
        await system.wait_serving()
        for node in ("client0", "client1"):
            for peer_node in system.nodes:
                network.delay(node, peer_node, LATENCY_S)
            client = ensemble.client(node=node, session_timeout_ms=SESSION_TIMEOUT_MS, renew=True)
            system.clients.append(await stack.enter_async_context(client))
        yield system


class IdleProcess(Process):
    """An instance whose client does nothing by itself."""

    async def _stand(self):
        dial = dial_over(self.transport, self._config.gateway)
        async with connect(dial, session_timeout_ms=SESSION_TIMEOUT_MS, renew=True, wait=False) as self.client:
            await trio.sleep_forever()


class AgeingCluster(VirtualSystem):
    """Three instances. The first is never restarted, and the last is replaced by ever new hosts."""

    # A removed member that connects again keeps a link task, until ``election_guests_max`` others have evicted it.
    allowances = VirtualSystem.allowances | {"tasks": VirtualSystem.allowances["tasks"] + GUESTS_MAX}

    OPTIONS = {  # noqa: RUF012
        "session_timeout_ms": SESSION_TIMEOUT_MS,
        "settings": {
            "container_check_interval_ms": SWEEP_INTERVAL_MS,
            "limits": {"snap_count": SNAP_COUNT, "election_guests_max": GUESTS_MAX},
        },
    }

    def __init__(self, nursery):
        super().__init__()
        self.deployment, self.members = Deployment(nursery, 0, {}), ["a", "b", "c"]
        self.deployment.disks = {host: make_old_disk() for host in self.members}
        self.disturbances = (self.deploy, self.crash, self.isolate_instance, self.deploy, self.replace_host)
        self._nursery, self._positions, self._serials = nursery, cycle(range(3)), count()

    @property
    def clients(self):
        return [self.deployment.running[host].client for host in self.members[:2]]

    def list_disks(self):
        return [self.deployment.disks[host] for host in self.members]

    async def start(self, host):
        for other in self.members:
            self.deployment.network.delay(host, other, LATENCY_S)
        process = self.deployment.running[host] = IdleProcess(self.deployment, host, self.members, self.OPTIONS)
        await self._nursery.start(process.run)

    def _has_converged(self, host):
        status = self.deployment.status(host)
        voters = {each.address.partition(":")[0] for each in status.members if each.voter}
        return status.quorum and voters == set(self.members)

    async def wait_serving(self):
        with trio.move_on_after(60):
            while not all(map(self._has_converged, self.members)):  # noqa: ASYNC110
                await trio.sleep(0.2)
        assert all(map(self._has_converged, self.members)), self.deployment.describe()
        for process in self.deployment.running.values():
            for event in process.events:
                self.note_event(event)
            process.events.clear()

    async def take_census(self):
        await self.wait_serving()
        return await super().take_census()

    async def deploy(self):
        for host in self.members[1:]:
            await self.deployment.stop([host])
            await self.start(host)
            await self.wait_serving()

    async def crash(self):
        await self.deployment.crash(self.members[1])
        await self.start(self.members[1])

    async def isolate_instance(self):
        """Cut off each instance in turn, which expires its session, and causes an election if it leads."""
        await isolate(self.deployment.network, self.members[next(self._positions)], self.members)

    async def replace_host(self):
        old, self.members[2] = self.members[2], f"host{next(self._serials)}"
        self.deployment.empty(self.members[2])
        await self.start(self.members[2])
        for host in (self.members[1], old):  # A majority of the current voters must run with the new list.
            await self.deployment.stop([host])
            await self.start(host)
        await self.wait_serving()
        await self.deployment.stop([old])
        del self.deployment.disks[old]


@asynccontextmanager
async def open_ageing_cluster():
    async with trio.open_nursery() as nursery:
        system = AgeingCluster(nursery)
        for host in system.members:
            await system.start(host)
        yield system
        await system.deployment.stop(system.members)


@pytest.mark.completeness
def test_every_recipe_is_used():
    assert set(USES) == find_recipe_names()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("steps", "census_interval"),
    [
        pytest.param(15, 15, marks=pytest.mark.long, id="small"),
        pytest.param(300, 50, marks=pytest.mark.nightly, id="full"),
    ],
)
@pytest.mark.parametrize("open_system", [open_ageing_ensemble, open_ageing_cluster], ids=["ensemble", "cluster"])
async def test_resources_return_to_fixed_bounds(open_system, steps, census_interval, autojump_clock):
    async with open_system() as system:
        await driver.age(system, steps, census_interval, print)
