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


@pytest.mark.parametrize("holder_returns_empty", [False, True])
def test_emptied_server_does_not_help_an_outdated_zookeeper_server_to_lead(tmp_path, holder_returns_empty):
    def create(path, server):
        client = ensemble.client(server)
        client.create(path)
        client.stop()
        client.close()

    with MixedEnsemble(tmp_path, {1: "java", 2: "ours", 3: "ours"}) as ensemble:
        ensemble.start(1, 2, 3).wait_serving()
        create("/old", 1)
        ensemble.stop(1)
        wait_until("a leader", lambda: ensemble.mode(2) and ensemble.mode(3))
        create("/new", 3)
        for i in (2, 3):
            ensemble.stop(i)
        ensemble.servers[2].wipe()
        ensemble.servers[2].log.write_text("")
        ensemble.start(1, 2)
        wait_until("the wait", lambda: ensemble.mode(2) or "may exist only on [3]" in ensemble.servers[2].output())
        assert not ensemble.mode(2)
        if holder_returns_empty:
            ensemble.servers[3].wipe()
        ensemble.start(3).wait_serving()
        assert [("/old" in tree, "/new" in tree) for tree in ensemble.trees()] == [(True, not holder_returns_empty)] * 3
