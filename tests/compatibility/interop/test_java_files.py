"""Data directories are compatible in both directions between trioquorum and Apache ZooKeeper."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio
from kazoo.client import KazooClient
from kazoo.exceptions import KazooException, NoNodeError
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.retry import KazooRetry
from kazoo.security import make_acl, make_digest_acl

from tests.compatibility.interop.crashes import leave_an_uncommitted_tail, progress
from tests.compatibility.interop.kit import PASSWORD, RECONFIG_SETTINGS, server_line
from tests.kit.java_files import CONFIG, PROPERTIES, Judgement, Nodes, dump, judge
from tests.kit.killable_client import DoomedClient
from tests.kit.launcher import WITHIN_S, Kind, Zookeeper, free_ports, java_missing, wait_until
from tests.kit.load import Load
from tests.kit.processes import Ensemble
from tests.kit.samples import sample
from tests.server.storage.kit import seen_tree
from trioquorum.client import connect_tcp
from trioquorum.client.transaction import OPEN_ACL
from trioquorum.errors import StorageError
from trioquorum.server.past.replay import Change, Files, Replay, Subtree
from trioquorum.server.storage.log_format import HEADER, parse_records
from trioquorum.tools.backup.directory import load_directory
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import CONFIG as CONFIG_NODE
from trioquorum.wire.records import CreateFlag, CreateRequest, CreateTtlRequest, Op, PathStatResponse
from trioquorum.wire.txn import decode_txn

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.interop,
    pytest.mark.slow,
    pytest.mark.skipif(java_missing() is not None, reason=str(java_missing())),
]

# ----------------------------------------------------------------------------------------------------------------------
# Apache ZooKeeper accepts every file that we write, after each kind of workload, and shows the same tree.
#
# Its tools look at each log and each snapshot, its server starts on a copy of the directory; what a client then sees is
# compared with what our own server makes of the same files, znode by znode with data, stat and ACL.

OFTEN = "snapCount=40"
"""Makes the server roll logs and take snapshots during a workload."""


class Scene:
    """The address of a trioquorum server, and a client connected to it."""

    def __init__(self, port: int, client: KazooClient) -> None:
        self.port = port
        self.client = client
        self.host = f"127.0.0.1:{port}"


@pytest.fixture
def standalone(tmp_path: Path) -> Iterator[Zookeeper]:
    (port,) = free_ports(1)
    (tmp_path / "ours").mkdir()
    server = Zookeeper(
        "ours", tmp_path / "ours", port, [*CONFIG, "minSessionTimeout=500", OFTEN], properties=PROPERTIES
    )
    server.start()
    server.wait_serving()
    yield server
    server.stop()


def assert_java_agrees(folder: Path, scratch: Path) -> tuple[Judgement, DataTree]:
    """Assert that ZooKeeper accepts the files in ``folder`` and loads the same tree as trioquorum."""
    tree = trio.run(load_directory, folder).tree
    found = judge(folder, scratch)
    assert found.complaints == []
    assert found.zxid == tree.last_zxid
    assert found.tree == seen_tree(tree)
    return found, tree


def assert_stamped(folder: Path) -> None:
    """Assert that every transaction except failed ones carries a digest, which ZooKeeper verifies."""
    for file in folder.glob("log.*"):
        for _, payload in parse_records(file.read_bytes(), len(HEADER), whole=True).records:
            txn = decode_txn(payload)
            assert (txn.digest is None) == (txn.header.type == Op.ERROR)


# -- workloads ---------------------------------------------------------------------------------------------------------


def creates(scene: Scene) -> None:
    scene.client.create("/a")
    for number in range(60):
        scene.client.create(f"/a/{number}", bytes([number]) * number)
    scene.client.create("/a/1/é/ü", "Größe".encode(), makepath=True)
    scene.client.create("/large", b"x" * 900_000)


def sets(scene: Scene) -> None:
    scene.client.create("/s")
    for number in range(60):
        assert scene.client.set("/s", b"%d" % number).version == number + 1
    scene.client.set("/s", b"")


def deletes(scene: Scene) -> None:
    for number in range(40):
        scene.client.create(f"/d/{number}/below", makepath=True)
    for number in range(0, 40, 2):
        scene.client.delete(f"/d/{number}", recursive=True)
    with pytest.raises(NoNodeError):  # takes a transaction of its own
        scene.client.delete("/d/0")


def multis(scene: Scene) -> None:
    for number in range(25):
        good = scene.client.transaction()
        good.create(f"/m{number}", b"1")
        good.set_data(f"/m{number}", b"2")
        good.check(f"/m{number}", 1)
        good.create(f"/m{number}/x-", ephemeral=False, sequence=True)
        if number:
            good.delete(f"/m{number - 1}/x-0000000000")
        assert not any(isinstance(result, Exception) for result in good.commit())
        bad = scene.client.transaction()
        bad.create(f"/bad{number}")
        bad.check("/m0", 77)
        assert any(isinstance(result, Exception) for result in bad.commit())


def sequences(scene: Scene) -> None:
    scene.client.create("/q")
    for number in range(50):
        name = scene.client.create("/q/n-", b"", sequence=True)
        assert name == f"/q/n-{number:010}"
        if number % 3 == 0:
            scene.client.delete(name)


def containers_and_ttls(scene: Scene) -> None:
    trio.run(_containers_and_ttls, scene.host)


async def _containers_and_ttls(host: str) -> None:
    acl = list(OPEN_ACL)
    async with connect_tcp(host) as client:
        for number in range(20):
            container = CreateRequest(f"/c{number}", b"c", acl, CreateFlag.CONTAINER)
            await client.call(Op.CREATE_CONTAINER, container.encode(), PathStatResponse.decode_from)
            await client.create(f"/c{number}/child")
            lasting = CreateTtlRequest(f"/t{number}", b"t", acl, CreateFlag.PERSISTENT_WITH_TTL, 1000 * 60 * 60)
            await client.call(Op.CREATE_TTL, lasting.encode(), PathStatResponse.decode_from)
            numbered = CreateTtlRequest("/n-", b"t", acl, CreateFlag.PERSISTENT_SEQUENTIAL_WITH_TTL, (1 << 40) - 1)
            await client.call(Op.CREATE_TTL, numbered.encode(), PathStatResponse.decode_from)


def acls(scene: Scene) -> None:
    scene.client.add_auth("digest", "bob:secret")
    shared = [make_digest_acl("bob", "secret", all=True), make_acl("world", "anyone", read=True)]
    for number in range(30):
        scene.client.create(f"/l{number}", acl=shared if number % 2 else None)
        acl = [make_acl("ip", f"10.0.{number}.0/24", read=True), make_acl("auth", "", all=True)]
        scene.client.set_acls(f"/l{number}", acl)
    scene.client.delete("/l0")


def ephemerals(scene: Scene) -> None:
    """Create ephemeral znodes for a surviving session, a closed session and an expired session."""
    for number in range(20):
        scene.client.create(f"/e{number}", ephemeral=True)
    scene.client.create("/parent")
    scene.client.create("/parent/e-", ephemeral=True, sequence=True)
    other = KazooClient(hosts=scene.host)
    other.start(WITHIN_S)
    for number in range(20):
        other.create(f"/o{number}", ephemeral=True)
    other.stop()
    other.close()
    with DoomedClient(scene.host, timeout_s=0.6) as doomed:
        doomed.run("[zk.create(f'/parent/x{n}', ephemeral=True) for n in range(10)]")
    wait_until("the session has run out", lambda: len(scene.client.get_children("/parent")) == 1)


def quotas(scene: Scene) -> None:
    scene.client.create("/used")
    limits = scene.client.create("/zookeeper/quota/used/zookeeper_limits", b"count=50,bytes=1000", makepath=True)
    scene.client.create("/zookeeper/quota/used/zookeeper_stats", b"count=1,bytes=0")
    for number in range(50):
        scene.client.create(f"/used/{number}", b"x" * 30)
    scene.client.set(limits, b"count=60,bytes=-1")
    scene.client.delete("/used/3")


WORKLOADS: list[Callable[[Scene], None]] = [
    creates,
    sets,
    deletes,
    multis,
    sequences,
    containers_and_ttls,
    acls,
    ephemerals,
    quotas,
]


@pytest.mark.parametrize("workload", sample(WORKLOADS, long=1), ids=lambda workload: workload.__name__)
def test_java_loads_files_of_killed_server(
    workload: Callable[[Scene], None], standalone: Zookeeper, tmp_path: Path
) -> None:
    client = KazooClient(hosts=f"127.0.0.1:{standalone.port}", timeout=60)
    client.start(WITHIN_S)
    workload(Scene(standalone.port, client))
    folder = standalone.folder / "data" / "version-2"
    wait_until("there is a snapshot of it", lambda: len(list(folder.glob("snapshot.*"))) > 1)
    client.create("/behind", b"the snapshot")
    seen = dump(standalone.port)
    standalone.kill()
    client.stop()
    client.close()
    found, tree = assert_java_agrees(folder, tmp_path / "java")
    assert found.txns > 40
    assert_stamped(folder)
    # The session that dumped it came after, but changes no znode.
    assert found.tree == seen
    for path in tree.ephemerals.get(client_session(tree), ()):
        assert found.tree[path]["stat"]["ephemeralOwner"] == client_session(tree)


def client_session(tree: DataTree) -> int:
    """Return the id of the test client's session, which was opened first."""
    return min(tree.sessions)


