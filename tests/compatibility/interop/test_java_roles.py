"""Membership and roles in mixed ensembles: observers, observer masters and reconfiguration."""

import time
from contextlib import ExitStack
from pathlib import Path
from signal import SIGKILL

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionLoss, KazooException, NewConfigNoQuorumError, NoAuthError
from kazoo.security import make_digest_acl

from tests.compatibility.interop.kit import write_through
from tests.kit.launcher import WITHIN_S, Kind, four_letter, free_ports, java_missing, mode, package_version, wait_until
from tests.kit.leases import heartbeat_ops
from tests.kit.mixed import MixedEnsemble
from tests.kit.raw_clients import Raw, connect_frame, request, set_data, text
from tests.kit.samples import sample
from tests.tree.kit import at, multi
from trioquorum.errors import Code
from trioquorum.wire.records import Op

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.interop,
    pytest.mark.slow,
    pytest.mark.skipif(java_missing() is not None, reason=str(java_missing())),
]

# ----------------------------------------------------------------------------------------------------------------------
# Observers, their masters, and reconfigurations in ensembles of both kinds.


@pytest.mark.daily
def test_a_java_follower_confirms_our_leaders_syncs(tmp_path: Path) -> None:
    with MixedEnsemble(tmp_path, {1: "java", 2: "java", 3: "ours"}) as ensemble:
        assert ensemble.start(3, 2).wait_serving()[3] == "leader"
        write_through(ensemble, 3)
        client = ensemble.client(3)
        for result in [client.sync_async("/") for _ in range(500)]:
            assert result.get(timeout=WITHIN_S) == "/"
        client.stop()
        client.close()


@pytest.mark.parametrize(
    ("follower", "skipping", "is_allowed"),
    sample([("java", (1, 2), True), ("java", (), False), ("ours", (2,), False)], long=[("java", (1, 2), True)]),
)
def test_skip_acl_of_our_leader_applies_only_to_zookeeper_followers(tmp_path, follower, skipping, is_allowed):
    own_lines = {sid: ["skipACL=yes"] for sid in skipping}
    with MixedEnsemble(tmp_path, {1: follower, 2: "ours"}, own_lines=own_lines) as ensemble:
        assert ensemble.start(2, 1).wait_serving()[2] == "leader"
        client = ensemble.client(1)
        client.create("/private", acl=[make_digest_acl("ann", "secret", all=True)])
        if is_allowed:
            assert client.set("/private", b"changed").version == 1
        else:
            with pytest.raises(NoAuthError):
                client.set("/private", b"changed")
        client.stop()
        client.close()


@pytest.mark.parametrize(("voters", "observer"), sample([("java", "ours"), ("ours", "java")], long=[("ours", "java")]))
def test_observer_of_other_implementation(tmp_path: Path, voters: Kind, observer: Kind) -> None:
    with MixedEnsemble(tmp_path, {1: voters, 2: voters, 3: observer}, observers=[3]) as ensemble:
        ensemble.start(1, 2).wait_serving()
        write_through(ensemble, 1)
        ensemble.start(3)
        assert ensemble.wait_serving()[3] == "observer"
        write_through(ensemble, 3)
        ensemble.servers[3].stop()
        write_through(ensemble, 2)
        ensemble.start(3).wait_serving(3)
        ensemble.wait_equal()
        trees = ensemble.trees()
        assert trees[0] == trees[2]


