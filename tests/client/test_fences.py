"""A write under a lock carries the server's check of that lock, for as long as the manual's rule says."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, nullcontext, suppress
from functools import partial
from itertools import product
from uuid import uuid4

import pytest
import trio

from tests.client.servers import place as place
from tests.kit.launcher import WITHIN_S
from trioquorum.client import (
    Acl,
    Code,
    ConnectionLoss,
    NoAuthError,
    Perm,
    RequestFailed,
    SessionExpiredError,
    Stat,
    blocking,
    recipes,
)
from trioquorum.client.blocking.threads import ClientThread
from trioquorum.client.core import REQUEST_BYTES_MAX
from trioquorum.errors import LocalProtocolError
from trioquorum.server.pipeline.read_only import REFUSED_OPS
from trioquorum.server.pipeline.service import Service
from trioquorum.testing import ZooKeeper, open_ensemble
from trioquorum.wire.client import REQUEST_HEADER
from trioquorum_transports.memory import MemoryNetwork

REMEDY = "release the lock to write without it"
REFUSALS_S = 11
"""Longer than the session timeout for which the client refuses all calls of a former holder."""

CHECKED_WRITES = {
    "create": lambda client: client.create("/new"),
    "create a container": lambda client: client.create("/new", container=True),
    "create2": lambda client: client.create2("/new"),
    "create2 of a container": lambda client: client.create2("/new", container=True),
    "create with parents": lambda client: client.create("/new/below", parents=True),
    "ensure": lambda client: client.ensure("/new"),
    "set": lambda client: client.set("/data", b"1"),
    "delete": lambda client: client.delete("/data"),
    "delete recursively": lambda client: client.delete("/data", recursive=True),
    "transaction": lambda client: client.transaction().set("/data", b"1").commit(),
    "Counter.add": lambda client: recipes.Counter(client, "/data").add(1),
    "Queue.put": lambda client: recipes.Queue(client, "/new").put(b"job"),
    "Barrier.open": lambda client: recipes.Barrier(client, "/data").open(),
}
WRITES = CHECKED_WRITES | {
    "set_acl": lambda client: client.set_acl("/data", [Acl(Perm.READ, "world", "anyone")]),
    "set at the size limit": lambda client: client.set("/data", bytes(REQUEST_BYTES_MAX - 40)),
}


@asynccontextmanager
async def two_clients():
    async with (
        open_ensemble(network := MemoryNetwork(), peers=1) as ensemble,
        ensemble.client(node="holder", renew=None) as holder,
        ensemble.client() as other,
    ):
        await other.create("/data")
        yield holder, other, network


async def read_state(client):
    return await client.get("/data"), await client.exists("/new")


async def evict(other, handle, *, wait_s=REFUSALS_S):
    await other.delete(handle.path)
    await trio.sleep(0.1)
    assert handle.lost
    await trio.sleep(wait_s)


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES)
async def test_former_holder_can_read_but_cannot_write(write, autojump_clock):
    async with two_clients() as (holder, other, _):
        await evict(other, await (lock := recipes.Lock(holder, "/lock")).acquire())
        before = await read_state(holder)
        with pytest.raises(SessionExpiredError, match=REMEDY):
            await WRITES[write](holder)
        assert await read_state(other) == before
        with pytest.raises(SessionExpiredError):
            await lock.release()
        await WRITES[write](holder)


@pytest.mark.parametrize("write", CHECKED_WRITES)
async def test_server_refuses_a_write_whose_client_has_not_seen_the_loss(write, autojump_clock):
    async with two_clients() as (holder, other, _):
        handle = await recipes.Lock(holder, "/lock").acquire()
        handle._stop_watching()
        await other.delete(handle.path)
        before = await read_state(other)
        with pytest.raises(SessionExpiredError, match="its znode is gone"):
            await CHECKED_WRITES[write](holder)
        assert await read_state(other) == before


@pytest.mark.parametrize("write", CHECKED_WRITES)
async def test_release_by_another_task_does_not_unfence_a_waiting_call(write, autojump_clock):
    async def release_and_heal():
        await trio.sleep(1)
        with suppress(SessionExpiredError):
            await slots.release(handle)
        await other.delete(handle.path)
        network.heal_all()

    async with two_clients() as (holder, other, network), trio.open_nursery() as nursery:
        handle = await (slots := recipes.Semaphore(holder, "/slots", 1)).acquire()
        network.cut("holder", "peer1")
        await trio.sleep(7)  # The client has dropped its connection.
        handle._hold.lose("the test has ended its lease")
        before = await read_state(other)
        nursery.start_soon(release_and_heal)
        with pytest.raises(SessionExpiredError):
            await CHECKED_WRITES[write](holder)
        assert await read_state(other) == before


async def get_another_lock(holder, _lock):
    async with recipes.Lock(holder, "/another"):
        await holder.set("/data", b"")


async def lead(holder, _lock):
    await recipes.Election(holder, "/another").run(lambda _: holder.set("/data", b""))


async def release(holder, lock):
    with suppress(SessionExpiredError):
        await lock.release()
    await holder.set("/data", b"")


async def acquire_again(holder, lock):
    await lock.acquire()
    await holder.set("/data", b"")


@pytest.mark.sampled(4)
@pytest.mark.parametrize("is_retried", [False, True])
@pytest.mark.parametrize(
    ("start_over", "wait_s"),
    [*product((get_another_lock, lead, release, acquire_again), [REFUSALS_S]), (release, 0), (acquire_again, 0)],
)
async def test_release_or_any_lock_ends_the_fence(start_over, wait_s, is_retried, autojump_clock):
    async with two_clients() as (holder, other, _):
        await evict(other, await (lock := recipes.Lock(holder, "/lock")).acquire(), wait_s=wait_s)
        await (holder.retry(start_over, holder, lock) if is_retried else start_over(holder, lock))
        assert (await holder.set("/data", b"")).version == 2


async def test_lock_that_is_got_before_the_lost_znode_is_deleted_ends_the_fence(autojump_clock):
    async with two_clients() as (holder, other, _):
        handle = await recipes.Lock(holder, "/lock").acquire()
        handle._hold.lose("the test has ended its lease")
        assert handle.lost
        async with recipes.Lock(holder, "/another"):
            await trio.sleep(REFUSALS_S)
            assert not await other.exists(handle.path)
            await holder.set("/data", b"")


async def test_lock_that_was_got_before_the_loss_does_not_end_the_fence(autojump_clock):
    async with two_clients() as (holder, other, _):
        handle = await recipes.Lock(holder, "/lock").acquire()
        await get_another_lock(holder, None)
        await evict(other, handle)
        with pytest.raises(SessionExpiredError, match=REMEDY):
            await holder.set("/data", b"")


async def test_fence_of_a_non_blocking_attempt_ends_with_the_refusals(autojump_clock):
    async with two_clients() as (holder, other, _):
        await evict(other, await recipes.Lock(holder, "/lock").acquire(blocking=False), wait_s=0)
        with pytest.raises(SessionExpiredError):
            await holder.set("/data", b"")
        await trio.sleep(REFUSALS_S)
        assert (await holder.set("/data", b"")).version == 1


async def test_unreadable_lock_is_named_in_the_error(autojump_clock):
    async with two_clients() as (holder, other, _), recipes.Lock(holder, "/lock") as handle:
        await other.set_acl(handle.path, [Acl(Perm.ADMIN, "world", "anyone")])
        with pytest.raises(NoAuthError, match="permission to read the lock's znode") as denied:
            await holder.set("/data", b"")
        assert denied.value.path == handle.path


async def test_write_without_a_connection_names_its_znode(autojump_clock):
    async with (
        open_ensemble(MemoryNetwork(), peers=1) as ensemble,
        ensemble.client(request_timeout_ms=1000) as client,
    ):
        await recipes.Lock(client, "/lock").acquire()
        await ensemble.stop(1)
        await trio.sleep(1)
        with pytest.raises(ConnectionLoss, match=r"^CONNECTIONLOSS: /data: no connection") as lost:
            await client.set("/data", b"")
        assert lost.value.path == "/data"


@pytest.mark.parametrize("write", ["create", "set", "delete", "transaction"])
async def test_read_only_server_treats_a_holder_like_other_clients(write, autojump_clock, monkeypatch):
    """A read-only trioquorum server does not resume a holder's session, so a normal one imitates its refusal."""

    def refuse_writes(service, client, payload):
        xid, op = REQUEST_HEADER.unpack_from(payload)
        if op in REFUSED_OPS:
            service.reply_in_order(client, xid, Code.NOTREADONLY)
        else:
            serve(service, client, payload)

    async def describe_error(client):
        with pytest.raises(RequestFailed, match=r"^NOTREADONLY") as refused:
            await WRITES[write](client)
        return type(refused.value), str(refused.value)

    async with two_clients() as (holder, other, _), recipes.Lock(holder, "/lock"):
        with monkeypatch.context() as patch:
            serve = Service.request
            patch.setattr(Service, "request", refuse_writes)
            assert await describe_error(holder) == await describe_error(other)


