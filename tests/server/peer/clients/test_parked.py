"""Connections survive a leader change with exact results, or close for a logged reason (quorum-protocol §29)."""

import gc
from itertools import cycle

import pytest
import trio

from tests.kit.frame_client import Raw, sync
from tests.kit.raw_clients import CLOSE, OPEN_ACL, PING, buffer, create, exists, request, text
from tests.server.peer.parking import LINK_S, call, open_stage
from trioquorum.errors import Code, RoleEnded
from trioquorum.events import Audited, ConnectionsKept, SessionClosed, StateChanged
from trioquorum.limits import Limits, Throttles
from trioquorum.server.peer.clients import parked
from trioquorum.server.pipeline.parked_service import ParkedService
from trioquorum.server.pipeline.service import Service
from trioquorum.server.storage.database import Database
from trioquorum.testing.network import node_name as node
from trioquorum.wire.records import Op, Xid
from trioquorum.wire.renewal import RENEWAL
from trioquorum.zab.leader_placement import Trouble
from trioquorum.zab.parking import Reason

LOGIN = request(Xid.AUTH, Op.AUTH, bytes(4) + text("digest") + text("user:password"))


def audit_results(it):
    return [event.line.rpartition("=")[2] for event in it.events[1, Audited]]


def stats_of(it, peer):
    database = it.ensemble.peers[peer].database
    return next(each.stats for each in gc.get_objects() if issubclass(type(each), Service) and each.db is database)


async def assert_closed(it, client, reason, peer=1):
    assert await client.receive() is None
    assert await it.outcome(peer) == ConnectionsKept(kept=0, closed={reason: 1}, resubmitted=0)


@pytest.mark.slow
@pytest.mark.sampled(8)
@pytest.mark.parametrize("sockets", [False, True])
@pytest.mark.parametrize("request_max", [0, 1])
@pytest.mark.parametrize("hops", [0.5, 1.5, 2.5, 3.5])
@pytest.mark.parametrize("voters", [3, 5])
async def test_requests_in_flight_are_answered_and_audited_once(autojump_clock, voters, hops, request_max, sockets):
    options = {"settings": {"audit_enabled": True}, "throttles": Throttles(request_max=request_max)}
    async with open_stage(voters, sockets=sockets, **options) as it:
        client = await it.connect(1)
        await call(client, exists(1, "/b", watch=True))
        await client.send(create(2, "/a"), exists(3, "/b"), create(4, "/a"), create(5, "/b"), sync(6, "/"))
        await it.crash_leader(hops * LINK_S)
        await client.send(exists(7, "/b"))
        replies = [await client.reply() for _ in range(7)]
        expected = [(2, 0), (3, Code.NONODE), (4, Code.NODEEXISTS), (-1, 0), (5, 0), (6, 0), (7, 0)]
        assert [(each.xid, each.err) for each in replies] == expected
        assert (await it.outcome()).kept == 1
        assert audit_results(it) == ["success", "failure", "success"]


async def test_counters_report_a_resubmitted_write_once(autojump_clock):
    async with open_stage() as it:
        kept, moved = await it.connect(1), await it.connect(1)
        await it.connect(2, moved)
        await kept.send(create(1, "/a"))
        await it.crash_leader()
        assert await it.outcome() == ConnectionsKept(kept=1, closed={Reason.MOVED: 1}, resubmitted=1)
        stats = stats_of(it, 1)
        assert (stats.ops[Op.CREATE], stats.connections_kept, stats.connections_not_kept) == (1, 1, 1)


@pytest.mark.slow
async def test_handover_resumes_the_connections_of_every_server_in_batches(autojump_clock, monkeypatch):
    monkeypatch.setattr(parked, "RESUME_BATCH", 2)
    async with open_stage(observers=1) as it:
        clients = [await it.connect(peer) for peer in [*it.ensemble.peers] * 5]
        for xid in (1, 2):
            await it.ensemble.peers[it.ensemble.leader()].leadership.hand_over()
            for client in clients:
                assert (await call(client, create(xid, f"/{client.session}-{xid}"))).err == 0


def hang_log(it):
    it.ensemble.peers[it.leader].disk.flush_latency_s = 60


def fill_memory(it):
    it.ensemble.peers[it.leader].other_memory_bytes = 7 << 20


def slow_down_disk(it):
    it.ensemble.peers[it.leader].disk.flush_latency_s = 0.7


