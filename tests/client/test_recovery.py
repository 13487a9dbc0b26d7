"""Calls whose connection breaks return their true results, and no write is applied twice. Virtual time."""

import logging
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from tests.simulator.kit import events_of
from trioquorum.client import Acl, BadVersionError, ConnectionLoss, RequestFailed, TransactionFailed
from trioquorum.client.batcher import Batcher
from trioquorum.client.recipes import Lock
from trioquorum.client.settling import Failure
from trioquorum.config import Settings
from trioquorum.events import ReadOnlyBegan
from trioquorum.limits import Limits
from trioquorum.testing import open_ensemble
from trioquorum.wire.records import Perm
from trioquorum_transports.memory import MemoryNetwork


class Outage:
    """Starts calls in order while their requests or replies are lost. ``results`` has each result or error."""

    def __init__(self, ensemble, nursery):
        self.ensemble, self.results, self._nursery = ensemble, [], nursery

    async def start(self, call, scope=None):
        at = len(self.results)
        self.results.append(None)

        async def run():
            with scope or trio.CancelScope():
                try:
                    self.results[at] = await call
                except RequestFailed as error:
                    self.results[at] = error

        self._nursery.start_soon(run)
        await trio.sleep(0.01)

    def lose(self, what):
        for peer in self.ensemble.peers:
            self.ensemble.network.cut_one_way(*("client", f"peer{peer}")[:: -1 if what == "replies" else 1])

    def reconnect(self):
        for peer in self.ensemble.peers:
            self.ensemble.network.break_links("client", f"peer{peer}")
        self.ensemble.network.heal_all()


@asynccontextmanager
async def losing(ensemble, what):
    async with trio.open_nursery() as nursery:
        outage = Outage(ensemble, nursery)
        outage.lose(what)
        yield outage
        outage.reconnect()


@asynccontextmanager
async def serving(**options):
    async with open_ensemble(MemoryNetwork(), **options) as ensemble:
        await ensemble.wait_serving()
        yield ensemble


def assert_failed(result, failure):
    assert isinstance(result, ConnectionLoss)
    assert failure.value in str(result)


def choose_servers(ensemble, role):
    first = {"leader": ensemble.leader(), "observer": 4}.get(role)
    first = first or next(peer for peer in ensemble.peers if peer != ensemble.leader())
    return [first, *(peer for peer in ensemble.peers if peer != first)]


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["requests", "replies"])
@pytest.mark.parametrize("fault", ["broken", "crash", "stop"])
@pytest.mark.parametrize("role", ["leader", "follower", "observer", "standalone"])
async def test_every_write_returns_its_true_result(autojump_clock, role, fault, lost):
    options = {"peers": 1, "alone": True} if role == "standalone" else {"observers": 1}
    async with serving(**options) as ensemble:
        servers = [1] if role == "standalone" else choose_servers(ensemble, role)
        async with ensemble.client(*servers) as client:
            await client.create("/a")
            await client.create("/old")
            async with losing(ensemble, lost) as outage:
                await outage.start(client.create("/a/job-", sequence=True))
                await outage.start(client.set("/a", b"1", 0))
                await outage.start(client.set("/a", b"never", 0))
                await outage.start(client.create2("/b", b"2", ephemeral=True))
                await outage.start(client.set_acl("/a", [Acl(Perm.ALL, "world", "anyone")]))
                await outage.start(client.transaction().create("/c").set("/a", bytes(5000)).commit())
                await outage.start(client.transaction().create("/d").delete("/missing").commit())
                await outage.start(client.delete("/old"))
                await outage.start(client.get_children("/"))
                if fault != "broken":
                    await getattr(ensemble, fault)(servers[0])
                    if role == "standalone":
                        await ensemble.start(1)
            job, first, conflict, made, acl, multi, failed, deleted, names = outage.results
            assert (job, await client.get_children("/a")) == ("/a/job-0000000000", ["job-0000000000"])
            assert (first.version, first.data_length, acl.aversion, deleted) == (1, 1, 1, None)
            assert isinstance(conflict, BadVersionError)
            assert made == ("/b", await client.exists("/b"))
            assert multi == ["/c", await client.exists("/a")]
            assert multi[1].version == 2
            assert isinstance(failed, TransactionFailed)
            assert sorted(names) == ["a", "b", "c", "zookeeper"]


