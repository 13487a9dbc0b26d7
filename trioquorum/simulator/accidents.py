"""Accidents with files, memory and restores, none of which may lose an acknowledged write (quorum-protocol §21).

Each accident needs an exact sequence of stops and starts, which the random faults of the main phase rarely produce. So
each runs in an ensemble of its own, with a real server's default settings. The seed chooses the peers, the files and
the moments. The protocol's safety checker forbids some of these states, so only what clients see is judged.
"""

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Final

import msgspec
import trio

from trioquorum.config import Settings
from trioquorum.errors import TrioquorumError
from trioquorum.events import DigestMismatch, Event
from trioquorum.invariants import invariant
from trioquorum.limits import Limits
from trioquorum.server.peer.election.link_monitor import PROBE_INTERVAL_TICKS
from trioquorum.server.storage.epochs import ACCEPTED_EPOCH_FILE, CURRENT
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.needed_files import SIDE_FILES
from trioquorum.server.storage.provenance import ORIGIN_FILE, encode_origin
from trioquorum.server.storage.snapshot_files import SNAPSHOT, file_name
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.simulator.faulty_links import ChangedValue, LinkFaults
from trioquorum.simulator.nemesis import NEMESIS_PEER_ID, FaultInjected
from trioquorum.simulator.plan import Plan
from trioquorum.simulator.rollbacks import NoSafetyChecks
from trioquorum.simulator.trace import Trace
from trioquorum.testing.ensemble import MemoryEnsemble, open_ensemble
from trioquorum.testing.network import new_network
from trioquorum.tree.node import Node
from trioquorum.wire.zxid import epoch_start_zxid, zxid_epoch
from trioquorum.zab.restores import choose_epochs

FLUSH_S: Final = 0.002
OBSERVED_S: Final = 25.0
"""How long servers that must not serve are observed. This is longer than a term."""
SERVING_TIMEOUT_S: Final = 60.0
REPAIR_S: Final = 12.0
"""An idle server notices and replaces a lost file within this time."""
VALUE: Final = b"limit=100"
WRONG_VALUE: Final = b"limit=900"
SURVIVAL: Final = "every acknowledged write survives an accident"


async def check(plan: Plan, counts: Counter[str], trace: Trace) -> None:
    """Run the ``accidents`` of ``plan``. ``counts`` tallies them, and ``trace`` receives every event.

    Raises:
        InvariantViolation: a rule is broken.
    """
    for name in plan.accidents:
        rng = random.Random(f"accidents/{plan.seed}/{name}")
        accident = ACCIDENTS[name]
        voters = rng.choice(accident.voters)
        async with open_ensemble(
            new_network(),
            peers=voters,
            observers=accident.observers,
            alone=voters == 1 and not accident.observers and rng.random() < 0.5,
            settings=Settings(founding_wait_ms=-1),
            limits=Limits(snap_count=rng.choice((10, 1000)), snapshot_chunk_bytes=100),
            disk=lambda _: UnlinkingDisk(flush_latency_s=FLUSH_S),
            seed=plan.seed,
            start=False,
        ) as ensemble:
            ensemble.safety = NoSafetyChecks()
            ensemble.subscribe(lambda peer, event: trace.add(trio.current_time(), peer, event))
            ensemble.tell(NEMESIS_PEER_ID, FaultInjected(fault=name, what=f"{voters} voters"))
            site = Site(ensemble, voters, rng)
            await site.start()
            await site.write()
            await accident.run(site)
            counts["accidents"] += 1