DEGRADATIONS = {Trouble.HUNG_LOG: hang_log, Trouble.NO_CAPACITY: fill_memory, Trouble.SLOW: slow_down_disk}


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("trouble", Trouble, ids=lambda trouble: trouble.name)
async def test_degraded_leader_closes_its_connections_and_followers_keep_theirs(autojump_clock, trouble):
    async with open_stage(limits=Limits(memory_bytes_max=8 << 20)) as it:
        clients = {peer: await it.connect(peer, timeout_ms=40_000) for peer in it.ensemble.peers}
        await call(clients[1], create(1, "/large", bytes(200_000)))
        DEGRADATIONS[trouble](it)
        for xid in range(2, 40):
            await call(clients[1], create(xid, f"/{xid}"))
            await trio.sleep(0.5)
            if it.events[it.leader, ConnectionsKept]:
                break
        await assert_closed(it, clients[it.leader], Reason.LEAVING, it.leader)
        assert [(await it.outcome(peer)).kept for peer in (1, 2)] == [1, 1]


async def test_epoch_rollover_keeps_the_connections_of_the_leader(autojump_clock):
    async with open_stage(limits=Limits(epoch_txns_max=4)) as it:
        client = await it.connect(it.leader)
        for xid in range(1, 6):
            assert (await call(client, create(xid, f"/{xid}"))).err == 0
        assert it.ensemble.leader() != it.leader
        assert (await it.outcome(it.leader)).kept == 1


@pytest.mark.parametrize("sockets", [False, True])
async def test_nothing_is_sent_until_the_deadline_without_a_quorum(autojump_clock, sockets):
    async with open_stage(5, sockets=sockets, settings={"audit_enabled": True}) as it:
        client = await it.connect(1)
        await call(client, exists(1, "/a", watch=True))
        await it.ensemble.crash(2, 3, 4)
        await client.send(create(2, "/a"))
        await it.crash_leader(2.5 * LINK_S)
        await client.send(PING)
        with trio.fail_after(2 + 2 * LINK_S):
            assert await client.receive() is None
        assert it.has_znode("/a")
        assert (await it.outcome()).closed == {Reason.DEADLINE: 1}
        assert audit_results(it) == ["unknown"]


async def test_deadline_counts_from_the_time_when_the_leader_last_heard_the_server(autojump_clock):
    async with open_stage() as it:
        short, long = await it.connect(1, timeout_ms=8000), await it.connect(1)
        for peer in (2, 3):
            it.network.cut_one_way(node(1), node(peer))
        await trio.sleep(4)
        it.network.break_links(node(1), node(3))
        began = trio.current_time()
        for client, expected_s in ((short, 0), (long, 2)):
            assert await client.receive() is None
            assert trio.current_time() - began == pytest.approx(expected_s, abs=2 * LINK_S)


async def test_truncation_discards_the_output_and_releases_the_tree_first(autojump_clock, monkeypatch):
    holders, truncate = [], Database.truncate

    async def observe(database, zxid):
        gc.collect()
        holders.append([each for each in gc.get_objects() if type(each) is ParkedService and each.db is database])
        await truncate(database, zxid)

    monkeypatch.setattr(Database, "truncate", observe)
    async with open_stage(5, settings={"tick_time_ms": 5000}) as it:
        client = await it.connect(1, timeout_ms=60_000)
        it.ensemble.partition([1, 5])
        await client.send(create(1, "/undone"))
        await it.crash_leader(3 * LINK_S)
        for peer in (2, 3, 4):
            it.network.heal(node(5), node(peer))
            it.network.break_links(node(5), node(peer))
        await it.ensemble.wait_serving(2, 3, 4)
        it.ensemble.heal()
        await assert_closed(it, client, Reason.TREE_REPLACED)
        assert holders == [[]]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("home", [2, 3])
@pytest.mark.parametrize("sees_the_move", [True, False])
async def test_abandoned_write_stays_lost(autojump_clock, home, sees_the_move):
    async with open_stage() as it:
        abandoned = await it.connect(1)
        if not sees_the_move:
            it.network.stall_links(node(1), node(3))
        assert (await call(await it.connect(home, abandoned), exists(1, "/old"))).err == Code.NONODE
        await abandoned.send(create(1, "/old"))
        await it.crash_leader()
        it.network.break_links(node(1), node(3))
        await assert_closed(it, abandoned, Reason.MOVED if sees_the_move else Reason.MISSED_MOVE)
        assert not it.has_znode("/old")


