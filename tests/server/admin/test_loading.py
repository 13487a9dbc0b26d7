"""No reader of the admin port sees the tree of a role that has ended, or the placeholder during a TRUNC or SNAP."""

import json
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from tests.protocol.recovery.disks import SlowSnapshots
from tests.server.admin.scene import HOST, Scene, answer_of
from tests.server.storage.kit import E1, TIME_MS, directory, load, stream, tree_of
from trioquorum.config import Settings
from trioquorum.errors import ConnectFailed, TrioquorumError
from trioquorum.events import Events
from trioquorum.limits import Limits
from trioquorum.server.admin import history
from trioquorum.server.admin.server import Admin
from trioquorum.server.admin.settings import AdminLimits, AdminSettings
from trioquorum.server.admin.subtrees import Subtrees
from trioquorum.server.past.history import HistoryQuery
from trioquorum.server.past.history_worker import HistoryJob
from trioquorum.server.peer.run import serve
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.evidence import Trust
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing import open_ensemble
from trioquorum.testing.seeded import run
from trioquorum.wire.records import Acl
from trioquorum_transports.memory import MemoryNetwork

PATHS = [f"/acknowledged-{number}" for number in range(200)]
SECRET = "/n100000001"


@pytest.fixture(autouse=True)
def every_tree_is_large(monkeypatch):
    monkeypatch.setattr("trioquorum.server.storage.database.LARGE_TREE_BYTES", 0)


async def download_snapshot(admin):
    """Return the status and the body of the response to ``/commands/snapshot``."""
    ours, theirs = memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(admin.port.serve_stream, theirs)
        head = f"GET /commands/snapshot HTTP/1.1\r\nHost: {HOST}\r\nAuthorization: digest a:b\r\nConnection: close"
        await ours.send_all(f"{head}\r\n\r\n".encode())
        status, _, body = await answer_of(ours)
    return status, body


async def start_with_admin_ports(ensemble):
    """Start the ensemble, and return the admin port of each peer."""
    admins = {}

    async def serve_with_admin(config, events, env):
        admin = admins[config.my_id] = Admin(config, events, AdminSettings(host="127.0.0.1", port=1), env)
        events.subscribe(admin.read)
        await serve(config, events, admin.watched(env))

    for peer in ensemble.peers.values():
        peer.serve = serve_with_admin
    await ensemble.start()
    return admins


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("has_proposal", [False, True], ids=["rejoins by DIFF", "rejoins by TRUNC"])
def test_snapshot_that_outlives_its_role_is_neither_returned_nor_kept(has_proposal):
    network = MemoryNetwork()

    async def depose(ensemble, leader, client):
        await trio.sleep(0.1)
        ensemble.partition([leader])
        with suppress(TrioquorumError), trio.move_on_after(0.1 * has_proposal):
            await client.create("/uncommitted")
        for other in ensemble.peers.keys() - {leader}:
            network.break_links(f"peer{leader}", f"peer{other}")
        await trio.sleep(0.5)
        ensemble.heal()

    async def scenario():
        options = {"limits": Limits(snapshot_chunk_bytes=100), "disk": lambda _: SlowSnapshots()}
        async with open_ensemble(network, start=False, **options) as ensemble:
            admins = await start_with_admin_ports(ensemble)
            leader = await ensemble.wait_serving()
            files = ensemble.peers[leader].disk.files
            snapshots = {name for name in files if name.startswith("snapshot.")}
            async with ensemble.client(leader) as client, trio.open_nursery() as nursery:
                for path in PATHS:
                    await client.create(path, bytes(100))
                nursery.start_soon(depose, ensemble, leader, client)
                status, body = await download_snapshot(admins[leader])
            assert (status, b"role changed" in body) == (503, True)
            await ensemble.wait_serving()
            assert {name for name in files if name.startswith("snapshot.")} == snapshots

            status, body = await download_snapshot(admins[leader])  # The rate limit did not count the first attempt.
            assert status == 200
            assert all(path.encode() in body for path in PATHS)

    run(0, scenario)


def test_snapshot_is_refused_between_two_roles():
    """An observer waits before its next election, and reports its old role until then."""

    async def scenario():
        network, settings = MemoryNetwork(), Settings(observer_election_delay_ms=60_000)
        async with open_ensemble(network, observers=1, settings=settings, start=False) as ensemble:
            admin = (await start_with_admin_ports(ensemble))[4]
            network.break_links(f"peer{await ensemble.wait_serving()}", "peer4")
            await trio.sleep(0.1)
            assert admin.state.role == "observing"
            status, _ = await download_snapshot(admin)
            assert status == 503

    run(0, scenario)