@pytest.mark.realtime
def test_nearly_full_server_treats_a_holder_like_other_clients():
    with ZooKeeper() as zookeeper, blocking.Client(zookeeper.hosts) as client, blocking.Lock(client, "/lock"):
        client.create("/data")
        (peer,) = zookeeper._select(1)
        peer.service.refuse_writes(True)
        with pytest.raises(RequestFailed, match=r"^SYSTEMERROR: /data"):
            client.set("/data", b"")
        client.delete("/data")


COMPARED_WRITES = [
    lambda client: client.create("/a", b"1"),
    lambda client: client.create("/a"),
    lambda client: client.create("/missing/a"),
    lambda client: client.create("/p/q/r", parents=True),
    lambda client: client.create("/p/n-", sequence=True),
    lambda client: client.create("/p/e", ephemeral=True),
    lambda client: client.create("/p/e/child"),
    lambda client: client.create("/box", container=True),
    lambda client: client.create("/ttl", ttl_ms=60_000),
    lambda client: client.create("/bad\0"),
    lambda client: client.create("/no-acl", acl=[]),
    lambda client: client.create2("/two", b"22")[1],
    lambda client: client.create2("/two"),
    lambda client: client.set("/a", bytes(REQUEST_BYTES_MAX - 80)),
    lambda client: client.set("/a", bytes(REQUEST_BYTES_MAX)),
    lambda client: client.set("/a", None),
    lambda client: client.set("/a", b"", 0),
    lambda client: client.set("/missing", b""),
    lambda client: client.set_acl("/a", [Acl(Perm.READ, "world", "anyone")]),
    lambda client: client.set("/a", b""),
    lambda client: client.delete("/p"),
    lambda client: client.delete("/missing"),
    lambda client: client.delete("/two", 5),
    lambda client: client.delete("/p", recursive=True),
    lambda client: client.transaction().commit(),
    lambda client: client.transaction().create("/t").set("/t", b"1").check("/t", 1).delete("/t").commit(),
    lambda client: client.transaction().create("/t").check("/missing", 0).delete("/t").commit(),
    lambda client: client.transaction().check("/missing", 0).create("/t").commit(),
]


