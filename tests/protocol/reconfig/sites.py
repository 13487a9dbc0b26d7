"""In-memory ensembles whose operator edits configuration files, with the data that each kind of origin leaves."""

import json
from contextlib import asynccontextmanager
from pathlib import Path

from msgspec import structs

from tests.protocol.reconfig.kit import SETTINGS, operator
from trioquorum.config import quorum_config
from trioquorum.config.server import MembershipSource
from trioquorum.errors import ConfigError, first_cause
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing import open_ensemble
from trioquorum.testing.network import CLIENT_PORT
from trioquorum.transport import Address
from trioquorum_transports.memory import MemoryNetwork

INITIAL = 0x100000000
"""The version that ZooKeeper and 0.1.0 give to the list of an ensemble's first leader."""


class Site:
    """Six machines. ``file`` is the server list that the operator has last distributed, by id."""

    def __init__(self, ensemble, refusals, file_path):
        self.ensemble = ensemble
        self.refusals = refusals
        self.file = {}
        self.settings = {"membership_source": MembershipSource(file_path)}
        self.acknowledged = []
        self._specs = {peer.id: peer.config.me for peer in ensemble.peers.values()}

    def edit(self, voters, observers=(), moved=()):
        """Distribute a new file, which a server reads at its next start. The ``moved`` servers get other addresses."""
        self.file = {sid: self._specs[sid] for sid in voters}
        self.file |= {sid: structs.replace(self._specs[sid], role="observer") for sid in observers}
        for sid in moved:
            node = self.file[sid].quorum.host
            addresses = {"quorum": Address("memory", node, 7001), "election": Address("memory", node, 7002)}
            self.file[sid] = structs.replace(self.file[sid], **addresses)

    @property
    def listed(self):
        return quorum_config(self.file.values())

    async def start(self, *ids):
        for sid in ids:
            peer = self.ensemble.peers[sid]
            peer.config = structs.replace(peer.config, peers=tuple(self.file.values()), **self.settings)
        await self.ensemble.start(*ids)

    async def restart(self, *ids):
        """Do a rolling restart, with the leader last."""
        for sid in sorted(ids, key=lambda sid: sid == self.ensemble.leader()):
            await self.ensemble.stop(sid)
            await self.start(sid)
            await self.ensemble.wait_serving()

    async def lose(self, sid):
        await self.ensemble.crash(sid)
        self.ensemble.peers[sid].disk = MemoryDisk()

    async def write(self):
        """Write a znode, and check that every earlier one exists."""
        await self.ensemble.wait_serving()
        async with self.ensemble.client(*self.ensemble.running()) as client:
            self.acknowledged.append(await client.create(f"/write{len(self.acknowledged)}"))
            assert set(self.acknowledged) <= {f"/{name}" for name in await client.get_children("/")}

    async def reconfigure(self):
        """Make the file's list the membership, as ``trioquorum members`` does."""
        async with operator(self.ensemble, await self.ensemble.wait_serving()) as client:
            await client.reconfig(new_members=self.listed.text().splitlines()[:-1])

    async def problems(self, sid):
        """Return the problems that ``trioquorum status`` reads from a server."""
        return await self.read_conf(sid, "problem")

    async def read_conf(self, sid, key):
        """Return the values of ``key`` in a server's response to ``conf``."""
        address = Address("memory", f"peer{sid}", CLIENT_PORT)
        link = await self.ensemble.network.transport("operator").connect(address, frame_bytes_max=1 << 20)
        await link.send(b"conf")
        answer = (await link.receive()).decode()
        await link.aclose()
        return [line.removeprefix(f"{key}=") for line in answer.splitlines() if line.startswith(f"{key}=")]

    def store_initial_list(self, name, *ids):
        """Give stopped servers the file ``name`` and the ``origin`` file that 0.1.0 wrote under a versioned list."""
        for sid in ids:
            files = self.ensemble.peers[sid].disk.files
            files[name] = bytearray(self.listed.with_version(INITIAL).text().encode())
            files["origin"] = bytearray(json.dumps(json.loads(files["origin"]) | {"lists": []}).encode())


@asynccontextmanager
async def open_site(file_path=Path("memory/peers.toml"), **options):
    """Yield a ``Site`` without running servers. The safety checker is off: it allows no restore and no new address."""
    refusals = []

    def failed(life, error):
        refusals.append(first_cause(error))
        return isinstance(refusals[-1], ConfigError)

    async with open_ensemble(
        MemoryNetwork(), peers=6, settings=SETTINGS, start=False, failed=failed, **options
    ) as ensemble:
        ensemble.safety.check = ensemble.safety.frame = lambda *_, **__: None
        yield Site(ensemble, refusals, file_path)