# -- ensembles ---------------------------------------------------------------------------------------------------------


def assert_java_agrees_on_all(ensemble: Ensemble, scratch: Path) -> list[Judgement]:
    """Run ``assert_java_agrees`` on each peer's directory. All peers must be stopped."""
    assert not ensemble.processes
    return [assert_java_agrees(ensemble.data_dir(i) / "version-2", scratch / f"java{i}")[0] for i in ensemble.ids]


def without_config(found: Judgement) -> Nodes:
    """Return the tree without the config znode, which each peer writes itself and persists only in snapshots."""
    return {path: node for path, node in found.tree.items() if path != CONFIG_NODE}


def snapshots_of(data_dir: Path) -> int:
    return len(list((data_dir / "version-2").glob("snapshot.*")))


@pytest.mark.nightly
def test_java_loads_files_of_peers_killed_under_load(tmp_path: Path) -> None:
    with Ensemble(tmp_path, extra="[limits]\nsnap_count = 150").start() as ensemble:
        ensemble.wait_serving()
        with Load(ensemble) as load:
            for _ in range(2):
                progress(load, 150)
                killed = ensemble.leader()
                ensemble.kill(killed)
                progress(load, 50)
                ensemble.start(killed).wait_serving()
            progress(load, 150)
            wait_until("snapshots under load", lambda: max(map(snapshots_of, map(ensemble.data_dir, ensemble.ids))) > 2)
            for i in ensemble.ids:
                ensemble.kill(i)
        judged = assert_java_agrees_on_all(ensemble, tmp_path)
    assert max(it.zxid for it in judged) >> 32 == 3
    assert any(len(it.znodes) > 2 for it in judged)