def describe(result):
    if isinstance(result, list):
        return list(map(describe, result))
    return (result.version, result.aversion, result.data_length) if isinstance(result, Stat) else result


@pytest.mark.realtime
@pytest.mark.slow
def test_create2_under_a_lock_returns_the_stat_of_the_new_znode(place):
    kinds = [{}, {"ephemeral": True}, {"sequence": True}, {"ephemeral": True, "sequence": True}, {"container": True}]
    with blocking.Client(place.hosts) as client, blocking.Lock(client, "/lock"):
        for kind in kinds:
            path, stat = client.create2(f"/{uuid4().hex}", b"data", **kind)
            assert stat == client.exists(path)
            client.delete(path)


@pytest.mark.parametrize("meanwhile", ["set", "delete"])
async def test_create2_returns_the_true_stat_if_a_multi_would_not(meanwhile, monkeypatch, autojump_clock):
    """The server answers as ZooKeeper 3.8 does, and another client changes the znode before the holder can read it."""

    async def interfere():
        while (stat := await other.exists("/new")) is None:
            await trio.sleep(0.01)
        stats.append(stat)
        await (other.set("/new", b"longer") if meanwhile == "set" else other.delete("/new"))

    monkeypatch.setattr("trioquorum.server.pipeline.service._CREATE2_HEADER", b"absent from the request")
    monkeypatch.setattr("trioquorum.wire.renewal.RENEWED", b"absent from the reply")
    stats = []
    async with two_clients() as (holder, other, network), trio.open_nursery() as nursery, recipes.Lock(holder, "/lock"):
        network.delay("holder", "peer1", 0.1)
        nursery.start_soon(interfere)
        created = await holder.create2("/new", b"data", ephemeral=True)
    assert created == ("/new", stats[0])


async def test_create2_invents_no_stat_after_a_move_to_zookeeper(monkeypatch, autojump_clock):
    async with two_clients() as (holder, other, _), recipes.Lock(holder, "/lock"):
        await holder.create2("/before")
        monkeypatch.setattr("trioquorum.server.pipeline.service._CREATE2_HEADER", b"absent from the request")
        with pytest.raises(ConnectionLoss, match="/during: the znode was created"):
            await holder.create2("/during")
        assert await holder.create2("/after") == ("/after", await other.exists("/after"))


