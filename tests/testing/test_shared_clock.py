"""A starved peer of a test ensemble does not time out, because the shared clock waits for it."""

import threading
import time
from contextlib import ExitStack

import pytest
import trio
from kazoo.client import KazooClient

from trioquorum.testing import ZooKeeper
from trioquorum.testing.shared_clock import SharedClock

TICK_S = 0.02
TIMEOUT_S = 8 * TICK_S


async def stall_once():
    time.sleep(3 * TIMEOUT_S)  # noqa: ASYNC251 - blocks the peer's loop, as waiting for the GIL does
    await trio.lowlevel.checkpoint()


async def stall_every_turn():
    for _ in range(6):
        time.sleep(TIMEOUT_S / 2)  # noqa: ASYNC251 - blocks the peer's loop, as waiting for the GIL does
        await trio.lowlevel.checkpoint()


@pytest.mark.sampled(2)
@pytest.mark.realtime
@pytest.mark.parametrize("stall", [stall_once, stall_every_turn])
@pytest.mark.parametrize("role", ["leader", "follower", "observer"])
@pytest.mark.slow
def test_starved_peer_keeps_its_term_and_its_clients(role, stall):
    with ZooKeeper(3, {"tick_time_ms": round(1000 * TICK_S)}, observers=1) as zookeeper:
        peer = {"leader": zookeeper.leader, "follower": zookeeper.leader % 3 + 1, "observer": 4}[role]
        servers = zookeeper._servers
        terms = [server.established for server in servers.values()]
        client = KazooClient(zookeeper.address(peer))
        client.start()
        try:
            pending = [client.create_async("/n-", sequence=True) for _ in range(20)]
            servers[peer].run(stall)
            assert len({each.get(30) for each in pending} | {client.create("/after")}) == 21
            assert all(server.established is term for server, term in zip(servers.values(), terms, strict=True))
        finally:
            client.stop()
            client.close()


def test_clock_follows_real_time_but_waits_for_the_slowest_member():
    real = [100.0]
    clock = SharedClock(1.0, lambda: real[0])

    def after(seconds):
        real[0] += seconds
        return clock.current_time()

    assert after(10) == 110
    clock.report_idle("a")
    clock.report_idle("b")
    assert after(0.5) == 110.5
    clock.report_idle("a")
    assert after(30) == 111
    clock.report_idle("b")
    assert after(0.25) == 111.25, "the time that the clock waited is not made up for"
    assert after(30) == 111.5
    clock.release("a")
    assert after(30) == 112
    clock.release("b")
    assert after(30) == 142
    assert clock.deadline_to_sleep_time(150) == 8


@pytest.mark.daily
@pytest.mark.realtime
@pytest.mark.parametrize("clients_of", ["all", "leader", "followers"])
def test_ensemble_is_stable_while_other_threads_hog_the_gil(clients_of):
    """Peers fall behind by many frames, so that acknowledgements are late and the leader's links seem slow."""
    done = threading.Event()

    def compute():
        while not done.is_set():
            sum(range(1000))

    with ZooKeeper(3, {"tick_time_ms": round(1000 * TICK_S)}) as zookeeper, ExitStack() as stack:
        leader, servers = zookeeper.leader, zookeeper._servers
        terms = [server.established for server in servers.values()]
        peers = {"all": (1, 2, 3), "leader": (leader,), "followers": {1, 2, 3} - {leader}}[clients_of]
        clients = [KazooClient(zookeeper.address(peer), timeout=40) for peer in [*peers] * (6 // len(peers))]
        for client in clients:
            stack.callback(client.close)
            stack.callback(client.stop)
            client.start()
        stack.callback(done.set)
        threading.Thread(target=compute).start()
        pending = []
        for _ in range(60):
            pending += [client.create_async("/n-", sequence=True) for client in clients]
            time.sleep(0.02)
        assert len({each.get(120) for each in pending}) == 360
        assert all(server.established is term for server, term in zip(servers.values(), terms, strict=True))


@pytest.mark.daily
@pytest.mark.realtime
def test_slow_leader_does_not_hand_over():
    with ZooKeeper(3, {"sync_limit_ticks": 100}) as zookeeper:
        leader = zookeeper.leader
        for _ in range(5):
            zookeeper.pause(leader)
            time.sleep(0.7)
            zookeeper.resume(leader)
            time.sleep(0.25)
        assert zookeeper.leader == leader
