"""Every committed change is audited, whatever happens to its connection or to the role of its peer."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.kit.frame_client import session, slow_disks
from tests.kit.raw_clients import create, request
from tests.kit.samples import sample
from trioquorum.config import Settings
from trioquorum.events import Audited
from trioquorum.limits import Throttles
from trioquorum.testing import open_ensemble
from trioquorum.wire.records import Op
from trioquorum_transports.memory import MemoryNetwork


@asynccontextmanager
async def audited(**options):
    """Yield an ensemble with an observer, its leader, and the list of its audit records."""
    records = []

    def note(peer, event):
        if isinstance(event, Audited):
            records.append({"peer": peer, **dict(field.split("=", 1) for field in event.line.split("\t"))})

    settings = Settings(audit_enabled=True, container_check_interval_ms=1000)
    async with open_ensemble(MemoryNetwork(), observers=1, settings=settings, **options) as ensemble:
        ensemble.subscribe(note)
        yield ensemble, await ensemble.wait_serving(), records


@pytest.mark.sampled(6)
@pytest.mark.slow
@pytest.mark.parametrize("throttled", [False, True])
@pytest.mark.parametrize("fault", ["disconnect", "reconnect", "move", "close_session", "handover", "leader_crash"])
@pytest.mark.parametrize("role", sample(["leader", "follower", "observer"], quick=["follower"], long=0))
async def test_each_committed_write_is_audited_once(role, fault, throttled, autojump_clock):
    throttles = Throttles(request_max=2, request_drop_stale=False) if throttled else None
    async with audited(throttles=throttles) as (ensemble, leader, records):
        peer = {"leader": leader, "follower": leader % 3 + 1, "observer": 4}[role]
        async with session(ensemble, peer) as client:
            slow_disks(ensemble, 0.05)
            await client.send(*(create(xid, f"/n{xid}") for xid in range(1, 6)))
            await trio.sleep(0.02)
            if fault == "close_session":
                await client.send(request(6, Op.CLOSE_SESSION))
            elif fault == "handover":
                await ensemble.peers[leader].leadership.hand_over()
            elif fault == "leader_crash":
                await trio.sleep(0.02)
                await (ensemble.stop(leader) if role == "leader" else ensemble.crash(leader))
                await trio.sleep(20)
                await ensemble.start(leader)
        if fault in ("reconnect", "move"):
            async with session(ensemble, peer if fault == "reconnect" else peer % 3 + 1, client) as again:
                await again.send(*(create(xid, f"/m{xid}") for xid in range(1, 4)))  # The xids are used again.
        await trio.sleep(5)
        leader = await ensemble.wait_serving()
        created = sorted(path for path in ensemble.peers[leader].database.tree.nodes if path[1:2] in ("n", "m"))
    assert created
    result = "unknown" if (role, fault) == ("leader", "leader_crash") else "success"  # The client's peer has stopped.
    assert sorted(it["znode"] for it in records if (it["operation"], it["result"]) == ("create", result)) == created
    assert all(it["session"] == f"{client.session:#x}" for it in records if it["operation"] == "create")


async def test_a_write_in_flight_when_its_peer_stops_is_audited_as_unknown(autojump_clock):
    async with audited() as (ensemble, leader, records):
        follower = leader % 3 + 1
        async with session(ensemble, follower) as client:
            slow_disks(ensemble, 0.05)
            await client.send(create(1, "/late"))
            await trio.sleep(0.01)
            await ensemble.stop(follower)
        await trio.sleep(1)
        assert "/late" in ensemble.peers[leader].database.tree.nodes
    assert [it["result"] for it in records if it.get("znode") == "/late"] == ["unknown"]


async def test_the_deletion_of_a_container_is_audited(autojump_clock):
    async with audited() as (ensemble, leader, records), ensemble.client() as client:
        await client.create("/container", container=True)
        await client.delete(await client.create("/container/child"))
        await trio.sleep(5)
        assert not await client.exists("/container")
    assert leader in [it["peer"] for it in records if (it["operation"], it.get("znode")) == ("delete", "/container")]
