"""The states in which a voter's disk can be found, made by real ensembles and by the real operator commands."""

import shutil
import tempfile
from contextlib import asynccontextmanager, contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio

from trioquorum.limits import Limits
from trioquorum.server.storage.disk import LOCK_FILE
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.offline.logs import truncate
from trioquorum.server.storage.set_aside import set_aside
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.testing import open_ensemble
from trioquorum.testing.seeded import run
from trioquorum.tools.backup import importing, restoring
from trioquorum.tools.backup.create import back_up_directory
from trioquorum_transports.memory import MemoryNetwork

WRITES = ("/backed-up", "/before-snapshot", "/before-outage", "/in-snapshot", "/in-newest-log")
"""The acknowledged writes of the ensemble under test, in order. Each disk holds a prefix of them."""
PAIR = ("/pair-a", "/pair-z")
"""Two znodes that are only ever changed together, by a multi."""


class Disk(NamedTuple):
    files: dict[str, bytes]
    holds: int


def own_disk(sid, files, kind=MemoryDisk):
    """Return a disk with ``files`` as if server ``sid`` had written them. Otherwise they would count as a copy."""
    try:
        origin = msgspec.json.decode(files.get("origin", b"{}"), type=dict)
    except msgspec.DecodeError:
        origin = {}
    if origin.get("server", -1) not in (-1, sid):
        files = files | {"origin": msgspec.json.encode(origin | {"server": sid})}
    return kind(files)


class SlowSnapshots(MemoryDisk):
    """Each chunk of a snapshot takes 10 ms, so that a test can write in the middle of one."""

    @asynccontextmanager
    async def stream_atomic(self, name):
        async with super().stream_atomic(name) as file:
            write = file.write

            async def write_slowly(chunk):
                await trio.sleep(0.01)
                await write(chunk)

            file.write = write_slowly
            yield file


@asynccontextmanager
async def unchecked_ensemble(peers=3, **options):
    """An ensemble with separate log directories, without the safety checker, which forbids rollbacks."""
    async with open_ensemble(MemoryNetwork(), peers=peers, start=False, **options) as ensemble:
        ensemble.safety.check = ensemble.safety.frame = lambda *_, **__: None
        for peer in ensemble.peers.values():
            peer.log_apart = True
        yield ensemble


def files_of(peer):
    return {name: bytes(data) for name, data in peer.disk.files.items()}


async def _history(peers):
    """Run the ensemble under test, and copy the disk of peer 1 at several moments."""
    copies = {}
    async with unchecked_ensemble(peers, limits=Limits(snapshot_chunk_bytes=100), disk=lambda _: SlowSnapshots()) as it:
        await it.start()
        await it.wait_serving()
        peer = it.peers[1]
        async with it.client(1) as client:
            for path in (PAIR[0], WRITES[0], *(f"/pair-filler{number}" for number in range(8)), PAIR[1]):
                await client.create(path, bytes(100))
            copies["backup"], copies["backup zxid"] = files_of(peer), peer.database.last_zxid
            await client.create(WRITES[1])
            await peer.database.take_snapshot()
            await client.create(WRITES[2])
            await trio.sleep(3)
            copies["behind"] = files_of(peer)
            await client.create(WRITES[3])
            await peer.database.take_snapshot()
            await client.create(WRITES[4])
            copies["just written"] = files_of(peer)
            await trio.sleep(3)
            copies["current"] = files_of(peer)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(peer.database.take_snapshot)
                await trio.sleep(0.1)
                multi = client.transaction()
                for path in PAIR:
                    multi.set(path, b"changed")
                await multi.commit()
            copies["fuzzy"] = files_of(peer)
    return copies


async def _other_data(peers, alone):
    async with unchecked_ensemble(1 if alone else peers, alone=alone, seed=9) as ensemble:
        await trio.sleep(100)  # The cluster id is a timestamp.
        await ensemble.start()
        await ensemble.wait_serving()
        async with ensemble.client(1) as client:
            for number in range(5 if alone else 40):
                await client.create(f"/other{number}")
        return files_of(ensemble.peers[1])