def newest_log(ensemble: Ensemble, i: int) -> Path:
    return max((ensemble.data_dir(i) / "version-2").glob("log.*"), key=lambda file: int(file.name.split(".")[1], 16))


@pytest.mark.nightly
def test_java_loads_files_after_snap_sync(tmp_path: Path) -> None:
    with Ensemble(tmp_path).start() as ensemble:
        ensemble.wait_serving()
        client = ensemble.client(ensemble.leader())
        client.create("/a")
        ensemble.wait_equal()
        late = ensemble.followers()[0]
        ensemble.kill(late)
        for call in [client.set_async("/a", str(i).encode()) for i in range(1200)]:
            call.get(WITHIN_S)
        client.create("/mine", ephemeral=True)
        ensemble.start(late).wait_serving()
        assert ensemble.events(late, "sync_received")[-1]["mode"] == "SNAP"
        client.set("/a", b"behind it")
        ensemble.wait_equal()
        for i in ensemble.ids:
            wait_until("it is in the log", lambda i=i: b"behind it" in newest_log(ensemble, i).read_bytes())
        for i in ensemble.ids:
            ensemble.kill(i)
        client.stop()
        client.close()
        judged = assert_java_agrees_on_all(ensemble, tmp_path)
    assert all(without_config(it) == without_config(judged[0]) for it in judged)
    assert judged[0].tree["/mine"]["stat"]["ephemeralOwner"]


