"""Empty voters beside a ZooKeeper server."""

import pytest

from tests.kit.launcher import java_missing, wait_until
from tests.kit.mixed import MixedEnsemble

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.interop,
    pytest.mark.nightly,
    pytest.mark.skipif(java_missing() is not None, reason=str(java_missing())),
]


@pytest.mark.parametrize("java", [1, 3])
def test_zookeeper_server_ends_the_wait_as_the_last_empty_voter_and_as_the_survivor(tmp_path, java):
    kinds = {i: "java" if i == java else "ours" for i in (1, 2, 3)}
    ours = [i for i in kinds if i != java]

    def start_zookeeper_last():
        ensemble.start(*ours)
        wait_until("the wait", lambda: any("no time limit" in ensemble.servers[i].output() for i in ours))
        assert not any(map(ensemble.mode, ours))
        ensemble.start(java).wait_serving()

    with MixedEnsemble(tmp_path, kinds, ["trioquorum.founding_wait_ms=-1"]) as ensemble:
        start_zookeeper_last()
        client = ensemble.client(java)
        client.create("/kept")
        client.stop()
        client.close()
        for i in (java, *ours):
            ensemble.stop(i)
        for i in ours:
            ensemble.servers[i].wipe()
            ensemble.servers[i].log.write_text("")
        start_zookeeper_last()
        assert ["/kept" in tree for tree in ensemble.trees()] == [True] * 3


def create(ensemble, path, server):
    client = ensemble.client(server)
    client.create(path)
    client.stop()
    client.close()


def leave_last_copy_on_server_3(ensemble):
    """Stop all servers, so that server 1 lacks the znode ``/new``, and server 2 is empty."""
    ensemble.start(1, 2, 3).wait_serving()
    create(ensemble, "/old", 1)
    ensemble.stop(1)
    wait_until("a leader", lambda: ensemble.mode(2) and ensemble.mode(3))
    create(ensemble, "/new", 3)
    for i in (2, 3):
        ensemble.stop(i)
    ensemble.servers[2].wipe()
    ensemble.servers[2].log.write_text("")


def assert_server_2_waits(ensemble, message):
    wait_until("the wait", lambda: ensemble.mode(2) or message in ensemble.servers[2].output(), 90)
    assert not ensemble.mode(2)


def test_empty_zookeeper_server_founds_no_ensemble_without_a_voter(tmp_path):
    with MixedEnsemble(tmp_path, {1: "ours", 2: "ours", 3: "java"}, ["trioquorum.founding_wait_ms=-1"]) as ensemble:
        ensemble.start(2, 3)
        assert_server_2_waits(ensemble, "no time limit")
        ensemble.start(1).wait_serving()


def test_emptied_server_waits_for_a_running_server_that_cannot_lead(tmp_path):
    with MixedEnsemble(tmp_path, {1: "java", 2: "ours", 3: "ours"}) as ensemble:
        leave_last_copy_on_server_3(ensemble)
        line = ensemble.server_lines[3]
        ensemble.server_lines[3] = line.replace(f":{ensemble.quorum_ports[3]}:", f":{ensemble.ports[3]}:")
        (tmp_path / "server1/zoo.cfg").unlink()
        ensemble.start(3)
        ensemble.become(2, "ours")  # The others now dial a port on which server 3 does not listen at that address.
        ensemble.become(1, "java")
        assert_server_2_waits(ensemble, "may exist only on [3]")


@pytest.mark.parametrize("holder_returns_empty", [False, True])
def test_emptied_server_does_not_help_an_outdated_zookeeper_server_to_lead(tmp_path, holder_returns_empty):
    with MixedEnsemble(tmp_path, {1: "java", 2: "ours", 3: "ours"}) as ensemble:
        leave_last_copy_on_server_3(ensemble)
        ensemble.start(1, 2)
        assert_server_2_waits(ensemble, "may exist only on [3]")
        if holder_returns_empty:
            ensemble.servers[3].wipe()
        ensemble.start(3).wait_serving()
        assert [("/old" in tree, "/new" in tree) for tree in ensemble.trees()] == [(True, not holder_returns_empty)] * 3
