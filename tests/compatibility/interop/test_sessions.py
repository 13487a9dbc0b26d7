"""kazoo's sessions on real peers, both global and local."""

import threading
import time
from collections.abc import Iterator

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionLoss, EphemeralOnLocalSessionError, RolledBackError

from tests.kit.inside import EnsembleInside
from tests.kit.killable_client import DoomedClient
from tests.kit.launcher import WITHIN_S, four_letter, wait_until
from tests.kit.processes import Ensemble, Served

pytestmark = [pytest.mark.realtime, pytest.mark.interop]

# ----------------------------------------------------------------------------------------------------------------------
# Sessions outlive connections and peers, and end with their ephemerals when nobody speaks for them.


@pytest.fixture
def mortal() -> Iterator[EnsembleInside]:
    """Yield an ensemble for a single test, which may kill its peers."""
    with EnsembleInside() as started:
        yield started


@pytest.mark.daily
def test_session_moves_when_its_peer_is_killed(mortal: EnsembleInside) -> None:
    home = mortal.followers()[0]
    client = KazooClient(
        hosts=",".join([mortal.host(home), *[mortal.host(i) for i in mortal.ids if i != home]]),
        timeout=4,
        randomize_hosts=False,
    )
    states: list[str] = []
    client.add_listener(lambda state: states.append(str(state)))
    client.start(WITHIN_S)
    client.create("/e", b"mine", ephemeral=True)
    session = client.client_id
    mortal.kill(home)
    wait_until("the client is connected again", lambda: states[-2:] == ["SUSPENDED", "CONNECTED"])
    assert client.client_id == session
    assert client.get("/e")[1].ephemeralOwner == session[0]
    client.set("/e", b"still mine")
    time.sleep(4.5)  # longer than its timeout: it is kept alive by pings to the new peer
    assert client.get("/e")[0] == b"still mine"
    assert "LOST" not in states
    client.stop()
    client.close()


@pytest.mark.daily
def test_session_survives_a_leader_change(mortal: EnsembleInside) -> None:
    leader = mortal.leader()
    client = mortal.client(next(i for i in mortal.ids if i != leader), timeout_s=4)
    lost = threading.Event()
    client.add_listener(lambda state: lost.set() if str(state) == "LOST" else None)
    client.create("/e", ephemeral=True)
    mortal.kill(leader)
    assert mortal.leader() != leader
    wait_until("the client is back", lambda: client.connected)
    time.sleep(4.5)
    assert client.exists("/e") is not None
    assert not lost.is_set()
    client.stop()
    client.close()


@pytest.mark.slow
def test_session_expiry_deletes_ephemerals_and_fires_remote_watches(fresh: Ensemble) -> None:
    fresh.start().wait_serving()
    leader = fresh.leader()
    home, elsewhere = [i for i in fresh.ids if i != leader]
    watcher = fresh.client(elsewhere)
    gone = threading.Event()
    with DoomedClient(fresh.host(home), timeout_s=0.8) as owner:
        owner.run("zk.create('/e', ephemeral=True)")
        watcher.sync("/e")
        assert watcher.exists("/e", watch=lambda event: gone.set() if event.type == "DELETED" else None)
        time.sleep(1.5)
        assert watcher.exists("/e"), "too slow: no ping arrived within the session timeout"
    killed_at = time.monotonic()
    assert gone.wait(WITHIN_S), "too slow"
    # Not before its timeout since the last ping, which comes every third of it.
    assert time.monotonic() - killed_at > 0.8 / 3
    assert watcher.exists("/e") is None
    assert [int(event["session"], 16) for event in fresh.events(leader, "session_expired")] == [owner.session]
    watcher.stop()
    watcher.close()


@pytest.mark.slow
def test_session_takeover_requires_password(ensemble: Served) -> None:
    """A later connection takes over the session, but not with a wrong password."""
    first = ensemble.client(1, timeout_s=4)
    first.create("/taken", ephemeral=True)
    session, password = first.client_id
    second = KazooClient(hosts=ensemble.host(2), client_id=(session, password), timeout=4)
    second.start(WITHIN_S)
    assert second.client_id[0] == session
    assert second.exists("/taken").ephemeralOwner == session
    stranger = KazooClient(hosts=ensemble.host(3), client_id=(session, b"x" * 16), timeout=4)
    stranger.start(WITHIN_S)
    assert stranger.client_id[0] != session
    for client in (stranger, second, first):
        client.stop()
        client.close()


# ----------------------------------------------------------------------------------------------------------------------
# Local sessions (client-protocol §17.9) with kazoo.


def figure(ensemble: Served, i: int, name: str) -> int:
    lines = four_letter(ensemble.ports[i], "mntr").splitlines()
    return next((int(line.split("\t")[1]) for line in lines if line.startswith(f"zk_{name}\t")), -1)


def serves(client: KazooClient) -> bool:
    """Return whether a request succeeds; ``connected`` alone stays true until the client notices a dead peer."""
    try:
        return client.connected and client.exists("/lock") is not None
    except ConnectionLoss:
        return False


def test_local_session_rejects_ephemerals_and_cannot_move() -> None:
    with EnsembleInside(extra="local_sessions = true") as ensemble:
        first, other = ensemble.followers()
        client = ensemble.client(first)
        try:
            assert figure(ensemble, first, "local_sessions") == 1
            assert figure(ensemble, ensemble.leader(), "global_sessions") == 0
            client.create("/a", b"1")
            with pytest.raises(EphemeralOnLocalSessionError):
                client.create("/e", ephemeral=True)
            both = client.transaction()
            both.create("/b")
            both.create("/e", ephemeral=True)
            assert [type(result) for result in both.commit()] == [RolledBackError, EphemeralOnLocalSessionError]
            assert client.get("/a")[0] == b"1"
            password = client._session_id, client._session_passwd
        finally:
            client.stop()
            client.close()
        wait_until("the goodbye was heard", lambda: figure(ensemble, first, "local_sessions") == 0)
        again = ensemble.client(other, client_id=password)
        try:
            assert again.client_id[0] != password[0]
        finally:
            again.stop()
            again.close()


def test_lock_upgrades_local_session() -> None:
    settings = "local_sessions = true\nlocal_sessions_upgrading = true"
    with EnsembleInside(extra=settings) as ensemble:
        first, other = ensemble.followers()
        holder, waiter = ensemble.client(first, timeout_s=4.0), ensemble.client(other)
        try:
            lock = holder.Lock("/lock", "holder")
            assert lock.acquire(timeout=WITHIN_S), "too slow"
            assert figure(ensemble, first, "local_sessions") == 0
            wait_until("the other peer knows it", lambda: figure(ensemble, other, "global_sessions") == 1)
            rival = waiter.Lock("/lock", "waiter")
            assert not rival.acquire(blocking=False)
            # The peer dies, the client goes on elsewhere with what is now everybody's session.
            session = holder.client_id[0]
            holder.set_hosts(ensemble.hosts)
            ensemble.kill(first)
            wait_until("the session goes on", lambda: serves(holder))
            assert holder.client_id[0] == session
            lock.release()
            assert rival.acquire(timeout=WITHIN_S), "too slow"
            rival.release()
        finally:
            for client in (holder, waiter):
                client.stop()
                client.close()