@pytest.mark.nightly
def test_java_loads_files_after_trunc_sync(tmp_path: Path) -> None:
    with Ensemble(tmp_path, tick_time_ms=1000) as ensemble:
        old = leave_an_uncommitted_tail(ensemble)
        before, _ = assert_java_agrees(ensemble.data_dir(old) / "version-2", tmp_path / "before")
        assert "/lost" in before.tree
        ensemble.start(old).wait_serving()
        assert ensemble.events(old, "sync_received")[-1]["mode"] == "TRUNC"
        ensemble.wait_equal()
        for i in ensemble.ids:
            assert ensemble.stop(i) == 0
        judged = assert_java_agrees_on_all(ensemble, tmp_path)
    assert all(without_config(it) == without_config(judged[0]) for it in judged)
    assert all("/lost" not in it.tree for it in judged)


@pytest.mark.daily
def test_java_loads_files_after_reconfig(tmp_path: Path) -> None:
    with Ensemble(tmp_path, extra=RECONFIG_SETTINGS).start() as ensemble:
        ensemble.wait_serving()
        leader = ensemble.leader()
        leaving, staying = ensemble.followers()
        client = ensemble.client(staying)
        client.add_auth("digest", PASSWORD)
        client.create("/a", b"1")
        client.reconfig(joining=None, leaving=str(leaving), new_members=None)
        client.set("/a", b"2")
        client.retry(client.reconfig, server_line(ensemble, leaving, "observer"), None, None)
        client.set("/a", b"3")
        text = client.get("/zookeeper/config")[0]
        ensemble.wait_equal()
        for i in ensemble.ids:
            ensemble.kill(i)
        client.stop()
        client.close()
        judged = assert_java_agrees_on_all(ensemble, tmp_path)
    assert f"server.{leader}".encode() in text
    assert all(it.tree["/zookeeper/config"]["data"] == text for it in judged)
    assert all(it.tree == judged[0].tree for it in judged)


# ----------------------------------------------------------------------------------------------------------------------
# Compressed snapshots, both ways: Apache ZooKeeper starts from ours, we start from its own.

METHOD = "snapshot.compression.method"
OFTEN_SNAPSHOTS = [*CONFIG, "snapCount=40"]


@pytest.mark.daily
@pytest.mark.parametrize(
    ("method", "kind"), sample(product(["gz", "snappy"], ["ours", "java"]), long=[("gz", "java"), ("snappy", "ours")])
)
def test_compressed_snapshots_are_interchangeable(kind: Kind, method: str, tmp_path: Path) -> None:
    properties = PROPERTIES | {f"zookeeper.{METHOD}": method}
    (port,) = free_ports(1)
    server = Zookeeper(kind, tmp_path / kind, port, OFTEN_SNAPSHOTS, properties=properties)
    server.folder.mkdir()
    server.start()
    try:
        server.wait_serving()
        client = KazooClient(hosts=f"127.0.0.1:{port}", timeout=60)
        client.start(WITHIN_S)
        client.create("/large", bytes(range(256)) * 3000)
        for number in range(100):
            client.create(f"/n{number}", b"%d" % number * number)
        folder = server.folder / "data" / "version-2"

        def write_and_check() -> bool:
            # ZooKeeper warns about a fuzzy snapshot without its log, so write slowly until one of ours is exact.
            client.set("/n0", b"")
            return has_large(only_snapshot(folder, tmp_path / "alone"), may_be_fuzzy=kind == "java")

        wait_until("a whole snapshot has it", write_and_check)
        client.create("/behind", b"the snapshot")
        client.stop()
        client.close()
        seen = dump(port)
    finally:
        server.stop()
    snapshots = list(folder.glob("snapshot.*"))
    assert all(file.suffix == f".{method}" for file in snapshots)
    if kind == "ours":
        found = judge(folder, tmp_path / "judge")
        assert found.complaints == []
        assert found.tree == seen
        assert judge(tmp_path / "alone", tmp_path / "judge alone").complaints == []
    else:
        assert seen_tree(trio.run(load_directory, folder).tree) == seen


def only_snapshot(folder: Path, to: Path) -> Path:
    """Copy only the newest snapshot, without any log, so that the tree can come from nowhere else."""
    shutil.rmtree(to, ignore_errors=True)
    to.mkdir()
    newest = max(folder.glob("snapshot.*"), key=lambda file: int(file.name.split(".")[1], 16))
    shutil.copyfile(newest, to / newest.name)
    return to


def has_large(folder: Path, *, may_be_fuzzy: bool) -> bool:
    """Return whether the snapshot has /large; False also while ZooKeeper is still writing it under its final name."""
    try:
        # A snapshot without a log is loaded only if the log directory is given explicitly.
        return "/large" in trio.run(partial(load_directory, folder, log_dir=folder, salvage=may_be_fuzzy)).tree.nodes
    except StorageError:
        return False