class Site:
    """The ensemble of one accident, and the znodes whose creation it has acknowledged."""

    def __init__(self, ensemble: MemoryEnsemble, voters: int, rng: random.Random) -> None:
        self.ensemble = ensemble
        self.rng = rng
        self.voters = list(range(1, voters + 1))
        self.links = LinkFaults()
        self.links.install(ensemble)
        self._paths = (f"/write-{number}" for number in count())
        self._acknowledged: list[str] = []

    async def start(self) -> int:
        """Start the peers that are down, require all to serve, and return the leader."""
        await self.ensemble.start()
        return await self.wait_serving()

    async def wait_serving(self) -> int:
        """Require all running peers to serve, and return the leader."""
        leader = None
        with suppress(trio.TooSlowError):
            leader = await self.ensemble.wait_serving(within_s=SERVING_TIMEOUT_S)
        invariant(leader is not None, "the servers serve after an accident", running=self.ensemble.running())
        assert leader is not None
        return leader

    async def write(self) -> str:
        """Create some znodes with ``VALUE``, and return the last one's path."""
        async with self.ensemble.client(*self.ensemble.running()) as client:
            for _ in range(self.rng.choice((1, 3, 25))):
                path = next(self._paths)
                await client.create(path, VALUE)
                self._acknowledged.append(path)
        return path

    async def write_without_minority(self) -> tuple[list[int], list[int]]:
        """Stop the largest minority, write, and stop the others. Return the writers and that minority."""
        voters = self.rng.sample(self.voters, len(self.voters))
        writers, outdated = voters[: len(voters) // 2 + 1], voters[len(voters) // 2 + 1 :]
        await self.ensemble.stop(*outdated)
        await self.wait_serving()
        await self.write()
        await self.ensemble.stop()
        return writers, outdated

    def copy_files(self, peer: int) -> dict[str, bytes]:
        """Return the files that ``peer`` has now."""
        return {name: bytes(data) for name, data in self.ensemble.peers[peer].disk.files.items()}

    def replace_disk(self, peer: int, files: Mapping[str, bytes]) -> None:
        """Give the stopped ``peer`` a disk with ``files``."""
        self.ensemble.peers[peer].disk = MemoryDisk(files, flush_latency_s=FLUSH_S)

    async def require_wait(self, peers: Sequence[int]) -> None:
        """Start ``peers``, which lack an acknowledged write, and require that they establish no leader."""
        await self.ensemble.start(*peers)
        await trio.sleep(OBSERVED_S)
        invariant(self.ensemble.leader() is None, SURVIVAL, served_by=peers)

    async def require_all_writes(self) -> None:
        """Start all peers, and require that each serves every acknowledged write."""
        await self.start()
        for peer in self.ensemble.peers:
            async with self.ensemble.client(peer) as client:
                await client.sync("/")
                for path in self._acknowledged:
                    value = (await client.get(path))[0] if await client.exists(path) else None
                    invariant(value == VALUE, SURVIVAL, peer=peer, path=path, value=value)


async def delete_files(site: Site) -> None:
    """Delete or empty the same kind of files under all running servers, which then stop at once or crash later."""
    ensemble, rng = site.ensemble, site.rng
    await trio.sleep(rng.uniform(2.5, 10.0))
    prefix, empties = rng.choice((("log.", False), ("log.", True), ("snapshot.", False), ("", False)))
    for peer in ensemble.peers.values():
        assert isinstance(peer.disk, UnlinkingDisk)
        for name in [name for name in peer.disk.files if name.startswith(prefix)]:
            (peer.disk.empty if empties else peer.disk.unlink)(name)
    if rng.random() < 0.7:
        await site.write()
    if rng.random() < 0.5:
        await ensemble.stop()
    else:
        await trio.sleep(REPAIR_S)
        await ensemble.crash()
    for peer in ensemble.peers.values():
        invariant(peer.disk.files.keys() >= SIDE_FILES, SURVIVAL, peer=peer.id, files=sorted(peer.disk.files))
    await site.require_all_writes()


async def copy_directory(site: Site) -> None:
    """Replace a writer's directory with a copy of an outdated server's, and start it beside the outdated servers."""
    await trio.sleep(site.rng.uniform(0.1, 5.0))
    writers, outdated = await site.write_without_minority()
    site.replace_disk(writers[0], site.copy_files(outdated[0]))
    await site.require_wait([writers[0], *outdated])
    await site.require_all_writes()


async def roll_back_volume(site: Site) -> None:
    """Put a writer on a volume snapshot that is older than what the outdated servers have seen it commit."""
    await trio.sleep(2.5)
    snapshots = {peer: site.copy_files(peer) for peer in site.voters}
    await site.write()
    await trio.sleep(2 * (PROBE_INTERVAL_TICKS + 1) * site.ensemble.peers[1].config.tick_time_ms / 1000)
    writers, outdated = await site.write_without_minority()
    site.replace_disk(writers[0], snapshots[writers[0]])
    await site.require_wait([writers[0], *outdated])
    await site.require_all_writes()


async def empty_all_voters(site: Site) -> None:
    """Restart all voters with empty disks, beside a running observer that has the last copy."""
    await trio.sleep(2.5)
    await site.ensemble.stop(*site.voters)
    for peer in site.voters:
        site.replace_disk(peer, {})
    await trio.sleep(site.rng.uniform(0.0, 30.0))
    await site.require_wait(site.voters)


async def restore_with_two_lists(site: Site) -> None:
    """Restore five servers, of which the first two still have a list of three. At most one list may get a leader."""
    ensemble = site.ensemble
    await ensemble.stop()
    db = ensemble.peers[1].database
    zxid, current = db.last_zxid, zxid_epoch(db.last_zxid)
    epochs = choose_epochs(0, current + 1, current)
    files = {
        file_name(SNAPSHOT, zxid): b"".join(snapshot_chunks(db.tree, zxid, 1000)),
        ORIGIN_FILE: encode_origin(
            current, zxid, db.origin.cluster_id, rolled_back=True, restore_epoch=epochs.restore_epoch
        ),
        ACCEPTED_EPOCH_FILE: b"%d" % epochs.accepted,
        CURRENT: b"%d" % current,
    }
    for peer in ensemble.peers.values():
        site.replace_disk(peer.id, files)
        if peer.id <= 2:
            peer.config = msgspec.structs.replace(peer.config, peers=peer.config.peers[:3])
    await ensemble.start(3, 4, 5)
    await trio.sleep(site.rng.uniform(0.0, 10.0))
    await ensemble.start(1, 2)
    await trio.sleep(OBSERVED_S)
    leaders = {term.leader for peer in ensemble.peers.values() if (term := peer.established)}
    invariant(len(leaders) <= 1, "restored servers have at most one leader", leaders=leaders)


async def corrupt_winner(site: Site) -> None:
    """Change a value in the memory of the next election's winner. The leader fails as soon as a digest shows that."""
    ensemble, winner = site.ensemble, site.voters[-1]
    await ensemble.stop(winner)
    await site.wait_serving()
    leader = await site.start()
    path = await site.write()
    async with ensemble.client(winner) as client:
        await client.create(f"{path}/first")
    await trio.sleep(1)
    node = ensemble.peers[winner].database.tree.nodes[path]
    assert isinstance(node, Node)
    assert isinstance(node.record, bytes)
    node.record = node.record.replace(VALUE, WRONG_VALUE)

    def fail_at_mismatch(_: int, event: Event) -> None:
        if isinstance(event, DigestMismatch) and ensemble.peers[leader].running:
            ensemble.power_off(leader)

    unsubscribe = ensemble.subscribe(fail_at_mismatch)
    with suppress(TrioquorumError), trio.move_on_after(OBSERVED_S):
        async with ensemble.client(winner) as client:
            await client.create(f"{path}/second")
    unsubscribe()
    await ensemble.wait_down(leader)
    await site.wait_serving()
    await site.require_all_writes()


async def damage_snapshot_transfer(site: Site) -> None:
    """Change a value in the snapshot that the next election's winner receives, and then crash the leader."""
    ensemble, winner = site.ensemble, site.voters[-1]
    await ensemble.stop(winner)
    await site.wait_serving()
    site.replace_disk(winner, {})
    with site.links.apply(ChangedValue(winner, VALUE, WRONG_VALUE)):
        leader = await site.start()
    await ensemble.crash(leader)
    await site.wait_serving()
    await site.require_all_writes()


async def download_and_upload(site: Site) -> None:
    """Copy the tree while multis change it, and restore that copy as if it came from an ensemble in a later epoch."""
    ensemble, leader = site.ensemble, await site.wait_serving()
    paths = [f"/together-{number}" for number in range(40)]
    async with ensemble.client(leader) as client, trio.open_nursery() as nursery:
        for path in paths:
            await client.create(path, b"0")

        async def change_all() -> None:
            for number in count(1):
                transaction = client.transaction()
                for path in paths:
                    transaction.set(path, b"%d" % number)
                await transaction.commit()

        nursery.start_soon(change_all)
        for peer in ensemble.peers.values():
            peer.disk.flush_latency_s = 0.0  # Virtual time stands still during the copy.
        tree = await ensemble.peers[site.rng.choice(site.voters)].database.copy_tree(lambda *_: None)
        nursery.cancel_scope.cancel()
    assert tree is not None
    values = {tree.nodes[path].data for path in paths}
    invariant(len(values) == 1, "a download is the tree as of one transaction", values=values)
    foreign = tree.last_zxid = epoch_start_zxid(zxid_epoch(tree.last_zxid) + site.rng.randint(2, 1 << 28))
    await ensemble.peers[leader].leadership.restore(tree)
    await site.wait_serving()
    path = await site.write()
    async with ensemble.client() as client:
        await client.sync("/")
        token = (await client.get(path))[1].czxid
    invariant(token > foreign, "fencing tokens after an upload exceed those of its source", token=token)
    await site.require_all_writes()


class UnlinkingDisk(MemoryDisk):
    """A disk whose files another program can delete or empty while the server has them open."""

    def unlink(self, name: str) -> None:
        """Delete a file. Appends through an open descriptor still succeed."""
        del self.files[name]
        self._changed(name)

    def empty(self, name: str) -> None:
        """Truncate a file to nothing. The next append then leaves a hole, which this writes at once."""
        self.files[name] = bytearray(len(self.files[name]))
        self._changed(name)

    async def append(self, name: str, data: bytes) -> None:
        """Append to a file, or to nowhere if it was deleted."""
        await (super().append(name, data) if name in self.files else self.flush(name, len(data)))


class Accident(msgspec.Struct, frozen=True):
    """The function that ``run``s an accident, the numbers of ``voters`` to draw from, and the number of observers."""

    run: Callable[[Site], Awaitable[None]]
    voters: tuple[int, ...] = (3, 5)
    observers: int = 0


ACCIDENTS: Final = {
    "deleted_files": Accident(delete_files, (1, 3)),
    "copied_directory": Accident(copy_directory),
    "old_volume": Accident(roll_back_volume),
    "emptied_voters": Accident(empty_all_voters, (1, 3), observers=1),
    "two_lists": Accident(restore_with_two_lists, (5,)),
    "corrupt_winner": Accident(corrupt_winner),
    "damaged_transfer": Accident(damage_snapshot_transfer),
    "upload": Accident(download_and_upload, (1, 3)),
}