@pytest.mark.parametrize("lost", ["requests", "replies"])
async def test_write_under_a_lock_returns_its_result(autojump_clock, lost):
    async with serving() as ensemble, ensemble.client() as client, Lock(client, "/lock") as handle:
        async with losing(ensemble, lost) as outage:
            await outage.start(client.create2("/a"))
            await outage.start(client.create("/job-", sequence=True))
        assert outage.results[0] == ("/a", await client.exists("/a"))
        assert [f"/{name}" for name in await client.get_children("/") if "job" in name] == outage.results[1:]
        assert not handle.lost


@pytest.mark.parametrize("lost", ["requests", "replies"])
async def test_transaction_that_is_applied_in_slices_returns_its_results(autojump_clock, lost):
    async with serving(limits=Limits(slice_write_nodes=10)) as ensemble, ensemble.client() as client:
        batch = client.transaction().create("/a")
        for _ in range(900):
            batch.set("/a", b"")
        async with losing(ensemble, lost) as outage:
            await outage.start(batch.commit())
        assert [stat.version for stat in outage.results[0][1:]] == list(range(1, 901))
        assert (await client.exists("/a")).version == 900


@pytest.mark.parametrize("lost", ["requests", "replies"])
@pytest.mark.parametrize("survivor", [1, 2])
async def test_server_that_a_tie_breaker_lets_lead_alone_reports_outcomes(autojump_clock, survivor, lost):
    async def may_lead(peer):
        await trio.lowlevel.checkpoint()
        return peer == survivor

    async with open_ensemble(
        MemoryNetwork(), peers=2, settings=Settings(oracle_path="oracle"), start=False
    ) as ensemble:
        for peer in ensemble.peers.values():
            peer.oracle = partial(may_lead, peer.id)
        await ensemble.start()
        await ensemble.wait_serving()
        async with ensemble.client(3 - survivor, survivor, session_timeout_ms=40_000) as client:
            async with losing(ensemble, lost) as outage:
                await outage.start(client.create("/job-", sequence=True))
                await ensemble.crash(3 - survivor)
            assert [f"/{name}" for name in await client.get_children("/") if "job" in name] == outage.results


async def test_write_waits_for_the_quorum_beside_a_read_only_server(autojump_clock):
    async with (
        serving(settings=Settings(read_only_enabled=True)) as ensemble,
        ensemble.client(1, read_only=True, session_timeout_ms=40_000) as client,
    ):
        async with trio.open_nursery() as nursery:
            outage = Outage(ensemble, nursery)
            outage.lose("replies")
            await outage.start(client.create("/job-", sequence=True))
            await ensemble.crash(2, 3)
            outage.reconnect()
            await trio.sleep(15)
            assert events_of(ensemble, ReadOnlyBegan, 1)
            await ensemble.start(2)
        assert [f"/{name}" for name in await client.get_children("/") if "job" in name] == outage.results


@pytest.mark.slow
async def test_full_pipeline_is_recovered_across_the_wrap_around_of_xids(autojump_clock):
    async with serving() as ensemble, ensemble.client() as client:
        await client.create("/a")
        client.shared_session.core._xid = 2**31 - 400
        versions = []

        async def write():
            versions.append((await client.set("/a", b"x" * 100)).version)

        async with trio.open_nursery() as nursery:
            outage = Outage(ensemble, nursery)
            outage.lose("replies")
            for count in range(1200):
                nursery.start_soon(write)
                if count == 600:
                    await trio.sleep(0.1)
                    outage.lose("requests")
            await trio.sleep(0.1)
            outage.reconnect()
        assert sorted(versions) == list(range(1, 1201))
        assert (await client.exists("/a")).version == 1200


@pytest.mark.parametrize("has_changed", [False, True])
async def test_read_never_shows_a_later_write(autojump_clock, has_changed):
    async with serving() as ensemble, ensemble.client() as client:
        await client.create("/a", b"0")
        await client.create("/b")
        async with losing(ensemble, "replies") as outage:
            await outage.start(client.get("/a"))
            await outage.start(client.set("/a" if has_changed else "/b", b"1"))
        if has_changed:
            assert_failed(outage.results[0], Failure.OVERTAKEN)
        else:
            assert outage.results[0] == await client.get("/a")