# ----------------------------------------------------------------------------------------------------------------------
# One data directory from Apache ZooKeeper to us and back, with writes at each stage; clients notice nothing.

STAGES: list[Kind] = ["java", "ours", "java", "ours", "java"]
SESSION_S = 60.0
LINES = [*CONFIG, "maxSessionTimeout=60000", "snapCount=30"]


@contextmanager
def client_of(hosts: str) -> Iterator[KazooClient]:
    """Yield a started kazoo client, and close it afterwards."""
    client = KazooClient(
        hosts=hosts,
        timeout=10,
        handler=SequentialThreadingHandler(),
        connection_retry=KazooRetry(max_tries=-1, delay=0.1, backoff=1, max_delay=0.3),
    )
    client.start(WITHIN_S)
    yield client
    client.stop()
    client.close()


def write(client: KazooClient, stage: int) -> None:
    """Perform all kinds of writes, building on those of earlier stages."""
    if not stage:
        for path in ("/app", "/app/queue", "/app/members", "/zookeeper/quota/app"):
            client.create(path)
        client.create("/zookeeper/quota/app/zookeeper_limits", b"count=1000,bytes=-1")
        client.create("/zookeeper/quota/app/zookeeper_stats", b"count=3,bytes=0")
        client.create("/app/counter", b"")
    for number in range(10):
        assert client.create("/app/queue/n-", b"x", sequence=True).endswith(f"n-{10 * stage + number:010}")
        assert client.set("/app/counter", b"%d" % number).version == 10 * stage + number + 1
    client.create(f"/app/{stage}", f"Stufe {stage} ü".encode(), acl=[make_digest_acl("bob", f"p{stage}", all=True)])
    client.create(f"/gone{stage}/below", makepath=True)
    if stage:
        client.delete(f"/gone{stage - 1}", recursive=True)
    transaction = client.transaction()
    transaction.create(f"/multi{stage}", b"1")
    transaction.set_data("/app", b"%d" % stage)
    transaction.check("/app/counter", 10 * stage + 10)
    assert not any(isinstance(result, Exception) for result in transaction.commit())
    failing = client.transaction()
    failing.create(f"/failed{stage}")
    failing.delete("/not/there")
    assert any(isinstance(result, Exception) for result in failing.commit())


async def write_special(host: str, stage: int) -> None:
    """Create a container and a TTL znode, which kazoo cannot do."""
    async with connect_tcp(host) as client:
        container = CreateRequest(f"/container{stage}", b"", list(OPEN_ACL), CreateFlag.CONTAINER)
        await client.call(Op.CREATE_CONTAINER, container.encode(), PathStatResponse.decode_from)
        await client.create(f"/container{stage}/child")
        lasting = CreateTtlRequest(f"/ttl{stage}", b"", list(OPEN_ACL), CreateFlag.PERSISTENT_WITH_TTL, 3_600_000)
        await client.call(Op.CREATE_TTL, lasting.encode(), PathStatResponse.decode_from)


def go_on(hosts: str, stage: int, session: tuple[int, bytes] | None) -> tuple[int, bytes]:
    """Resume the session that spans all stages, write with it, and disconnect without closing it."""
    with DoomedClient(hosts, timeout_s=SESSION_S, client_id=session) as lasting:
        assert session in (None, lasting.client_id)
        lasting.run(f"zk.create('/app/members/stage{stage}-', ephemeral=True, sequence=True)")
        return lasting.client_id


def is_gone(client: KazooClient, path: str) -> bool:
    return client.exists(path) is None


def check(tree: Nodes, stages: int, session: int) -> None:
    """Check that ``tree`` contains the results of all stages so far."""
    assert len(tree["/app/queue"]["children"]) == 10 * stages
    assert tree["/app"]["data"] == b"%d" % (stages - 1)
    owned = {path for path, node in tree.items() if node["stat"]["ephemeralOwner"] == session}
    names = [f"stage{stage}-{stage:010}" for stage in range(stages)]
    assert tree["/app/members"]["children"] == set(names)
    assert owned == {f"/app/members/{name}" for name in names}
    for stage in range(stages):
        assert tree[f"/container{stage}"]["children"] == {"child"}
        assert {f"/ttl{stage}", f"/multi{stage}", f"/app/{stage}"} <= tree.keys()
        assert f"/failed{stage}" not in tree
        assert (f"/gone{stage}" in tree) == (stage == stages - 1)
    zxids = [tree[f"/multi{stage}"]["stat"]["czxid"] for stage in range(stages)]
    assert zxids == sorted(zxids)