async def test_move_in_the_new_epoch_closes_the_parked_connection(autojump_clock):
    async with open_stage(observers=1, settings={"tick_time_ms": 5000}) as it:
        abandoned = await it.connect(4, timeout_ms=60_000)
        for peer in (1, 2):
            it.network.cut(node(4), node(peer))
        await it.crash_leader()
        await it.ensemble.wait_serving(1, 2)
        await it.connect(1, abandoned, 60_000)
        it.ensemble.heal()
        await assert_closed(it, abandoned, Reason.MOVED, 4)


@pytest.mark.parametrize(("timeout_ms", "closed"), [(20_000, {}), (30_000, {Reason.OTHER_TIMEOUT: 1})])
async def test_reconnected_session_is_kept_only_with_its_logged_timeout(autojump_clock, timeout_ms, closed):
    async with open_stage() as it:
        await it.connect(1, await it.connect(2), timeout_ms)
        await it.crash_leader()
        assert await it.outcome() == ConnectionsKept(kept=1 - len(closed), closed=closed, resubmitted=0)


@pytest.mark.parametrize(("hops", "closed"), [(0.5, {Reason.LOGIN: 1}), (5, {})])
async def test_write_does_not_gain_the_identity_of_a_later_login(autojump_clock, hops, closed):
    async with open_stage() as it:
        await (await it.connect(1)).send(create(1, "/a"), LOGIN)
        await it.crash_leader(hops * LINK_S)
        assert (await it.outcome()).closed == closed
        assert it.has_znode("/a") != bool(closed)


@pytest.mark.parametrize("upgrades", [False, True])
async def test_session_that_was_local_is_not_parked(autojump_clock, upgrades):
    async with open_stage(settings={"local_sessions": True, "local_sessions_upgrading": True}) as it:
        client = await it.connect(1, await it.connect(1))
        if upgrades:
            await call(client, request(1, Op.CREATE, text("/e") + buffer(b"") + OPEN_ACL + (1).to_bytes(4)))
        await it.crash_leader()
        await assert_closed(it, client, Reason.LOCAL_SESSION)


async def test_end_of_the_session_closes_the_parked_connection(autojump_clock):
    async with open_stage(5) as it:
        await (client := await it.connect(1)).send(CLOSE)
        await it.crash_leader(2.5 * LINK_S)
        await assert_closed(it, client, Reason.OTHER_TRANSACTION)


@pytest.mark.slow
@pytest.mark.parametrize("timeout_ms", [6000, 9000, 10_000])
async def test_resuming_does_not_postpone_the_expiry_of_a_silent_session(autojump_clock, timeout_ms):
    async def measure(off):
        async with open_stage(off=off) as it:
            began, _client = trio.current_time(), await it.connect(1, timeout_ms=timeout_ms)
            await it.crash_leader(5 * LINK_S)
            await it.ensemble.wait_until(lambda: it.events[1, SessionClosed])
            seconds = trio.current_time() - began
        await trio.sleep_until(100)  # Deadlines are rounded to ticks, so both runs start at a multiple of the tick.
        return seconds

    assert await measure(()) == pytest.approx(await measure((1, 2, 3)), abs=0.5)


async def test_pings_of_kept_connections_are_not_a_reconnect_storm(autojump_clock):
    async with open_stage() as it:
        clients = [await it.connect(1, timeout_ms=40_000) for _ in range(60)]
        dead = await it.connect(it.leader, timeout_ms=4000)
        await it.crash_leader(5 * LINK_S)
        for client in clients:
            await call(client, PING)
            await trio.sleep(0.15)
        assert it.events[1, SessionClosed] == [SessionClosed(session=dead.session)]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("homes", [(1,), (1, 2)])
@pytest.mark.parametrize("has_ended_session", [False, True])
async def test_deferred_handshakes_count_towards_a_reconnect_storm(autojump_clock, has_ended_session, homes):
    """The handshake of an ended session waits for a sync, and so does each one that arrives before that sync ends."""
    settings = {"leader_serves": False, "tick_time_ms": 500}
    async with open_stage(settings=settings, limits=Limits(connections_per_ip_max=0)) as it:
        await call(ended := await it.connect(1), CLOSE)
        clients = []

        async def open_session():
            clients.append(await it.connect(1, timeout_ms=1500))

        async with trio.open_nursery() as nursery:
            for _ in range(90):
                nursery.start_soon(open_session)
        await it.ensemble.crash()
        await it.ensemble.start()
        assert await it.ensemble.wait_serving() == 3
        returned = []
        for client, home in zip([ended] * has_ended_session + clients, cycle(homes), strict=False):
            returned.append(await Raw.dial(it.ensemble, home))
            await returned[-1].ask_session(client, 1500)
            await trio.sleep(0.03)
        for client in returned[has_ended_session:]:
            await client.session_granted()


