"""In-memory machines on which an operator runs one ensemble, and the promises that this ensemble has to keep.

Unlike in ``sites.py``, a server's id is independent of its machine. A server can therefore move to another address,
and a former server can run beside the one that has taken its id.
"""

import itertools
from contextlib import asynccontextmanager
from pathlib import Path

import trio
from msgspec import structs

from tests.protocol.reconfig.kit import SETTINGS, operator
from trioquorum.config import PeerSpec, quorum_config
from trioquorum.config.server import MembershipSource
from trioquorum.errors import ConfigError, first_cause
from trioquorum.events import Established, MembershipChanged
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing import open_ensemble
from trioquorum.testing.network import CLIENT_PORT, ELECTION_PORT, QUORUM_PORT, node_name
from trioquorum.testing.peer import MemoryPeer
from trioquorum.transport import Address
from trioquorum.tree.paths import CONFIG
from trioquorum.zab.reconfig import parse_config
from trioquorum_transports.memory import MemoryNetwork

SERVING_S = 120.0
WALL_OFFSET_MS = 100_000_000_000
"""Moves the virtual wall clock into the years in which restores derive their epochs from it."""


class Fleet:
    """``members`` is the list that the operator intends, by server id. ``former`` has the machines that have left it.

    A member's machine is the host of its addresses. A machine keeps its file and its disk until the operator changes
    them.
    """

    def __init__(self, ensemble):
        self.ensemble = ensemble
        self.members = {}
        self.former = []
        self.reconfig_enabled = True
        self.reconfigured_at = 0
        """The version of the reconfiguration that is in force, or 0 while the file is the membership."""
        self.given_up = set()
        self.acknowledged = []
        self._versions = set()
        self._leaders = {}
        self._template = ensemble.peers.pop(1).config
        ensemble.subscribe(self._check_event)

    # Machines and files

    def add_machine(self, sid, role="participant"):
        """Return the entry of server ``sid`` on a new machine with an empty disk."""
        machine = len(self.ensemble.peers) + 1
        config = structs.replace(self._template, my_id=machine)
        self.ensemble.peers[machine] = MemoryPeer(config, MemoryDisk(), self.ensemble.network, seed=0)
        self.ensemble.peers[machine].wall_offset_ms = WALL_OFFSET_MS
        ports = {"quorum": QUORUM_PORT, "election": ELECTION_PORT, "client": CLIENT_PORT}
        addresses = {name: Address("memory", node_name(machine), port) for name, port in ports.items()}
        return PeerSpec(id=sid, role=role, **addresses)

    def with_role(self, sid, role):
        return structs.replace(self.members[sid], role=role)

    def machine(self, sid):
        return self.machine_of(self.members[sid])

    def machine_of(self, spec):
        return next(peer for peer in self.ensemble.peers.values() if peer.node == spec.quorum.host)

    @property
    def voters(self):
        return sorted(sid for sid, spec in self.members.items() if spec.role == "participant")

    @property
    def listed(self):
        return quorum_config(self.members.values())

    def distribute(self, *ids, listed=None, version=0):
        """Put a file with the entries ``listed`` on the machines of ``ids``. Both default to all members.

        A ``version`` makes it a dynamic file, as a reconfiguration leaves beside a ``zoo.cfg``.
        """
        for sid in ids or self.members:
            self.machine(sid).config = structs.replace(
                self._template,
                my_id=sid,
                peers=tuple(listed or self.members.values()),
                config_version=version,
                client_addresses=(self.members[sid].client,),
                reconfig_enabled=self.reconfig_enabled,
                membership_source=MembershipSource(Path("memory/peers.toml")),
            )

    def retire(self, *ids):
        """Remove servers from the intended list, and return their machines, which keep their disks and files."""
        machines = [self.machine_of(self.members.pop(sid)) for sid in ids]
        self.former += machines
        return machines

    def give_up_reconfigurations(self):
        self.given_up |= self._versions
        self.reconfigured_at = 0

    # Processes

    async def start(self, *ids):
        await self.ensemble.start(*(self.machine(sid).id for sid in ids or self.members))

    async def stop(self, *ids, crash=False):
        await self.switch_off(map(self.machine, ids or self.members), crash=crash)

    async def switch_off(self, machines, *, crash=False):
        if running := [machine.id for machine in machines if machine.running]:
            await (self.ensemble.crash if crash else self.ensemble.stop)(*running)

    async def restart(self, *ids):
        """Do a rolling restart, with the leader last."""
        for sid in sorted(ids or self.members, key=lambda sid: self.machine(sid).state == "leading"):
            await self.stop(sid)
            await self.start(sid)
            await self.wait_serving()

    @property
    def running(self):
        return [sid for sid in self.members if self.machine(sid).running]

    def find_leader(self):
        """Return the leader under which all running members serve, or None."""
        terms = [self.machine(sid).established for sid in self.running]
        return terms[0].leader if all(terms) and len({(it.leader, it.epoch) for it in terms}) == 1 else None

    async def wait_serving(self):
        await self.ensemble.wait_until(lambda: self.find_leader() is not None, SERVING_S)

    async def reconfigure(self, *args, **options):
        """Send a reconfiguration, as ``trioquorum members`` does."""
        await self.wait_serving()
        async with operator(self.ensemble, self.machine(self.running[0]).id) as client:
            text, _ = await client.reconfig(*args, **options)
        self.reconfigured_at = parse_config(text).version
        self._versions.add(self.reconfigured_at)
        await trio.sleep(1)

    # The promises

    def _check_event(self, machine, event):
        if all(spec.quorum.host != node_name(machine) for spec in self.members.values()):
            return
        if isinstance(event, MembershipChanged):
            assert event.version not in self.given_up, f"machine {machine} is back at the given-up {event}"
        if isinstance(event, Established) and event.role == "leader":
            assert self._leaders.setdefault(event.epoch, machine) == machine, f"two leaders in epoch {event.epoch}"

    async def write(self):
        """Write a znode, and check that every running member has it and all earlier ones."""
        await self.wait_serving()
        async with self.ensemble.client(*(self.machine(sid).id for sid in self.running)) as client:
            self.acknowledged.append(await client.create(f"/write{len(self.acknowledged)}"))
        await trio.sleep(0.1)
        for sid in self.running:
            assert set(self.acknowledged) <= set(self.machine(sid).database.tree.nodes), f"server {sid} lost writes"

    async def check(self):
        """Check that all members serve as one ensemble, with the intended list and all data."""
        assert self.running == list(self.members)
        await self.write()
        for sid, spec in self.members.items():
            machine = self.machine(sid)
            shown = parse_config(machine.database.tree.nodes[CONFIG].data.decode())
            for config in (shown, *machine.configs):
                assert config.members == self.listed.members, f"server {sid} has the list {config.text()}"
            assert machine.configs[0].version == self.reconfigured_at
            assert (machine.state == "observing") == (spec.role == "observer"), f"server {sid} is {machine.state}"

    async def check_minorities(self):
        """Crash each largest minority of the voters in turn."""
        for minority in filter(None, itertools.combinations(self.voters, (len(self.voters) - 1) // 2)):
            await self.stop(*minority, crash=True)
            await self.write()
            await self.start(*minority)
            await self.wait_serving()


@asynccontextmanager
async def open_fleet():
    """Yield a ``Fleet`` without machines. The safety checker is off: it allows no restore and no new address."""

    def failed(life, error):
        """A former server may refuse to start. A member that does so fails the next check."""
        return isinstance(first_cause(error), ConfigError)

    async with open_ensemble(MemoryNetwork(), peers=1, settings=SETTINGS, start=False, failed=failed) as ensemble:
        ensemble.safety.check = ensemble.safety.frame = lambda *_, **__: None
        yield Fleet(ensemble)
