"""``founding_wait_ms`` beside a ZooKeeper server."""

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

    with MixedEnsemble(tmp_path, kinds) as ensemble:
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
