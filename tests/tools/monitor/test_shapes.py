"""``trioquorum status`` on unusual ensembles and through unusual addresses, with fake servers on loopback."""

import pytest
import trio
from msgspec.structs import replace

from tests.kit.command_line import run
from tests.tools.monitor.fake_servers import NEWER, NOT_SERVING, conf, leading, peers, serving
from trioquorum.tools.monitor import discovery, status
from trioquorum.tools.monitor.named_addresses import NamedAddress
from trioquorum.tools.monitor.status import ensemble_status
from trioquorum.tools.monitor.targets import Target
from trioquorum.zab.reconfig import parse_config

pytestmark = pytest.mark.realtime


def list_servers(count, observers=()):
    """Return server lines without client ports, on hosts at which no fake server listens."""
    roles = {sid: "observer" if sid in observers else "participant" for sid in range(1, count + 1)}
    return "".join(f"server.{sid}=127.0.0.{sid + 1}:2888:3888:{role}\n" for sid, role in roles.items())


async def query(*answers):
    async with peers(*answers) as addresses:
        return await ensemble_status([Target(client=address) for address in addresses])


@pytest.mark.parametrize(
    ("voters", "observing", "is_problem"), [(3, 1, True), (4, 1, True), (5, 1, False), (5, 2, True)]
)
async def test_voter_that_observes_is_a_problem_if_the_next_stop_ends_the_quorum(voters, observing, is_problem):
    roles = ["follower"] * (voters - observing - 1) + ["observer"] * observing
    others = (serving(role, NEWER) | conf(sid, list_servers(voters, [sid])) for sid, role in enumerate(roles, 2))
    found = await query(leading(NEWER, voters - observing - 1) | conf(1, list_servers(voters)), *others)
    last = found.peers[-1]
    assert "runs as an observer" in (last.problem if is_problem else last.warnings[0])
    assert sum(bool(peer.problem) for peer in found.peers) == (observing if is_problem else 0)


async def test_observer_is_compared_with_the_list_of_the_leader_only():
    """During a promotion, a restarted follower lists the observer as a voter before the leader does."""
    old, new = list_servers(4, [4]), list_servers(4)
    followers = (serving("follower", NEWER) | conf(sid, new) for sid in (1, 2))
    found = await query(*followers, leading(NEWER, 2) | conf(3, old), serving("observer", NEWER) | conf(4, old))
    assert [(peer.problem, peer.warnings) for peer in found.peers] == [(None, [])] * 4


async def test_voter_that_observes_does_not_block_a_promotion_without_mntr():
    observer = {"srvr": serving("observer", NEWER)["srvr"]} | conf(3, list_servers(3, [3]))
    follower = serving("follower", NEWER) | conf(2, list_servers(3))
    last = (await query(leading(NEWER, 1) | conf(1, list_servers(3)), follower, observer)).peers[-1]
    assert (last.problem, "runs as an observer" in last.warnings[0]) == (None, True)


def started(answers, minutes_ago, syncs=0):
    metrics = f"zk_uptime\t{minutes_ago * 60_000}\nzk_cnt_observer_sync_time\t{syncs}\n"
    return answers | {"mntr": answers["mntr"] + metrics}


@pytest.mark.parametrize(
    ("leader_minutes", "follower_minutes", "observer_minutes", "syncs", "is_next"),
    [
        pytest.param(1, 2, 1000, 2, True, id="all voters have just restarted"),
        pytest.param(1, 60, 1000, 2, True, id="the restarts have taken an hour"),
        pytest.param(60, 61, 1000, 2, False, id="the last restart was an hour ago"),
        pytest.param(1, 1000, 1000, 2, False, id="a voter has not restarted"),
        pytest.param(1, 3, 2, 2, False, id="the observer has restarted too"),
        pytest.param(1, 2, 3, 1, False, id="all servers have just started together"),
    ],
)
async def test_promoted_observer_may_restart_last(leader_minutes, follower_minutes, observer_minutes, syncs, is_next):
    found = await query(
        started(leading(NEWER, 1), leader_minutes) | conf(1, list_servers(3)),
        started(serving("follower", NEWER), follower_minutes) | conf(2, list_servers(3)),
        started(serving("observer", NEWER), observer_minutes, syncs) | conf(3, list_servers(3, [3])),
    )
    observer = found.peers[-1]
    assert (observer.problem is None, "restart it next" in "".join(observer.warnings)) == (is_next, is_next)


@pytest.mark.parametrize(
    ("follower_minutes", "observer_minutes", "follower_observers", "is_next"),
    [
        pytest.param(2, 1, [3], True, id="only the leader has the old list"),
        pytest.param(60, 1, [3], True, id="the restarts have taken an hour"),
        pytest.param(2, 1, [], False, id="the follower has the leader's list"),
        pytest.param(999, 998, [3], False, id="no rolling restart is in progress"),
    ],
)
async def test_leader_may_restart_last_after_a_demotion(
    follower_minutes, observer_minutes, follower_observers, is_next
):
    found = await query(
        started(leading(NEWER, 1), 1000) | conf(1, list_servers(3)),
        started(serving("follower", NEWER), follower_minutes) | conf(2, list_servers(3, follower_observers)),
        started(serving("observer", NEWER), observer_minutes) | conf(3, list_servers(3, [3])),
    )
    observer = found.peers[-1]
    assert (observer.problem is None, "restart the leader next" in "".join(observer.warnings)) == (is_next, is_next)