@pytest.mark.sampled(3)
@pytest.mark.parametrize("home", [1, 3])
@pytest.mark.parametrize(("timeout_ms", "renews", "kept"), [(7999, True, 0), (8000, True, 1), (7999, False, 1)])
async def test_holder_with_a_short_session_is_not_parked(autojump_clock, home, timeout_ms, renews, kept):
    async with open_stage() as it:
        client = await it.connect(home, timeout_ms=timeout_ms)
        await call(client, request(1, Op.SYNC, RENEWAL) if renews else sync(1, "/"))
        await it.ensemble.peers[it.leader].leadership.hand_over()
        outcome = await it.outcome(home)
        assert (outcome.kept, outcome.closed) == (kept, {} if kept else {Reason.SHORT_SESSION: 1})


@pytest.mark.parametrize(("timeout_ms", "kept"), [(7999, 0), (8000, 1)])
async def test_holder_is_recognized_before_its_first_renewal(autojump_clock, timeout_ms, kept):
    async with open_stage() as it:
        client = await it.connect(1, timeout_ms=timeout_ms)
        ephemeral = (1).to_bytes(4, "big")
        await call(client, request(1, Op.CREATE, text("/lock") + buffer(b"") + OPEN_ACL + ephemeral))
        await it.crash_leader()
        outcome = await it.outcome()
        assert (outcome.kept, outcome.closed) == (kept, {} if kept else {Reason.SHORT_SESSION: 1})


@pytest.mark.sampled(1)
@pytest.mark.parametrize("voters", [3, 5])
async def test_sync_resubmitted_by_the_new_leader_does_not_wait_for_a_heartbeat(autojump_clock, voters):
    async with open_stage(voters) as it:
        client = await it.connect(successor := voters - 1)
        await trio.sleep(5 * LINK_S)
        await client.send(sync(1, "/"))
        await it.crash_leader()
        await it.ensemble.wait_until(lambda: it.ensemble.leader() == successor)
        with trio.fail_after(3 * LINK_S):
            assert (await client.reply()).err == 0


async def test_return_to_the_same_leader_closes_the_connections(autojump_clock):
    async with open_stage() as it:
        client = await it.connect(1)
        it.network.break_links(node(1), node(3))
        await assert_closed(it, client, Reason.OTHER_EPOCH)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("kind", ["off", "java"])
@pytest.mark.parametrize(
    ("other", "home", "reason"), [(3, 1, Reason.UNSUPPORTED), (2, 1, Reason.UNSUPPORTED), (1, 2, Reason.MISSED_MOVE)]
)
async def test_both_leaders_and_a_quorum_must_keep_connections(autojump_clock, kind, other, home, reason):
    async with open_stage(**{kind: [other]}) as it:
        client = await it.connect(home)
        await it.crash_leader(5 * LINK_S)
        await assert_closed(it, client, reason, home)


async def test_leader_that_admits_no_clients_resumes_none(autojump_clock):
    async with open_stage(settings={"leader_serves": False}) as it:
        client = await it.connect(2)
        await it.crash_leader(5 * LINK_S)
        await assert_closed(it, client, Reason.NOT_ADMITTING, 2)


async def test_connections_close_at_once_with_the_setting_off(autojump_clock):
    async with open_stage(off=[1]) as it:
        client = await it.connect(1)
        await it.crash_leader()
        with trio.fail_after(2 * LINK_S):
            assert await client.receive() is None
        assert not it.events[1, ConnectionsKept]


async def test_error_in_a_client_port_ends_only_the_role(autojump_clock, monkeypatch):
    def fail(*_):
        monkeypatch.undo()
        raise RoleEnded("raised by the service")

    async with open_stage() as it:
        client = await it.connect(1)
        monkeypatch.setattr("trioquorum.server.client_port.stream_clients.LinkClients._flush", fail)
        await client.send(PING)
        await trio.sleep(3)
        assert it.events[1, StateChanged][0].reason == "raised by the service"
        assert (await call(await it.connect(1, client), create(1, "/a"))).err == 0