@pytest.mark.sampled(2)
@pytest.mark.realtime
@pytest.mark.slow
def test_results_and_errors_are_the_same_under_a_lock(place):
    def list_outcomes(lock):
        view, outcomes = client.below(root := f"/{uuid4().hex}"), []
        view.ensure("/")
        with lock:
            for write in COMPARED_WRITES:
                try:
                    outcomes.append(describe(write(view)))
                except (RequestFailed, LocalProtocolError) as error:
                    details = [getattr(error, name, None) for name in ("at", "codes", "__notes__")]
                    outcomes.append((type(error), str(error).replace(root, ""), details))
        return outcomes

    with blocking.Client(place.hosts) as client:
        plain = list_outcomes(nullcontext())
        assert list_outcomes(blocking.Lock(client, "/lock")) == plain
        assert list_outcomes(blocking.MultiLock(client, ["/one", "/two"])) == plain


BLOCKING_STARTS = {
    "with": lambda stack, client, lock, path: stack.enter_context(blocking.Lock(client, path)),
    "run": lambda stack, client, lock, path: blocking.Election(client, path).run(lambda _: client.create(f"{path}-in")),
    "acquire again": lambda stack, client, lock, path: stack.callback(lock.release, lock.acquire()),
}


def run_in_thread(function):
    """Run ``function`` with a record of its own, so that its unreleased locks affect no other test."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function).result()


@pytest.mark.realtime
@pytest.mark.parametrize(("start_over", "is_overdue"), [*product(BLOCKING_STARTS, [True]), ("acquire again", False)])
def test_blocking_holder_starts_over(start_over, is_overdue, server, path):
    def hold():
        with blocking.Client(server.hosts) as client, blocking.Client(server.hosts) as other:
            handle = (lock := blocking.Lock(client, path)).acquire()
            other.delete(handle.path)
            with pytest.raises(SessionExpiredError):
                handle.sleep(WITHIN_S)
            if is_overdue:
                handle._hold.reported_at -= REFUSALS_S
            for write in (client.create, client.ensure):
                with pytest.raises(SessionExpiredError, match=REMEDY if is_overdue else "no longer held"):
                    write(f"{path}-late")
            with ExitStack() as stack:
                BLOCKING_STARTS[start_over](stack, client, lock, f"{path}-next")
                client.create(f"{path}-late")

    run_in_thread(hold)


@pytest.mark.realtime
def test_blocking_run_checks_the_callers_lock(client, path):
    def write_after_unseen_loss(_term):
        handle._hold.unique_path += "-deleted"
        client.set(path, b"")

    client.create(path)
    with pytest.raises(SessionExpiredError), blocking.Lock(client, f"{path}-lock") as handle:
        blocking.Election(client, f"{path}-leader").run(write_after_unseen_loss)
    assert client.get(path)[1].version == 0


def count_calls(function):
    """Return the number of function calls that ``function`` makes in the calling thread."""
    events = []
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        function()
    finally:
        sys.setprofile(None)
    return events.count("call") + events.count("c_call")


@pytest.mark.realtime
def test_blocking_calls_under_locks_need_no_task_and_reads_do_not_grow(client, path, monkeypatch):
    def measure(locks):
        with ExitStack() as stack:
            for number in range(locks):
                stack.enter_context(blocking.Lock(client, f"{path}/{number}"))
            with monkeypatch.context() as patch:
                patch.delattr(ClientThread, "run")
                client.set(path, b"")
                return min(count_calls(lambda: client.get(path)) for _ in range(5))

    client.create(path)
    assert measure(30) == measure(1)


@pytest.mark.realtime
@pytest.mark.parametrize("end", ["loss", "close"])
def test_loss_or_close_ends_a_blocking_call_that_gets_no_reply(end, path):
    with ZooKeeper() as zookeeper, blocking.Client(zookeeper.hosts) as client:
        thread = client._shared.running()
        with suppress(SessionExpiredError), blocking.Lock(client, path) as handle:
            lose = partial(thread.call_soon, partial(handle._hold.lose, "evicted", is_gone=True))
            zookeeper.pause(1)
            threading.Timer(0.1, lose if end == "loss" else thread.request_close).start()
            try:
                client.get(path)
            except RequestFailed as error:
                reason = error.reason
            zookeeper.resume(1)
    assert reason == {"loss": "no longer held: evicted", "close": "the client was closed"}[end]