async def load_with_secret():
    tree = tree_of(E1 + 1, E1 + 2)
    tree.set_acl(SECRET, [Acl(31, "digest", "ann:x")], 1)
    return await load(MemoryDisk(directory({E1 + 2: tree}, [E1 + 3])))


@asynccontextmanager
async def loading(db, mode="TRUNC"):
    """Hold a TRUNC or SNAP during the block, at the point where the placeholder has replaced the tree."""
    sync = (db.truncate, E1 + 2) if mode == "TRUNC" else (db.replace, stream(db.tree), E1 + 3)
    async with trio.open_nursery() as nursery, db._files:
        nursery.start_soon(*sync)
        await wait_all_tasks_blocked()
        assert SECRET not in db.tree.nodes
        yield


@pytest.mark.parametrize("mode", ["TRUNC", "SNAP"])
async def test_status_reports_the_size_of_the_previous_tree(mode, tmp_path, nursery, autojump_clock):
    state = Scene(tmp_path, nursery).admin.state
    state.database = db = await load_with_secret()
    size = state.znodes, state.data_bytes
    async with loading(db, mode):
        assert (state.znodes, state.data_bytes) == size
    assert state.znodes == len(db.tree.nodes)


async def test_subtree_operation_fails_instead_of_losing_znode_types(tmp_path, nursery, autojump_clock):
    admin = Scene(tmp_path, nursery).admin
    admin.state.database = await load_with_secret()
    subtrees = Subtrees(admin.inside, AdminLimits(), Limits(), admin.state, admin.auth, admin.histories)
    async with loading(admin.state.database):
        with pytest.raises(ConnectFailed, match="loading"):
            await subtrees._read_types({})


async def test_snapshot_of_the_placeholder_is_discarded(nursery, autojump_clock):
    db = await load_with_secret()
    async with db._files:
        nursery.start_soon(db.take_snapshot)
        await wait_all_tasks_blocked()
        nursery.start_soon(db.truncate, E1 + 3)
        await wait_all_tasks_blocked()
    await wait_all_tasks_blocked()
    assert SECRET in db.tree.nodes


@pytest.mark.slow
@pytest.mark.realtime
async def test_history_waits_for_the_current_acls(tmp_path, nursery, monkeypatch):
    """The placeholder has no ACLs, so it would hide nothing."""
    monkeypatch.setattr(history, "KEEPALIVE_S", 0.05)
    for name, data in directory({0: tree_of()}, [E1 + 1, E1 + 2]).items():
        (tmp_path / name).write_bytes(data)
    db = await load_with_secret()
    job = HistoryJob(
        query=HistoryQuery(kind="changes", path="/", below=True, committed=E1 + 2),
        data_dir=str(tmp_path),
        log_dir=str(tmp_path),
        clients_file=str(tmp_path / "clients"),
        names_sessions=False,
        now_ms=TIME_MS,
        follow=False,
        memory_bytes_max=0,
    )
    reader = history.HistoryReader(job, history.ReadPermissions(db, "/", []), lambda: E1 + 2, verified=False)
    async with loading(db):
        await nursery.start(reader.run)
        await reader._process.wait()
        output = await anext(reader)
    output += b"".join([chunk async for chunk in reader])
    *changes, trailer = (json.loads(line) for line in output.splitlines() if line)
    assert ({change["path"] for change in changes}, trailer["hidden"]) == ({"/n100000002"}, 1)


async def open_history_port(tmp_path, nursery, db):
    scene = Scene(tmp_path, nursery)
    scene.admin.state.database = db
    nursery.start_soon(scene.admin.histories.run)
    await wait_all_tasks_blocked()
    return scene


each_query = pytest.mark.parametrize("query", ["history?path=/&below=1", "tree?path=/&at=0x100000002"])


@each_query
async def test_history_query_is_refused_while_the_tree_is_loaded(query, tmp_path, nursery, autojump_clock):
    db = await load_with_secret()
    scene = await open_history_port(tmp_path, nursery, db)
    async with loading(db):
        status, _, body = await scene.get(f"/commands/{query}")
    assert (status, b"cannot check permissions" in body) == (503, True)


@each_query
@pytest.mark.realtime
async def test_history_query_is_refused_by_a_damaged_replica(query, tmp_path, nursery):
    """The files stay in place until a leader replaces them, but the tree is empty."""
    files = directory({0: tree_of()}, [E1 + 1, E1 + 2], [E1 + 4])  # A transaction is missing.
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)
    disk = MemoryDisk(files)
    db = await Database.load(disk, disk, Limits(), Events(), slow_flush_ms=0, trust=Trust(repair=True))
    scene = await open_history_port(tmp_path, nursery, db)
    status, _, body = await scene.get(f"/commands/{query}")
    assert (status, b"data files are damaged" in body) == (503, True)
