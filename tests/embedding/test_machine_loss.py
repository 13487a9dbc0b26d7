"""With the defaults of ``cluster()``, the holders on healthy machines keep their locks when a minority fails.

The exception is a leader that falls silent without closing its links. It is replaced too late for the leases of such
short sessions, so the matrix has those faults only for followers.
"""

from contextlib import suppress
from itertools import product
from types import SimpleNamespace

import pytest
import trio

from tests.embedding.deployment import FLUSH_S, address, deploy
from tests.kit.samples import sample
from tests.server.peer.machines import freezable
from trioquorum.client import Connection
from trioquorum.client.chroot import NO_CHROOT
from trioquorum.client.recipes import Lock
from trioquorum.client.session import Session
from trioquorum.embedding.cluster import RECONNECT_DELAY_MS, REQUEST_TIMEOUT_MS, SESSION_TIMEOUT_MS
from trioquorum.embedding.dialing import MemberDialer
from trioquorum.errors import TrioquorumError
from trioquorum.events import Established
from trioquorum.testing import dial_over, seeded
from trioquorum.transport import LOOPBACK, Address

LEADER_FAULTS = ("stopped", "killed", "hung disk")
FAULTS = (*LEADER_FAULTS, "dead", "frozen", "cut off", "mute", "deaf")
TIMEOUT_S = SESSION_TIMEOUT_MS / 1000
RENEWAL_S = TIMEOUT_S / 4
FAULT_S = 2 * TIMEOUT_S
LEASE_AGES = (0.1, 0.5, 0.98)
PHASES = (0.01, 0.11)
"""Delays that put the fault at different times between two heartbeats."""

CELLS = [
    *((voters, fault, "") for voters, fault in product((3, 5), LEADER_FAULTS)),
    *((voters, "", fault) for voters, fault in product((3, 5), FAULTS)),
    *((5, *faults) for faults in product(LEADER_FAULTS, FAULTS)),
]
"""The number of voters, the leader's fault, and the fault of its likeliest successor."""


class MemoryDialer(MemberDialer):
    """Chooses servers as ``cluster()`` does, and reaches them on the in-memory network."""

    def __init__(self, process):
        routes = [address(host) for host in process.members if host != process.host]
        ports = [process.instance.peer_address.port]
        super().__init__(SimpleNamespace(routes=routes, prepare_dial=lambda: ports), may_leave_host=True)
        self._process, self._rotation = process, 0

    async def _connect(self, server):
        scheme, host = ("memory", self._process.host) if server.host == LOOPBACK else ("tcp", server.host)
        return await super()._connect(dial_over(self._process.transport, Address(scheme, host, server.port)))


def open_client(process):
    """Open a client with the options of the one that ``cluster()`` returns."""
    dialer = MemoryDialer(process)
    dialer.session = Session(
        [dialer, dialer], SESSION_TIMEOUT_MS, REQUEST_TIMEOUT_MS, None, None, reconnect_delay_ms_max=RECONNECT_DELAY_MS
    )
    return Connection(lambda: dialer.session, NO_CHROOT, REQUEST_TIMEOUT_MS, follow=False, wait=True)


async def fail(deployment, host, fault):
    if fault == "stopped":
        await deployment.stop(host)
    elif fault == "killed":
        await deployment.crash(host)
    elif fault == "hung disk":
        deployment.disks[host].flush_latency_s = FAULT_S
    elif fault in ("dead", "frozen"):
        seeded.schedule().freeze(host)
    for other in sorted(deployment.disks.keys() - {host}):
        if fault in ("dead", "cut off", "mute"):
            deployment.network.cut_one_way(host, other)
        if fault in ("dead", "cut off", "deaf"):
            deployment.network.cut_one_way(other, host)


def repair(deployment):
    deployment.network.heal_all()
    for host, disk in deployment.disks.items():
        seeded.schedule().thaw(host)
        disk.flush_latency_s = FLUSH_S


def leads(process):
    return [event.role for event in process.events if isinstance(event, Established)][-1] == "leader"


async def lose_locks(voters, leader_fault, follower_fault, phase_s):
    """Inject the faults under holders on every healthy host and at every age of their lease; return those that lost."""
    hosts, handles = "abcde"[:voters], {}

    async def hold(host, age):
        await trio.sleep(RENEWAL_S * (1 - age))
        async with open_client(deployment.running[host]) as client:
            with suppress(TrioquorumError):
                async with Lock(client, f"/{host}-{age}") as handles[host, age]:
                    await trio.sleep_forever()

    async with deploy(hosts) as deployment, trio.open_nursery() as nursery:
        *_, follower, leader = sorted(hosts, key=lambda host: leads(deployment.running[host]))
        faults = {follower: follower_fault, leader: leader_fault}
        holders = list(product([host for host in hosts if not faults.get(host)], LEASE_AGES))
        await trio.sleep(phase_s)
        for holder in holders:
            nursery.start_soon(hold, *holder)
        await trio.sleep(2 * RENEWAL_S)
        for host, fault in faults.items():
            nursery.start_soon(fail, deployment, host, fault)
        await trio.sleep(FAULT_S)
        lost = [holder for holder in holders if handles[holder].lost]
        repair(deployment)
        nursery.cancel_scope.cancel()
    return lost


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("voters", "leader_fault", "follower_fault", "phase_s"),
    sample([(*cell, phase_s) for cell, phase_s in product(CELLS, PHASES)], quick=[(3, "killed", "", 0.01)], long=6),
)
@freezable
async def test_no_lock_is_lost_with_a_minority(voters, leader_fault, follower_fault, phase_s):
    assert await lose_locks(voters, leader_fault, follower_fault, phase_s) == []