@pytest.mark.skipif((package_version() or "").startswith("3.5."), reason="ZooKeeper has observer masters since 3.6")
@pytest.mark.parametrize(("voters", "observer"), sample([("java", "ours"), ("ours", "java")], long=[("java", "ours")]))
def test_observer_master_serves_other_implementation(tmp_path: Path, voters: Kind, observer: Kind) -> None:
    (port,) = free_ports(1)
    own = [f"observerMasterPort={port}"]
    kinds: dict[int, Kind] = {1: voters, 2: voters, 3: observer}
    with MixedEnsemble(tmp_path, kinds, observers=[3], own_lines={1: own, 3: own}) as ensemble:
        assert ensemble.start(1, 2).wait_serving()[1] == "follower"
        ensemble.start(3)
        assert ensemble.wait_serving()[3] == "observer"
        words = {i: four_letter(ensemble.ports[i], "mntr") for i in ensemble.kinds}
        assert "zk_synced_observers\t1" in words[1], words[1]
        at_voters = Op.SYNC if voters == "ours" else Op.MULTI
        assert heartbeat_ops(*map(ensemble.host, kinds)) == [at_voters, at_voters, Op.MULTI]
        write_through(ensemble, 3)
        ensemble.wait_equal()


@pytest.mark.daily
@pytest.mark.skipif((package_version() or "").startswith(("3.4.", "3.5.")), reason="needs ZooKeeper 3.6 or later")
@pytest.mark.parametrize("role", sample(["follower", "observer behind a follower"], long=["follower"]))
def test_zookeeper_learner_answers_all_writes_beside_a_learner_with_many_watchers(tmp_path, role):
    """ZooKeeper stops answering writes for good if those of its sessions commit in another order than it sent them."""
    own_lines = {1: ["trioquorum.slice_write_nodes=1"], 3: []}
    observers = [] if role == "follower" else [3]
    if observers:
        (port,) = free_ports(1)
        for lines in own_lines.values():
            lines.append(f"observerMasterPort={port}")
    kinds: dict[int, Kind] = {1: "ours", 2: "ours", 3: "java"}
    with MixedEnsemble(tmp_path, kinds, observers=observers, own_lines=own_lines) as ensemble, ExitStack() as stack:
        assert ensemble.start(1, 2).wait_serving()[2] == "leader"
        ensemble.start(3).wait_serving()
        clients = [stack.enter_context(Raw(ensemble.ports[i])) for i in [3] * 2 + [1] * 50]
        for client in clients:
            client.handshake(connect_frame(60_000))
        writers, watchers = clients[:2], clients[2:]
        for watcher in watchers:
            assert watcher.send(request(1, Op.ADD_WATCH, text("/") + bytes(4))).reply() == (1, Code.OK)
        for first in range(1, 500, 100):
            xids = range(first, first + 100)
            for writer in writers:
                writer.send(b"".join(set_data(xid, "/", b"") for xid in xids))
            for writer in writers:
                assert [writer.reply() for _ in xids] == [(xid, Code.OK) for xid in xids]


# ----------------------------------------------------------------------------------------------------------------------
# Servers of the other kind join and leave a live ensemble by reconfiguration.

HANDED_OVER_S = 5.0
"""Timeout for a designated leader to serve on a busy machine; on an idle one it takes less than 2 s."""

LINES = ["reconfigEnabled=true", "skipACL=yes"]


def members(client: KazooClient) -> set[int]:
    """Return the server ids in the committed configuration."""
    text = client.retry(client.get, "/zookeeper/config")[0].decode()
    return {int(line.partition("=")[0][7:]) for line in text.splitlines() if line.startswith("server.")}


def reconfigure(client: KazooClient, joining: str | None, leaving: str | None, expected: set[int]) -> None:
    """Change the membership, with retries. A client that removes the leader may be disconnected before the reply.

    A new leader refuses the request until a quorum has caught up.
    """

    def taken() -> bool:
        try:
            client.reconfig(joining, leaving, None)
        except NewConfigNoQuorumError:
            return False
        except ConnectionLoss:
            pass
        return True

    wait_until("a quorum is in step", taken)
    wait_until(f"the members are {expected}", lambda: members(client) == expected)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("kind", "other"), [("java", "ours"), ("ours", "java")])