@pytest.mark.parametrize(("voters", "has_oracle", "quorum"), [(2, True, True), (2, False, False), (3, True, False)])
async def test_leader_is_a_quorum_alone_only_with_a_tie_breaker_of_two_voters(voters, has_oracle, quorum):
    text = "hasOracle=true\n" * has_oracle + conf(1, list_servers(voters))["conf"]
    assert (await query(leading(NEWER, 0) | {"conf": text}, None)).quorum is quorum


async def test_two_leaders_that_a_tie_breaker_permits_are_no_quorum():
    answers = (leading(NEWER, 0) | {"conf": "hasOracle=true\n" + conf(sid, list_servers(2))["conf"]} for sid in (1, 2))
    assert not (await query(*answers)).quorum


async def test_leader_without_clients_shows_its_role_and_its_problems():
    answers = {
        "srvr": f"{NOT_SERVING}leadsWithoutClients={NEWER:#x}\n",
        "mntr": f"{NOT_SERVING}zk_version\t3.9.0-trioquorum-1.2.3\nzk_synced_followers\t2\nzk_disk_nearly_full\t1\n",
    }
    (peer,) = (await query(answers)).peers
    assert (peer.role, peer.zxid, peer.runs, peer.synced_followers) == ("leader", hex(NEWER), "trioquorum 1.2.3", 2)
    assert peer.problem == "its disk is nearly full"


async def test_leader_without_clients_that_refuses_conf_is_identified_without_a_session(monkeypatch):
    monkeypatch.setattr(status, "_query_by_session", None)  # That leader would refuse it until the timeout.
    members = "server.1=127.0.0.1:2888:3888\nserver.2=127.0.0.2:2888:3888"
    answers = serving("follower", NEWER) | conf(2, members), {"srvr": f"{NOT_SERVING}leadsWithoutClients={NEWER:#x}\n"}
    async with peers(*answers) as addresses:
        found = await ensemble_status([Target(client=address) for address in addresses], use_sessions=True)
    assert [(peer.id, peer.role, peer.problem) for peer in found.peers] == [(2, "follower", None), (1, "leader", None)]


@pytest.mark.parametrize(("weight", "quorum"), [(5, True), (1, False)])
async def test_weights_count_although_a_member_is_not_identified(weight, quorum):
    config = "".join(f"server.{sid}=127.0.0.1:288{sid}:388{sid}\n" for sid in (1, 2, 3))
    config += f"group.1=1:2:3\nweight.1={weight}"
    assert (await query(leading(NEWER, 0) | conf(1, config), None, None)).quorum is quorum


async def test_standalone_server_under_two_names_counts_once():
    async with peers(serving("standalone", 5), serving("standalone", 5)) as (first, second):
        for other, count in ((replace(first, host="localhost"), 1), (second, 2)):
            found = await ensemble_status([Target(client=first), Target(client=other)])
            assert (len(found.peers), found.quorum) == (count, count == 1)


async def test_follower_that_refuses_conf_at_two_addresses_of_its_name_has_one_row(monkeypatch):
    async def identify(*_):
        await trio.lowlevel.checkpoint()
        return 1, parse_config(list_servers(3))

    monkeypatch.setattr(status, "_query_by_session", identify)  # The fake servers have no sessions.
    async with peers(*2 * [serving("follower", NEWER)]) as addresses:
        named = [Target(client=NamedAddress("tcp", each.host, each.port, name="zk1.test")) for each in addresses]
        found = await ensemble_status(named)
    assert [peer.id for peer in found.peers if peer.role == "follower"] == [1]


async def test_only_reachable_server_gives_advice_about_the_others():
    async with peers(serving("follower", NEWER) | conf(1, list_servers(3))) as (address,):
        _, _, errors = await trio.to_thread.run_sync(run, "status", "-E", f"127.0.0.1:{address.port}")
    assert "add the addresses that lead to them to --ensemble" in errors


@pytest.mark.parametrize("is_balancer", [False, True])
async def test_name_is_kept_if_it_leads_to_the_own_address_of_a_member(monkeypatch, is_balancer):
    """Commands reach the admin port at the host of this row, and its certificate may have only that name."""
    monkeypatch.setattr(status, "LOOPBACK_HOSTS", frozenset())  # The fake servers stand for remote ones.
    answers = leading(NEWER, 0)
    async with peers(answers, answers) as (own, balancer):
        answers |= conf(1, f"server.1=127.0.0.1:2888:3888;127.0.0.1:{own.port}")
        named = replace(balancer if is_balancer else own, host="localhost")
        found = await ensemble_status([Target(client=named)])
    assert [(peer.id, peer.address) for peer in found.peers] == [(1, str(own if is_balancer else named))]


async def test_https_admin_port_is_tried_at_the_name_of_a_server_behind_nat(monkeypatch):
    async def read_instance(*_):
        await trio.lowlevel.checkpoint()
        return "one"

    monkeypatch.setattr(status, "LOOPBACK_HOSTS", frozenset())  # The fake servers stand for remote ones.
    monkeypatch.setattr(discovery, "read_instance", read_instance)
    answers = leading(NEWER, 0) | {"envi": "adminUrl=https://0.0.0.0:8443\nadminInstance=one\n"}
    async with peers(answers, answers) as (own, outer):
        answers |= conf(1, f"server.1=127.0.0.1:2888:3888;127.0.0.1:{own.port}")
        urls, _ = await discovery.find_admin_ports([Target(client=replace(outer, host="localhost"))])
    assert urls == ["https://localhost:8443"]
