"""Interrupts the writes of a blocking client by killing its server, in an ensemble of real processes."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.kit.launcher import WITHIN_S, wait_until
from trioquorum.client import ConnectionLoss
from trioquorum.client.blocking import Client

WRITES = 20
TIMEOUTS = {"session_timeout_ms": 40_000, "connect_timeout_ms": 60_000}


@contextmanager
def connect_to(ensemble, server, **options):
    """Yield a client that is connected to ``server``, and knows the others."""
    with Client(ensemble.host(server), **TIMEOUTS, **options) as client:
        client.set_hosts(ensemble.hosts)
        yield client


def interrupt_writes(ensemble, client, server, *, are_forwarded):
    """Kill the follower ``server`` under sequential creates. Return the number of failed calls; none may run twice.

    With ``are_forwarded``, the writes wait at the paused leader. Otherwise they wait in the paused server's socket.
    """
    parent = client.create("/interrupted-", sequence=True)
    paused = ensemble.leader() if are_forwarded else server
    assert ensemble.mode(server) == "follower"

    def create(number):
        try:
            return client.create(f"{parent}/{number}-", sequence=True).rpartition("/")[2]
        except ConnectionLoss:
            return None

    with ThreadPoolExecutor(WRITES) as pool:
        ensemble.pause(paused)
        calls = [pool.submit(create, number) for number in range(WRITES)]
        pending = client._client.shared_session.core._pending
        wait_until("all writes are in flight", lambda: len(pending) >= WRITES)
        if are_forwarded:
            ensemble.mode(server)  # After this round trip, the server has normally forwarded the writes.
        ensemble.kill(server)
        if are_forwarded:
            ensemble.resume(paused)
        returned = [call.result(WITHIN_S) for call in calls]
    client.retry(client.sync)
    stored = client.retry(client.get_children, parent)
    assert len({name.partition("-")[0] for name in stored}) == len(stored)
    assert set(filter(None, returned)) <= set(stored)
    return returned.count(None)