async def test_resent_read_sets_its_watch(autojump_clock):
    async with serving() as ensemble, ensemble.client() as client:
        events = []
        async with losing(ensemble, "requests") as outage:
            await outage.start(client.exists("/a", events.append))
            await outage.start(client.create("/a"))
        assert outage.results == [None, "/a"]
        assert [event.path for event in events] == ["/a"]


async def test_cancelled_write_and_write_before_a_login_are_not_sent_again(autojump_clock):
    async with serving() as ensemble, ensemble.client() as client:
        async with losing(ensemble, "requests") as outage:
            await outage.start(client.create("/anonymous"))
            await outage.start(client.add_auth("digest", b"user:password"))
            await outage.start(client.create("/cancelled"), scope := trio.CancelScope())
            await outage.start(client.create("/user", acl=[Acl(Perm.ALL, "auth", "")]))
            scope.cancel()
            await trio.sleep(0.01)
        assert_failed(outage.results[0], Failure.NEW_LOGIN)
        assert sorted(await client.get_children("/")) == ["user", "zookeeper"]


async def test_oversized_write_stops_the_writes_after_it(autojump_clock):
    states = []
    async with (
        serving(limits=Limits(client_frame_bytes_max=10_000)) as ensemble,
        ensemble.client(on_state=states.append) as client,
    ):
        async with losing(ensemble, "requests") as outage:
            await outage.start(client.create("/data", bytes(20_000)))
            await outage.start(client.create("/ready"))
        assert_failed(outage.results[0], Failure.TOO_OFTEN)
        assert_failed(outage.results[1], Failure.AFTER_REFUSED)
        assert await client.get_children("/") == ["zookeeper"]
        assert sum(state.connected for state in states) == 4


async def test_small_batch_is_sent_again_whole(autojump_clock):
    async def commit(batch):
        sizes.append(len(batch))
        await client.create("/a")

    sizes, write = [], SimpleNamespace(size=100, operations=1)
    async with serving() as ensemble, ensemble.client() as client, losing(ensemble, "requests") as outage:
        await outage.start(Batcher(client.sync, commit, None).send([write] * 3))
    assert (outage.results, sizes) == ([None], [3])


