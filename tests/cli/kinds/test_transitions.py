"""The commands on an ensemble that is between two kinds: during a change of roles, members or transports."""

import shutil
import sys
from contextlib import contextmanager
from signal import SIGSTOP

import pytest
from kazoo.client import KazooClient

from tests.cli.kinds.cases import check_invariants, check_write, judge_strict, wait_strict
from tests.cli.kinds.deployment import Deployment
from tests.cli.kinds.kinds import KINDS, Kind
from tests.cli.kinds.runner import open_site
from tests.kit.launcher import WITHIN_S, wait_until
from tests.kit.samples import sample

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.skipif(sys.platform != "linux", reason="127.0.1.1 is a loopback address only on Linux"),
]


@contextmanager
def open_superuser(site):
    """Yield a kazoo client, which has none of the checks of ``trioquorum members``."""
    client = KazooClient(site.hosts, timeout=30)
    client.start(WITHIN_S)
    try:
        client.add_auth("digest", "super:secret")
        yield client
    finally:
        client.stop()
        client.close()


def replace_with_empty_server(site, sid):
    shutil.rmtree(site.data_dir(sid) / "version-2")
    site.write_config(sid)
    site.start(sid)


@pytest.mark.nightly
def test_strict_fails_while_a_needed_voter_runs_as_an_observer(tmp_path):
    with Deployment(Kind(), tmp_path) as site:
        site.write_config(3, observers=[3])
        site.start(1, 2, 3)
        assert not judge_strict(site)
        site.expect("status", "--strict", code=3, says="runs as an observer")
        site.write_config(3)
        site.stop(3)
        site.start(3)
        wait_strict(site)


@pytest.mark.parametrize("position", sample([0, 1, 2, 3], long=[3]))
def test_observer_is_promoted_by_a_rolling_restart(position, tmp_path):
    """The observer restarts at any ``position``. The followers restart before the leader, as the manual says."""
    with open_site(Kind(observers=1), tmp_path) as site:
        leader = site.leader()
        order = [*(sid for sid in (1, 2, 3) if sid != leader), leader]
        order.insert(position, 4)
        for sid in order:
            site.stop(sid)
            site.write_config(sid, observers=[])
            site.start(sid)
            wait_strict(site)
        assert "observer" not in site.wait_serving().values()
        assert judge_strict(site)


@pytest.mark.long
def test_servers_warn_if_another_client_adds_addresses_that_bypass_the_link_token(tmp_path):
    with open_site(KINDS["websocket-token"], tmp_path) as site:
        assert "link token" not in site.expect("status")
        sid = min({1, 2, 3} - {site.leader()})
        with open_superuser(site) as client:
            client.reconfig(site.format_server_line(sid), None, None)
        warning = f"the link token does not protect tcp://{site.host(sid)}:{site.quorum_port}"
        site.expect("status", says=warning)
        wait_until("every server warns", lambda: all(warning in each.output() for each in site.servers.values()))


@pytest.mark.nightly
def test_empty_server_ends_the_outage_after_a_voter_dies_during_a_change_with_a_tie_breaker(tmp_path):
    with open_site(KINDS["tie-breaker"], tmp_path) as site:
        leader = site.leader()
        follower, site.members = 3 - leader, [leader]
        with open_superuser(site) as client:
            site.servers[follower].signal(SIGSTOP)  # It still counts as in sync, but never acknowledges the proposal.
            client.reconfig_async(None, str(follower), None, -1)
            wait_until("the proposal", lambda: list(site.config_file(leader).parent.glob("*.dynamic.next")))
            site.kill(follower)
            wait_until("the leader steps down", lambda: site.role(leader) is None)
        site.expect("set", "/app", "lost", wait=3, code=4)
        site.expect("status", code=1)
        replace_with_empty_server(site, follower)
        check_invariants(site)


@pytest.mark.nightly
def test_dead_voter_beside_a_tie_breaker_is_replaced_with_an_empty_server(tmp_path):
    with open_site(KINDS["tie-breaker"], tmp_path) as site:
        site.kill(dead := site.leader())
        check_write(site)
        site.expect("members", "--remove", dead, code=1, says="an empty server that has its id and address")
        replace_with_empty_server(site, dead)
        wait_strict(site)
        assert judge_strict(site)