def without(files, *prefixes):
    return {name: data for name, data in files.items() if not name.startswith(prefixes)}


def without_newest(files, prefix):
    return without(files, sorted_by_zxid(files, prefix)[-1][1])


@cache
def disk_states(peers=3):
    """Return every state of a disk by name. The files do not depend on the server's id."""
    copies = run(1, _history, peers)
    current, everything = copies["current"], len(WRITES)
    crashed = copies["just written"]  # Its last write is acknowledged, but only `complete` shows that there was one.
    return {
        "current": Disk(current, everything),
        "behind": Disk(copies["behind"], 3),
        "empty": Disk({}, 0),
        "log directory lost": Disk(without(crashed, LOG, "complete"), 4),
        "logs and snapshots removed": Disk(without(current, LOG, SNAPSHOT), 0),
        "newest log lost": Disk(without_newest(crashed, LOG), 4),
        "newest snapshot lost": Disk(without_newest(current, SNAPSHOT), everything),
        "restored": Disk(trio.run(restored, copies["backup"]), 1),
        "imported": Disk(imported(without(current, "origin", "complete")), everything),
        "truncated": Disk(on_directory(current, truncate, copies["backup zxid"]), 1),
        "standalone": Disk(run(1, _other_data, peers, True), 0),
        "another ensemble": Disk(run(1, _other_data, peers, False), 0),
        # Beyond the twelve above, which are combined exhaustively:
        "just crashed": Disk(crashed, everything),
        "torn snapshot": Disk(without_newest(copies["fuzzy"], LOG), everything),
        "only epoch files": Disk(without(current, LOG, SNAPSHOT, "origin", "complete"), 0),
        "older files copied in": Disk(without(current, LOG, SNAPSHOT) | _data_files(copies["backup"]), 1),
        "ZooKeeper's directory": Disk(without(current, "origin", "complete"), everything),
    }


def _data_files(files):
    return {name: data for name, data in files.items() if name.startswith((LOG, SNAPSHOT))}


@contextmanager
def directory_with(files):
    """Yield a real data directory that holds ``files``."""
    top = Path(tempfile.mkdtemp(prefix="recovery-"))
    try:
        (top / "data/version-2").mkdir(parents=True)
        for name, data in files.items():
            (top / "data/version-2" / name).write_bytes(data)
        yield top / "data"
    finally:
        shutil.rmtree(top)


def files_in(data_dir):
    folder = data_dir / "version-2"
    return {file.name: file.read_bytes() for file in folder.iterdir() if file.name != LOCK_FILE and file.is_file()}


def on_directory(files, command, *arguments):
    """Run an async command on a real directory, outside of virtual time, and return the resulting files."""
    with directory_with(files) as data_dir:
        trio.run(command, data_dir, *arguments)
        return files_in(data_dir)


async def restored(files):
    """`trioquorum backup` and `trioquorum restore`, which use no thread and so do not disturb virtual time."""
    with directory_with(files) as data_dir:
        await back_up_directory(data_dir.with_name("backup"), data_dir)
        restoring.restore(data_dir.with_name("backup"), [data_dir.with_name("restored")])
        return files_in(data_dir.with_name("restored"))


def imported(files):
    async def import_in_place(data_dir):
        source = data_dir.rename(data_dir.with_name("source"))
        await importing.take_over(await importing.inspect(source), source, data_dir)

    return on_directory(files, import_in_place)


async def resynced(files):
    """`trioquorum serve --resync`. It depends on a few small files only, which makes it worth caching."""
    return _resynced(tuple(sorted(without(files, LOG, SNAPSHOT, "origin", "complete", "tmp.").items())))


@cache
def _resynced(files):
    with directory_with(dict(files)) as data_dir:
        set_aside(data_dir / "version-2", data_dir / "version-2")
        return files_in(data_dir)


async def recovered(files):
    """`trioquorum recover DATA_DIR`."""
    with directory_with(files) as data_dir:
        await restoring.recover(await restoring.plan_recovery([data_dir], data_dir))
        return files_in(data_dir)
