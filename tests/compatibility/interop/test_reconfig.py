"""Membership changes in real ensembles, by kazoo's ``reconfig`` and by editing the configuration files."""

import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import BadArgumentsException, BadVersionError, NewConfigNoQuorumError, NoAuthError

from tests.compatibility.interop.kit import PASSWORD, RECONFIG_SETTINGS, server_line
from tests.kit.gaps import Writing
from tests.kit.launcher import mode, wait_until
from tests.kit.processes import Ensemble

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# kazoo's ``reconfig`` against real processes over TCP.


@contextmanager
def session(ensemble: Ensemble, i: int) -> Iterator[KazooClient]:
    client = ensemble.client(i)
    try:
        yield client
    finally:
        client.stop()
        client.close()


def leader_of(ensemble: Ensemble, *ids: int) -> int | None:
    return next((i for i in ids if mode(ensemble.ports[i]) == "leader"), None)


def taken_back(client: KazooClient, line: str) -> bytes | None:
    """Add a server and return the new configuration, or None while the leader has no synced quorum for it."""
    try:
        return client.retry(client.reconfig, line, None, None)[0]
    except NewConfigNoQuorumError:
        return None


def test_remove_and_readd_leader(tmp_path: Path) -> None:
    with Ensemble(tmp_path, extra=RECONFIG_SETTINGS).start() as ensemble:
        leader = wait_until("there is a leader", lambda: leader_of(ensemble, 1, 2, 3))
        rest = [i for i in (1, 2, 3) if i != leader]
        with session(ensemble, rest[0]) as client:
            with pytest.raises(NoAuthError):
                client.reconfig(joining=None, leaving=str(leader), new_members=None)
            client.add_auth("digest", PASSWORD)
            with pytest.raises(BadVersionError):
                client.reconfig(joining=None, leaving=str(leader), new_members=None, from_config=7)
            with pytest.raises(BadArgumentsException):
                client.reconfig(joining="server.9=garbage", leaving=None, new_members=None)
            client.create("/a", b"1")
            text, stat = client.reconfig(joining=None, leaving=str(leader), new_members=None)
            lines = [server_line(ensemble, i) for i in rest]
            assert text.decode().splitlines() == [*lines, f"version={stat.mzxid:x}"]
            wait_until("another one leads", lambda: leader_of(ensemble, *rest))
            wait_until("the old one follows", lambda: mode(ensemble.ports[leader]) == "follower")
            wait_until("the client is back", lambda: client.retry(client.get, "/a")[0] == b"1")
            text = wait_until("it keeps up again", lambda: taken_back(client, server_line(ensemble, leader)))
            assert len(text.decode().splitlines()) == 4
            assert client.get("/zookeeper/config")[0] == text
        ensemble.kill(rest[0])
        wait_until("it is needed again", lambda: leader_of(ensemble, leader, rest[1]))
        with session(ensemble, leader) as client:
            assert client.get("/zookeeper/config")[0] == text


# ----------------------------------------------------------------------------------------------------------------------
# Ensembles whose operators change the list of servers in the files, as resize.md says, while clients write.


class Listed(Ensemble):
    """An ensemble in which each server has its own member list, from ``lists``, and is started only by name."""

    def __init__(self, folder: Path, peers: int, extra: str = "") -> None:
        super().__init__(folder, peers, tick_time_ms=500, extra=extra)
        self._head, *self._parts = self.config.read_text().split("[[peer]]")
        self.lists: dict[int, Iterable[int]] = {}

    def start(self, *ids: int, listed: Iterable[int] = (), **more: object) -> Self:
        for i in ids:
            self.lists[i] = listed or self.lists[i]
            self.config = self.folder / f"peers-of-{i}.toml"
            self.config.write_text("[[peer]]".join([self._head, *(self._parts[other - 1] for other in self.lists[i])]))
            super().start(i, **more)
        return self

    def restart(self, i: int, listed: Iterable[int]) -> None:
        """Stop server ``i`` gracefully, restart it with the member list ``listed``, and check that there is
        one leader.
        """
        assert self.stop(i) == 0
        self.start(i, listed=listed).wait_serving()
        assert sum(mode == "leader" for mode in self.modes().values()) == 1

    def lose_disk(self, i: int) -> None:
        """Kill server ``i`` and delete its data directory."""
        self.kill(i)
        shutil.rmtree(self.data_dir(i))