@pytest.mark.slow
async def test_servers_keep_the_results_of_a_thousand_operations(autojump_clock):
    operations = 20
    async with serving() as ensemble, ensemble.client() as client:
        await client.create("/a")
        batch = client.transaction()
        for _ in range(operations):
            batch.set("/a", bytes(100))
        await client.map(lambda _: batch.commit(), range(2500 // operations))  # The next ones cause an eviction.
        results = []

        async def commit():
            results.append(await batch.commit())

        async with losing(ensemble, "replies"), trio.open_nursery() as nursery:
            for _ in range(1000 // operations):
                nursery.start_soon(commit)
            await trio.sleep(0.5)
            Outage(ensemble, None).reconnect()
        assert len({each[-1].version for each in results}) == 1000 // operations


@pytest.mark.parametrize(
    ("options", "failure"),
    [
        ({"settings": Settings(local_sessions=True)}, Failure.NOT_RETRACTED),
        ({"limits": Limits(committed_log_bytes_max=100)}, Failure.EVICTED),
        ({}, Failure.UNREADABLE),
    ],
)
async def test_unknown_outcome_is_logged_with_its_reason(autojump_clock, options, failure, caplog):
    async with serving(**options) as ensemble, ensemble.client(1) as client:
        await client.create("/a", acl=[Acl(Perm.WRITE, "world", "anyone")])
        with caplog.at_level(logging.WARNING, "trioquorum.client"):
            async with losing(ensemble, "replies") as outage:
                await outage.start(client.set("/a", b"1"))
        assert_failed(outage.results[0], failure)
        assert f"an interrupted write fails with ConnectionLoss: {failure.value}" in caplog.messages
        assert (await client.set("/a", b"2")).version == 2


@pytest.mark.slow
@pytest.mark.parametrize("knows_another", [True, False])
async def test_another_server_is_asked_after_a_snapshot(autojump_clock, knows_another):
    async with serving(limits=Limits(snap_count=2, committed_log_txns_max=2)) as ensemble:
        leader = ensemble.leader()
        first, second = (peer for peer in ensemble.peers if peer != leader)
        async with (
            ensemble.client(leader, node="other") as other,
            ensemble.client(first, second, *[leader][:knows_another]) as client,
        ):
            await client.create("/a")
            await ensemble.stop(second)
            async with losing(ensemble, "replies") as outage:
                await outage.start(client.set("/a", b"1"))
                for _ in range(50):
                    await other.set("/", bytes(1000))
                await ensemble.start(second)
                await ensemble.wait_serving()
                await ensemble.crash(first)
            if knows_another:
                assert outage.results[0].version == 1
            else:
                assert_failed(outage.results[0], Failure.RELOADED)
            assert (await client.exists("/a")).version == 1


@pytest.mark.slow
@pytest.mark.parametrize("owns", ["nothing", "ephemeral", "bound-ephemeral", "lock", "lock-of-another-client"])
async def test_held_call_fails_before_its_caller_can_be_replaced(autojump_clock, owns):
    async with (
        serving() as ensemble,
        ensemble.client(request_timeout_ms=30_000) as client,
        ensemble.client() as another,
    ):
        if owns.endswith("ephemeral"):
            await (client if owns == "ephemeral" else client.this_session()).create("/mine", ephemeral=True)
        elif owns != "nothing":
            await Lock(client if owns == "lock" else another, "/lock").acquire()
        Outage(ensemble, None).lose("requests")
        began = trio.current_time()
        with pytest.raises(ConnectionLoss, match=Failure.TOO_LATE.value):
            await client.set("/", b"")
        waited_s = trio.current_time() - began
        assert waited_s == pytest.approx(30) if owns == "nothing" else 7 < waited_s <= 9.5


@pytest.mark.parametrize(("call", "period_s"), [("get", 0.5), ("set", 4.3)])
async def test_replies_of_a_partitioned_follower_do_not_prolong_a_held_call(autojump_clock, call, period_s):
    async def work():
        while True:
            await (owner.get("/mine") if call == "get" else owner.set("/mine", b""))
            await trio.sleep(period_s)

    async def partition():
        await trio.sleep(5.2)
        for peer in others:
            ensemble.network.cut("owner", f"peer{peer}")
            ensemble.network.cut(f"peer{follower}", f"peer{peer}")

    async with serving() as ensemble:
        follower, *others = choose_servers(ensemble, "follower")
        async with (
            ensemble.client(follower, *others, node="owner") as owner,
            ensemble.client(*others) as successor,
            trio.open_nursery() as nursery,
        ):
            await owner.create("/mine", ephemeral=True)
            nursery.start_soon(partition)
            with pytest.raises(ConnectionLoss, match=Failure.TOO_LATE.value):
                await work()
            assert await successor.exists("/mine")


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_write_of_an_idle_ephemeral_owner_survives_a_crash(autojump_clock, role):
    async with serving() as ensemble:
        servers = choose_servers(ensemble, role)
        async with ensemble.client(*servers) as client:
            await client.create("/mine", ephemeral=True)
            await trio.sleep(20)
            async with losing(ensemble, "replies") as outage:
                await outage.start(client.set("/mine", b"1"))
                await ensemble.crash(servers[0])
            assert outage.results[0].version == 1


async def test_write_is_not_sent_in_the_next_session(autojump_clock):
    async with serving() as ensemble, ensemble.client(request_timeout_ms=60_000, renew=True) as client:
        async with losing(ensemble, "requests") as outage:
            await outage.start(client.create("/a"))
            await trio.sleep(20)
        assert_failed(outage.results[0], Failure.SESSION_ENDED)
        assert await client.exists("/a") is None


async def test_closing_the_client_ends_a_held_call(autojump_clock):
    async with serving() as ensemble, trio.open_nursery() as nursery:
        outage = Outage(ensemble, nursery)
        async with ensemble.client() as client:
            outage.lose("requests")
            await outage.start(client.create("/a"))
            await ensemble.crash(*ensemble.peers)
            await trio.sleep(0.1)
            began = trio.current_time()
        assert trio.current_time() - began <= 1
    assert_failed(outage.results[0], Failure.SESSION_ENDED)