@pytest.mark.nightly
def test_standalone_data_dir_alternates_between_implementations(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    host = f"127.0.0.1:{port}"
    session, before = None, None
    for stage, kind in enumerate(STAGES):
        server = start(kind, tmp_path / "server", port)
        try:
            assert before in (None, dump(port)), f"what {STAGES[stage - 1]} left is what {kind} shows"
            with client_of(host) as client:
                write(client, stage)
                trio.run(write_special, host, stage)
                session = go_on(host, stage, session)
                with DoomedClient(host, timeout_s=6.0) as doomed:
                    doomed.run(f"zk.create('/doomed{stage}', ephemeral=True)")
                wait_until("a session runs out", partial(is_gone, client, f"/doomed{stage}"))
            before = dump(port)
            check(before, stage + 1, session[0])
        finally:
            server.stop()
    folder = tmp_path / "server" / "data" / "version-2"
    assert seen_tree(trio.run(load_directory, folder).tree) == before
    found = judge(folder, tmp_path / "judge")
    assert found.complaints == []
    assert found.tree == before
    assert len(found.znodes) > len(STAGES), "snapshots were taken at each stage"


def start(kind: Kind, folder: Path, port: int) -> Zookeeper:
    """Start a server of implementation ``kind`` on the data that the other implementation left."""
    folder.mkdir(exist_ok=True)
    forget_config(folder)
    server = Zookeeper(kind, folder, port, LINES, properties=PROPERTIES)
    server.start()
    server.wait_serving()
    return server


def forget_config(folder: Path) -> None:
    """Delete the ``zoo.cfg`` files."""
    for file in folder.glob("zoo.cfg*"):
        file.unlink()


class Voters:
    """Three servers of one implementation, whose directories and ports the other implementation then takes over."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        ports = free_ports(9)
        self.ports = ports[:3]
        self.hosts = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        self.lines = [*LINES, "initLimit=10", "syncLimit=5"]
        self.lines += [f"server.{i + 1}=127.0.0.1:{ports[3 + i]}:{ports[6 + i]}" for i in range(3)]
        self.servers: list[Zookeeper] = []

    def start(self, kind: Kind) -> None:
        for i, port in enumerate(self.ports):
            folder = self.folder / f"server{i + 1}"
            folder.mkdir(exist_ok=True)
            forget_config(folder)
            self.servers.append(Zookeeper(kind, folder, port, self.lines, my_id=i + 1, properties=PROPERTIES))
            self.servers[-1].start()
        for started in self.servers:
            started.wait_serving()

    def stop(self) -> None:
        while self.servers:
            self.servers.pop().stop()


@pytest.mark.nightly
def test_ensemble_data_dirs_alternate_between_implementations(tmp_path: Path) -> None:
    voters = Voters(tmp_path)
    session, before, epochs = None, None, []
    for stage, kind in enumerate(STAGES[:3]):
        voters.start(kind)
        try:
            assert before in (None, synced_tree(voters, 0)), f"what {STAGES[stage - 1]} left is what {kind} shows"
            with client_of(voters.hosts) as client:
                write(client, stage)
                trio.run(write_special, voters.hosts, stage)
                session = go_on(voters.hosts, stage, session)
            trees = [synced_tree(voters, i) for i in range(3)]
            before = trees[0]
            assert all(tree == before for tree in trees)
            check(before, stage + 1, session[0])
            epochs.append(before[f"/multi{stage}"]["stat"]["czxid"] >> 32)
        finally:
            voters.stop()
    assert epochs == sorted(set(epochs)), "each kind leads epochs of its own"
    for i in range(3):
        found = judge(tmp_path / f"server{i + 1}" / "data" / "version-2", tmp_path / f"judge{i + 1}")
        assert found.complaints == []
        del found.tree[CONFIG_NODE]
        assert found.tree == before


def synced_tree(voters: Voters, i: int) -> Nodes:
    """Sync server ``i`` and return its tree."""
    with client_of(f"127.0.0.1:{voters.ports[i]}") as client:
        client.sync("/")
    return tree_of(voters.ports[i])


def tree_of(port: int) -> Nodes:
    """Return a server's tree without the config znode, which each implementation formats differently."""
    tree = dump(port)
    del tree[CONFIG_NODE]
    return tree


# ----------------------------------------------------------------------------------------------------------------------
# The past of a tree from the directories of ZooKeeper's own servers: equal to what clients saw in them then.

STEPS = 300
COPIES_EVERY = 15


def copy(client: Any, path: str = "/top") -> dict[str, Any]:
    """Return the subtree at ``path`` as a client sees it."""
    if client.exists(path) is None:
        return {}
    data, stat = client.get(path)
    found = {path: (data, stat.version, stat.cversion, stat.mzxid, stat.pzxid, stat.numChildren, acls_of(client, path))}
    for name in client.get_children(path):
        found |= copy(client, f"{path}/{name}")
    return found


def acls_of(client: Any, path: str) -> list[tuple[int, str, str]]:
    return [(acl.perms, acl.id.scheme, acl.id.id) for acl in client.get_acls(path)[0]]


def scribble(client: Any, rng: Random) -> None:
    """One random write, which may be refused."""
    path = "/top" + "".join(f"/{rng.choice('abc')}" for _ in range(rng.randrange(3)))
    what = rng.random()
    if what < 0.45:
        client.create(path, b"%d" % rng.randrange(1000), ephemeral=rng.random() < 0.2)
    elif what < 0.75:
        client.set(path, rng.choice([b"", b"\xff\xfe", b"text"]))
    elif what < 0.8:
        client.set_acls(path, [make_digest_acl("ann", "x", all=True), *client.get_acls("/")[0]])
    elif what < 0.9:
        client.delete(path)
    else:
        multi = client.transaction()
        multi.create(f"{path}/m", b"1")
        multi.set_data(path, b"2")
        multi.commit()


@pytest.fixture(scope="module")
def life(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[int, dict[str, Any]]]:
    """Return the data directory of a server that took many snapshots, and its tree at several points in time."""
    folder, (port,), rng = tmp_path_factory.mktemp("java"), free_ports(1), Random(1)
    server = Zookeeper("java", folder, port, ["tickTime=500"], properties={"zookeeper.snapCount": "40"})
    server.start()
    seen: dict[int, dict[str, Any]] = {}
    try:
        server.wait_serving()
        for _ in range(2):  # two sessions: the ephemerals of the first go
            client = KazooClient(f"127.0.0.1:{port}")
            client.start(WITHIN_S)
            for step in range(STEPS // 2):
                try:
                    scribble(client, rng)
                except KazooException:
                    pass
                if step % COPIES_EVERY == 0:
                    found = copy(client)
                    seen[client.last_zxid] = found
            client.stop()
            client.close()
    finally:
        server.stop()
    return folder / "data", seen


def test_replay_of_java_files_matches_client_view(life: tuple[Path, dict[int, dict[str, Any]]]) -> None:
    data_dir, seen = life
    assert len(Files(data_dir).snapshots()) > 3
    for zxid, expected in seen.items():
        replay = Replay(Files(data_dir), Subtree("/top"))
        trio.run(partial(replay.begin_at, zxid))
        assert replay.notes == []
        tree = {path: node for path, node in seen_tree(replay.tree).items() if replay.part.covers(path)}
        names = ("version", "cversion", "mzxid", "pzxid", "numChildren")
        found = {
            path: (node["data"], *(node["stat"][name] for name in names), node["acl"]) for path, node in tree.items()
        }
        assert found == expected, hex(zxid)


@pytest.mark.daily
def test_changes_from_java_files_match_client_view(life: tuple[Path, dict[int, dict[str, Any]]]) -> None:
    data_dir, seen = life
    changes: list[Change] = []
    replay = Replay(Files(data_dir), Subtree("/top"), changes.append)

    async def run() -> None:
        await replay.load_snapshot(-1)
        await replay.apply_until()

    trio.run(run)
    assert all(change.known for change in changes)
    values: dict[str, bytes | None] = {}
    waiting = iter(changes)
    change = next(waiting, None)
    for zxid, expected in seen.items():
        while change is not None and change.zxid <= zxid:
            if change.after is None:
                values.pop(change.path)
            else:
                values[change.path] = change.after.data
            change = next(waiting, None)
        assert values == {path: node[0] for path, node in expected.items()}