def test_reconfig_join_lead_and_leave_in_mixed_ensemble(
    tmp_path: Path, kind: Kind, other: Kind, is_timed: bool
) -> None:
    kinds: dict[int, Kind] = {1: kind, 2: kind, 3: kind, 4: other}
    with MixedEnsemble(tmp_path, kinds, LINES, joining=[4]) as ensemble:
        ensemble.start(1, 2, 3).wait_serving()
        client = ensemble.client(timeout_s=20)
        client.create("/before", b"x")
        ensemble.start(4).wait_serving(4)  # A guest, until it is a member.
        reconfigure(client, ensemble.server_lines[4], None, {1, 2, 3, 4})
        ensemble.wait_equal()
        wait_until("its vote counts", lambda: write_without(ensemble, client))
        for gone in (ensemble.leader(), min(ensemble.processes)):
            began = time.monotonic()
            reconfigure(client, None, str(gone), members(client) - {gone})
            took_s = time.monotonic() - began
            print(f"without server {gone} after {took_s:.2f} s")
            if is_timed:
                assert took_s < HANDED_OVER_S, "too slow"
            ensemble.servers[gone].stop()
            client.retry(client.set, "/before", b"%d" % gone)
        assert len(members(client)) == 2
        ensemble.wait_equal()
        trees = ensemble.trees()
        assert trees[0] == trees[1]
        client.stop()
        client.close()


def write_without(ensemble: MixedEnsemble, client: KazooClient) -> bool:
    try:
        client.create("/during", ephemeral=True)
        client.delete("/during")
    except KazooException:
        return False
    return mode(ensemble.ports[4]) in ("follower", "leader")


def test_mixed_ensemble_recovers_when_designated_leader_dies(tmp_path: Path) -> None:
    kinds: dict[int, Kind] = {1: "ours", 2: "ours", 3: "ours", 4: "java", 5: "java"}
    with MixedEnsemble(tmp_path, kinds, LINES) as ensemble:
        ensemble.start(3, 4, 5).wait_serving()
        ensemble.start(1, 2).wait_serving()
        assert ensemble.leader() == 5
        client = ensemble.client(timeout_s=20)
        client.create("/before", b"x")
        waiting = client.reconfig_async(None, "5", None, -1)
        designated = wait_until(
            "one is designated", lambda: next(filter(lambda i: leads(ensemble, i), (1, 2, 3, 4)), None)
        )
        ensemble.servers[designated].signal(SIGKILL)
        ensemble.servers[designated].stop()
        print(f"server {designated} was designated")
        client.retry(client.set, "/before", b"y")
        assert members(client) == {1, 2, 3, 4}
        assert ensemble.leader() not in (designated, 5)
        waiting.wait(1)
        client.stop()
        client.close()


def leads(ensemble: MixedEnsemble, i: int) -> bool:
    """Return whether the log output of server ``i`` shows that it has started to lead."""
    return any(sign in ensemble.servers[i].output() for sign in ("new=leading", "Peer state changed: leading"))


@pytest.mark.daily
def test_abandoned_multi_does_not_answer_a_newer_write_under_a_java_leader(tmp_path):
    """ZooKeeper reports SESSIONMOVED inside the multi's transaction, and lets an empty multi succeed."""
    empty, moved = (request(1, Op.MULTI, multi(*parts)) for parts in ([], [(Op.DELETE, at("/missing"))]))
    delete = request(1, Op.DELETE, at("/missing").encode())
    with MixedEnsemble(tmp_path, {1: "ours", 2: "java"}) as ensemble:
        assert ensemble.start(2, 1).wait_serving()[2] == "leader"
        for abandoned, newer in [(empty, delete), (moved, delete), (moved, moved)] * 10:
            with Raw(ensemble.ports[2]) as old, Raw(ensemble.ports[1]) as new:
                old.handshake(connect_frame(20_000))
                new.handshake(connect_frame(20_000, old.session, old.password))
                old.send(abandoned)
                reply = new.send(newer).frame()
                assert reply is None or Code.NONODE.to_bytes(4, signed=True) in reply