def names(client: KazooClient) -> set[str]:
    return {f"/{name}" for name in client.get_children("/")}


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.timeout(240)
def test_rolling_resize_from_three_to_five_and_back(tmp_path: Path) -> None:
    three, five = (1, 2, 3), (1, 2, 3, 4, 5)
    with Listed(tmp_path, 5) as ensemble:
        ensemble.start(*three, listed=three).wait_serving()
        with Writing([ensemble.host(i) for i in three]) as writing:
            ensemble.start(4, 5, listed=five).wait_serving()
            leader = ensemble.leader()
            for i in sorted(three, key=lambda i: i == leader):
                ensemble.restart(i, five)
            for i in three:
                ensemble.restart(i, three)
            for i in (4, 5):
                assert ensemble.stop(i) == 0
                ensemble.wait_serving()
        # Each of the three serves, and has everything.
        ensemble.wait_equal()
        for i in three:
            client = ensemble.client(i)
            assert set(writing.acknowledged) <= names(client)
            client.stop()


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_differing_server_lists_do_not_split_brain(tmp_path: Path) -> None:
    """The old leader and a follower keep serving, while a quorum of the longer member list runs with that list."""
    three, five = (1, 2, 3), (1, 2, 3, 4, 5)
    with Listed(tmp_path, 5) as ensemble:
        ensemble.start(*three, listed=three).wait_serving()
        away = ensemble.followers()[0]
        assert ensemble.stop(away) == 0
        ensemble.start(4, 5, listed=five)
        ensemble.start(away, listed=five).wait_serving()
        assert sorted(mode or "" for mode in ensemble.modes().values()) == ["follower"] * 4 + ["leader"]


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_grow_from_one_to_three_servers(tmp_path: Path) -> None:
    three = (1, 2, 3)
    with Listed(tmp_path, 3) as ensemble:
        ensemble.start(1, listed=(1,)).wait_serving()
        client = ensemble.client(1)
        client.create("/precious", b"x")
        client.stop()
        assert ensemble.stop(1) == 0
        ensemble.start(1, listed=three)
        ensemble.start(2, listed=three).wait_serving()  # The third is late.
        ensemble.start(3, listed=three).wait_serving()
        client = ensemble.client(3)
        client.sync("/")
        assert client.get("/precious")[0] == b"x"
        client.stop()


@pytest.mark.daily
@pytest.mark.timeout(240)
def test_replace_dead_server(tmp_path: Path) -> None:
    three = (1, 2, 3)
    with Listed(tmp_path, 3) as ensemble:
        ensemble.start(*three, listed=three).wait_serving()
        with Writing([ensemble.host(i) for i in three]) as writing:
            for i in three:
                ensemble.lose_disk(i)
                ensemble.start(i).wait_serving()
        ensemble.wait_equal()
        client = ensemble.client()
        assert set(writing.acknowledged) <= names(client)
        client.stop()
        assert not any(ensemble.events(i, name) for i in three for name in ("history_kept", "voters_without_data"))


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.nightly
def test_wiped_majority_does_not_overwrite_surviving_data(tmp_path: Path) -> None:
    """Two wiped servers start afresh; the third keeps its data and logs a remedy that restores it."""
    three = (1, 2, 3)
    with Listed(tmp_path, 3, "init_limit_ticks = 240") as ensemble:
        ensemble.start(*three, listed=three).wait_serving()
        client = ensemble.client()
        client.create("/precious", b"x")
        client.stop()
        ensemble.wait_equal()
        ensemble.kill(3)
        ensemble.lose_disk(1)
        ensemble.lose_disk(2)
        ensemble.start(1, 2).wait_serving()
        ensemble.start(3)
        (logged,) = wait_until("the third says why it does not join", lambda: ensemble.events(3, "history_kept"))
        assert "--resync" in logged["remedy"]
        ensemble.lose_disk(1)
        ensemble.lose_disk(2)
        # The two must not find each other first, or they begin anew once more.
        elections = len(ensemble.events(3, "elected"))
        ensemble.start(1)
        wait_until("both elect the third", lambda: len(ensemble.events(3, "elected")) > elections)
        ensemble.start(2).wait_serving()
        client = ensemble.client(1)
        client.sync("/")
        assert client.get("/precious")[0] == b"x"
        client.stop()


@pytest.mark.daily
@pytest.mark.timeout(240)
def test_wiped_and_lagging_peers_wait_for_up_to_date_peer(tmp_path: Path) -> None:
    """One server lags and another has lost its disk; both wait for the server with the complete history."""
    three = (1, 2, 3)
    with Listed(tmp_path, 3) as ensemble:
        ensemble.start(*three, listed=three).wait_serving()
        client = ensemble.client(1)
        client.create("/first")
        ensemble.kill(3)
        client.retry(client.create, "/acknowledged")
        client.stop()
        ensemble.lose_disk(2)
        ensemble.kill(1)
        ensemble.start(2, 3)
        logged = wait_until("they say whom they wait for", lambda: ensemble.events(3, "voters_without_data"))
        assert (logged[0]["empty"], logged[0]["missing"]) == ([2], [1])
        ensemble.start(1).wait_serving()
        client = ensemble.client(2)
        client.sync("/")
        assert {"/first", "/acknowledged"} <= names(client)
        client.stop()
