"""Unmodified kazoo against real peers: its operations, its recipes, and its own tests."""

import threading
import time
import uuid
from collections.abc import Iterator
from importlib.util import find_spec

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import (
    BadVersionError,
    InvalidACLError,
    NoAuthError,
    NoChildrenForEphemeralsError,
    NodeExistsError,
    NoNodeError,
    NotEmptyError,
    RolledBackError,
    RuntimeInconsistency,
)
from kazoo.security import OPEN_ACL_UNSAFE, make_acl, make_digest_acl

from tests.compatibility.interop.kazoo_suite.run import (
    FOR_EVERY_RUN,
    NOT_FOR_EVERY_RUN,
    differences,
    judge,
    referee,
    run,
)
from tests.kit.launcher import WITHIN_S, wait_until
from tests.kit.processes import Served

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# Unmodified kazoo against three real peers: every operation, through every peer.


@pytest.fixture(params=[1, 2, 3])
def zk(ensemble: Served, request: pytest.FixtureRequest) -> Iterator[KazooClient]:
    client = ensemble.client(request.param)
    yield client
    client.stop()
    client.close()


@pytest.fixture
def base(zk: KazooClient) -> str:
    path = f"/t{uuid.uuid4().hex}"
    zk.create(path, b"")
    return path


@pytest.mark.interop
def test_create_get_set_delete(zk: KazooClient, base: str) -> None:
    path, stat = zk.create(f"{base}/a", b"one", include_data=True)
    assert path == f"{base}/a"
    assert (stat.version, stat.dataLength, stat.numChildren, stat.ephemeralOwner) == (0, 3, 0, 0)
    assert stat.czxid == stat.mzxid == stat.pzxid
    changed = zk.set(path, b"twotwo", version=0)
    assert (changed.version, changed.dataLength) == (1, 6)
    assert changed.mzxid > changed.czxid
    data, now = zk.get(path)
    assert (data, now) == (b"twotwo", changed)
    assert zk.exists(path) == changed
    with pytest.raises(BadVersionError):
        zk.set(path, b"x", version=0)
    with pytest.raises(BadVersionError):
        zk.delete(path, version=7)
    zk.delete(path, version=1)
    assert zk.exists(path) is None
    with pytest.raises(NoNodeError):
        zk.get(path)
    with pytest.raises(NoNodeError):
        zk.delete(path)


@pytest.mark.interop
def test_parent_stat_tracks_children(zk: KazooClient, base: str) -> None:
    zk.create(f"{base}/a")
    created = zk.create(f"{base}/b", include_data=True)[1]
    stat = zk.exists(base)
    assert (stat.cversion, stat.numChildren, stat.pzxid) == (2, 2, created.czxid)
    zk.delete(f"{base}/a")
    stat = zk.exists(base)
    assert (stat.cversion, stat.numChildren) == (3, 1)
    assert stat.pzxid > created.czxid
    children, stat_of_children = zk.get_children(base, include_data=True)
    assert (children, stat_of_children) == (["b"], stat)


@pytest.mark.interop
def test_empty_data_is_not_read_as_null(zk: KazooClient, base: str) -> None:
    zk.create(f"{base}/empty", b"")
    assert zk.get(f"{base}/empty")[0] == b""


@pytest.mark.interop
def test_create_and_delete_errors(zk: KazooClient, base: str) -> None:
    zk.create(f"{base}/a")
    with pytest.raises(NodeExistsError):
        zk.create(f"{base}/a")
    with pytest.raises(NoNodeError):
        zk.create(f"{base}/none/b")
    zk.create(f"{base}/a/b")
    with pytest.raises(NotEmptyError):
        zk.delete(f"{base}/a")
    zk.create(f"{base}/e", ephemeral=True)
    with pytest.raises(NoChildrenForEphemeralsError):
        zk.create(f"{base}/e/child")


@pytest.mark.interop
def test_sequence_numbers_count_creates_only(zk: KazooClient, base: str) -> None:
    names = [zk.create(f"{base}/n-", sequence=True) for _ in range(3)]
    assert names == [f"{base}/n-{i:010d}" for i in range(3)]
    zk.delete(names[1])
    assert zk.create(f"{base}/n-", sequence=True) == f"{base}/n-{3:010d}"
    zk.create(f"{base}/plain")
    assert zk.create(f"{base}/m-", sequence=True, ephemeral=True) == f"{base}/m-{5:010d}"


