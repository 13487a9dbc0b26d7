"""Ensembles of this version and the last one whose leader did not confirm syncs, with either as the leader."""

import pytest

from tests.compatibility.interop.upgrading import Upgrading
from tests.kit.earlier_versions import extract_source
from tests.kit.gaps import Writing
from tests.kit.launcher import wait_until
from tests.kit.leases import heartbeat_ops
from trioquorum.wire.records import Op

pytestmark = pytest.mark.realtime


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    """The source of the previous version, from the history of this repository."""
    return extract_source("before confirmed syncs", tmp_path_factory.mktemp("previous"))


def write_and_sync_everywhere(ensemble, ids, value):
    """Write at each server in turn; after a sync, every server must show the write."""
    clients = [ensemble.client(i) for i in ids]
    for number, writer in enumerate(clients):
        data = b"%s%d" % (value, number)
        writer.ensure_path("/n")
        writer.set("/n", data)
        for reader in clients:
            reader.sync("/n")
            assert reader.get("/n")[0] == data
    for client in clients:
        client.stop()
        client.close()


@pytest.mark.parametrize("first_leader", ["new", "old"])
def test_sync_and_failover_with_the_previous_version(tmp_path, previous, first_leader):
    """The first leader is the only server of its version, so it depends on the other version's replies and fails over
    to it.
    """
    with Upgrading(tmp_path, previous) as ensemble:
        ensemble.old = {1, 2} if first_leader == "new" else {3}
        ensemble.start(3, 2).wait_serving()
        ensemble.start(1).wait_serving()
        assert ensemble.leader() == 3
        write_and_sync_everywhere(ensemble, (1, 2, 3), b"before")
        at_leader = Op.SYNC if first_leader == "new" else Op.MULTI
        assert heartbeat_ops(ensemble.host(2), ensemble.host(3)) == [Op.MULTI, at_leader]
        ensemble.kill(3)
        ensemble.wait_serving()
        write_and_sync_everywhere(ensemble, (1, 2), b"without")
        ensemble.start(3).wait_serving()
        write_and_sync_everywhere(ensemble, (1, 2, 3), b"after")


@pytest.mark.nightly
def test_rolling_upgrade_and_back_under_load(tmp_path, previous):
    """Clients write throughout, and each restart must be followed by new acknowledged writes."""
    with Upgrading(tmp_path, previous) as ensemble:
        ensemble.start().wait_serving()
        with Writing([ensemble.host(i) for i in ensemble.ids]) as writing:
            for switch_version in (ensemble.old.remove, ensemble.old.add):
                leader = ensemble.leader()
                for i in [*ensemble.followers(), leader]:
                    assert ensemble.stop(i) == 0
                    switch_version(i)
                    ensemble.start(i).wait_serving()
                    goal = len(writing.acknowledged) + 100
                    wait_until("writes continue", lambda goal=goal: len(writing.acknowledged) > goal)
        assert ensemble.old == set(ensemble.ids)
        print(f"{len(writing.acknowledged)} acknowledged writes, longest gap {writing.longest_ms():.0f} ms")
        for i in ensemble.ids:
            client = ensemble.client(i)
            client.sync("/")
            assert set(writing.acknowledged) - {f"/{name}" for name in client.get_children("/")} == set()
            client.stop()
            client.close()