@pytest.mark.interop
def test_ephemerals_are_deleted_with_session(ensemble: Served, zk: KazooClient, base: str) -> None:
    other = ensemble.client()
    path = other.create(f"{base}/e", b"x", ephemeral=True)
    zk.sync(path)
    assert zk.exists(path).ephemeralOwner == other.client_id[0]
    gone = threading.Event()
    assert zk.exists(path, watch=lambda event: gone.set())
    other.stop()
    assert gone.wait(WITHIN_S), "too slow"
    zk.sync(path)
    assert zk.exists(path) is None
    other.close()


@pytest.mark.interop
def test_multi_is_atomic(zk: KazooClient, base: str) -> None:
    good = zk.transaction()
    good.create(f"{base}/a", b"1")
    good.set_data(f"{base}/a", b"2")
    good.check(f"{base}/a", 1)
    good.create(f"{base}/a/s-", sequence=True)
    good.create(f"{base}/gone")
    good.delete(f"{base}/gone")
    results = good.commit()
    assert results[0] == f"{base}/a"
    assert results[1].version == 1
    assert results[2] is True
    assert results[3] == f"{base}/a/s-0000000000"
    assert results[5] is True
    before = zk.get(base), zk.get(f"{base}/a")
    bad = zk.transaction()
    bad.create(f"{base}/b")
    bad.check(f"{base}/a", 99)
    bad.create(f"{base}/c")
    failed = bad.commit()
    assert [type(result) for result in failed] == [RolledBackError, BadVersionError, RuntimeInconsistency]
    assert (zk.get(base), zk.get(f"{base}/a")) == before
    assert zk.exists(f"{base}/b") is None


@pytest.mark.interop
def test_acls(ensemble: Served, zk: KazooClient, base: str) -> None:
    anybody = ensemble.client()
    zk.add_auth("digest", "bob:secret")
    path = zk.create(f"{base}/private", b"x", acl=[make_digest_acl("bob", "secret", all=True)])
    anybody.sync(path)
    with pytest.raises(NoAuthError):
        anybody.get(path)
    with pytest.raises(NoAuthError):
        anybody.set(path, b"")
    with pytest.raises(NoAuthError):
        anybody.create(f"{path}/child")
    assert zk.get(path)[0] == b"x"
    acls, stat = zk.get_acls(path)
    assert (stat.aversion, acls[0].id.id) == (0, "bob:fyVmFCwVbTJYrznoSu1koqYEYF0=")
    readable = [*acls, make_acl("world", "anyone", read=True)]
    assert zk.set_acls(path, readable, version=0).aversion == 1
    anybody.sync(path)
    assert anybody.get(path)[0] == b"x"
    with pytest.raises(BadVersionError):
        zk.set_acls(path, readable, version=0)
    with pytest.raises(InvalidACLError):
        zk.create(f"{base}/bad", acl=[make_acl("nonsense", "x", all=True)])
    mine = zk.create(f"{base}/mine", acl=[make_acl("auth", "", all=True)])
    assert zk.get_acls(mine)[0][0].id.id.startswith("bob:")
    with pytest.raises(InvalidACLError):
        anybody.create(f"{base}/nobody", acl=[make_acl("auth", "", all=True)])
    assert zk.get_acls(base)[0] == OPEN_ACL_UNSAFE
    anybody.stop()
    anybody.close()


@pytest.mark.interop
def test_watches_fire_once_and_across_peers(
    ensemble: Served, zk: KazooClient, base: str, request: pytest.FixtureRequest
) -> None:
    seen: list[tuple[str, str]] = []

    def note(event: object) -> None:
        seen.append((event.type, event.path))  # type: ignore[attr-defined]

    zk.exists(f"{base}/w", watch=note)
    zk.get_children(base, watch=note)
    other = ensemble.client()
    request.addfinalizer(other.close)
    request.addfinalizer(other.stop)
    other.create(f"{base}/w")
    wait_until("created and children events", lambda: len(seen) == 2)
    assert sorted(seen) == [("CHILD", base), ("CREATED", f"{base}/w")]
    zk.get(f"{base}/w", watch=note)
    other.set(f"{base}/w", b"1")
    other.set(f"{base}/w", b"2")
    wait_until("changed event", lambda: len(seen) == 3)
    zk.sync("/")  # or the second change may be new to this peer, and fire the watch that is set now
    zk.get(f"{base}/w", watch=note)
    zk.get_children(f"{base}/w", watch=note)
    other.delete(f"{base}/w")
    wait_until("deleted event", lambda: len(seen) >= 4)
    other.sync("/")
    zk.sync("/")
    # One event; kazoo calls the data watcher and the child watcher for it.
    assert seen[2:] == [("CHANGED", f"{base}/w"), ("DELETED", f"{base}/w"), ("DELETED", f"{base}/w")]


@pytest.mark.interop
def test_concurrent_sequential_nodes_are_unique_and_ordered(ensemble: Served) -> None:
    base = f"/seq{uuid.uuid4().hex}"
    clients = [ensemble.client(1 + n % 3) for n in range(10)]
    clients[0].create(base)
    for client in clients:
        client.sync(base)
    made: list[list[str]] = [[] for _ in clients]

    def create(n: int) -> None:
        for pending in [clients[n].create_async(f"{base}/n-", sequence=True, ephemeral=n % 2 == 0) for _ in range(100)]:
            made[n].append(pending.get(timeout=WITHIN_S))

    threads = [threading.Thread(target=create, args=(n,)) for n in range(len(clients))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    everything = [path for paths in made for path in paths]
    assert sorted(everything) == [f"{base}/n-{i:010d}" for i in range(1000)]
    for paths in made:
        assert paths == sorted(paths)
    for client in clients:
        client.stop()
        client.close()


@pytest.mark.sampled(2)
@pytest.mark.interop
def test_pipelined_reads_see_own_writes(zk: KazooClient, base: str) -> None:
    """A pipelined read sees every earlier write of its session (client-protocol §20.1)."""
    path = zk.create(f"{base}/a", b"")
    calls = []
    for i in range(200):
        calls.append(zk.set_async(path, str(i).encode()))
        calls.append(zk.get_async(path))
    for i in range(200):
        stat = calls[2 * i].get(timeout=WITHIN_S)
        data, read = calls[2 * i + 1].get(timeout=WITHIN_S)
        assert (data, read) == (str(i).encode(), stat)
        assert stat.version == i + 1


@pytest.mark.sampled(2)
@pytest.mark.interop
def test_sync_makes_remote_writes_visible(ensemble: Served, base: str, zk: KazooClient) -> None:
    writer = ensemble.client()
    writer.sync(base)
    for i in range(50):
        writer.create(f"{base}/{i}")
        assert zk.sync(base) == base
        assert zk.exists(f"{base}/{i}") is not None
    writer.stop()
    writer.close()


@pytest.mark.interop
def test_large_value_round_trip(zk: KazooClient, base: str) -> None:
    data = bytes(range(256)) * 4000
    zk.create(f"{base}/big", data)
    assert zk.get(f"{base}/big")[0] == data


# ----------------------------------------------------------------------------------------------------------------------
# kazoo's recipes between clients of different peers.


@pytest.fixture
def clients(ensemble: Served) -> Iterator[list[KazooClient]]:
    made = [ensemble.client(i) for i in ensemble.ids]
    yield made
    for client in made:
        client.stop()
        client.close()


@pytest.fixture
def common(clients: list[KazooClient]) -> str:
    path = f"/r{uuid.uuid4().hex}"
    clients[0].create(path)
    for client in clients:
        client.sync(path)
    return path


def run_all(*targets: object) -> None:
    threads = [threading.Thread(target=target) for target in targets]  # type: ignore[arg-type]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WITHIN_S)
        assert not thread.is_alive(), "too slow"


@pytest.mark.interop
def test_lock_is_exclusive(clients: list[KazooClient], common: str) -> None:
    inside: list[int] = []
    overlaps: list[int] = []
    done: list[int] = []

    def work(n: int) -> None:
        for _ in range(10):
            with clients[n].Lock(f"{common}/lock", str(n)):
                inside.append(n)
                if len(inside) > 1:
                    overlaps.append(n)
                time.sleep(0.001)
                inside.remove(n)
                done.append(n)

    run_all(*[lambda n=n: work(n) for n in range(3)])
    assert (len(done), overlaps) == (30, [])


@pytest.mark.interop
def test_election_candidates_lead_in_turn(clients: list[KazooClient], common: str) -> None:
    led: list[int] = []
    run_all(*[lambda n=n: clients[n].Election(f"{common}/election", str(n)).run(led.append, n) for n in range(3)])
    assert sorted(led) == [0, 1, 2]


@pytest.mark.interop
def test_queue_delivers_each_item_once(clients: list[KazooClient], common: str) -> None:
    queues = [client.LockingQueue(f"{common}/queue") for client in clients]
    for i in range(30):
        queues[i % 3].put(str(i).encode())
    taken: list[bytes] = []

    def consume(n: int) -> None:
        while (item := queues[n].get(timeout=1)) is not None:
            taken.append(item)
            assert queues[n].consume()

    run_all(*[lambda n=n: consume(n) for n in range(3)])
    assert sorted(taken, key=int) == [str(i).encode() for i in range(30)]


@pytest.mark.interop
def test_double_barrier_waits_for_all(clients: list[KazooClient], common: str) -> None:
    entered: list[float] = []
    came: list[float] = []

    def take_part(n: int) -> None:
        barrier = clients[n].DoubleBarrier(f"{common}/barrier", 3)
        time.sleep(0.05 * n)
        came.append(time.monotonic())
        barrier.enter()
        entered.append(time.monotonic())
        barrier.leave()

    run_all(*[lambda n=n: take_part(n) for n in range(3)])
    assert len(entered) == 3
    assert min(entered) >= max(came)


@pytest.mark.interop
def test_barrier_blocks_until_removed(clients: list[KazooClient], common: str) -> None:
    barrier = clients[0].Barrier(f"{common}/gate")
    barrier.create()
    clients[1].sync(f"{common}/gate")
    waiting = clients[1].Barrier(f"{common}/gate")
    assert waiting.wait(timeout=0.1) is False
    barrier.remove()
    assert waiting.wait(timeout=WITHIN_S) is True, "too slow"


@pytest.mark.interop
def test_counter_and_party(clients: list[KazooClient], common: str) -> None:
    def count(n: int) -> None:
        counter = clients[n].Counter(f"{common}/counter")
        for _ in range(10):
            counter += 1

    run_all(*[lambda n=n: count(n) for n in range(3)])
    clients[0].sync(f"{common}/counter")
    assert clients[0].Counter(f"{common}/counter").value == 30
    for n, client in enumerate(clients):
        client.Party(f"{common}/party", str(n)).join()
    clients[0].sync(f"{common}/party")
    assert sorted(clients[0].Party(f"{common}/party")) == ["0", "1", "2"]


# ----------------------------------------------------------------------------------------------------------------------
# kazoo's own tests pass against us where they pass against Apache ZooKeeper.
#
# The whole suite is ``python -m tests.compatibility.interop.kazoo_suite ours``, or ``inside`` with
# ``trioquorum.testing.kazoo`` in the place of ``kazoo.testing``; here run the files that say most about a server.


@pytest.mark.interop
@pytest.mark.slow
def test_kazoo_suite_results_match_zookeeper() -> None:
    found = run("inside", FOR_EVERY_RUN, NOT_FOR_EVERY_RUN)
    assert judge(found) == []
    expected = {
        test
        for test, outcome in referee().items()
        if outcome == "passed" and test.startswith(tuple(f"tests/test_{file}.py" for file in FOR_EVERY_RUN))
    }
    assert len(found) > 0.9 * len(expected)


def test_known_differences_list_only_tests_passing_on_zookeeper() -> None:
    passed = {test for test, outcome in referee().items() if outcome == "passed"}
    assert differences().keys() <= passed


@pytest.mark.interop
@pytest.mark.nightly
@pytest.mark.timeout(1800)
def test_kazoos_whole_suite_passes_over_tls() -> None:
    only = "" if find_spec("eventlet") else "not eventlet"  # kazoo skips these without its optional dependency.
    assert judge(run("ours", only=only, tls=True)) == []
