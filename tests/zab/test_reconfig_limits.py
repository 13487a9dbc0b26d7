"""The boundaries of reconfiguration: which texts and requests are refused, and when an activation changes nothing."""

import pytest

from tests.zab.kit import config, member, members
from trioquorum.errors import Code, ConfigError, MemberIdTooLarge, RequestFailed
from trioquorum.system.net.ip_addresses import is_loopback
from trioquorum.wire.records import ReconfigRequest
from trioquorum.zab.quorum import Member, QuorumConfig
from trioquorum.zab.reconfig import (
    Outcome,
    designated_leader,
    keeps_address,
    next_config,
    outcome,
    parse_config,
)

# Parsing


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("version=-1", "is not a configuration line"),
        ("version=latest", "is not a configuration line"),
        ("server.1", "is not a configuration line"),
        ("group.1", "is not a configuration line"),
        ("weight.1", "is not a configuration line"),
        ("server.2147483648=h:1:2", "server id 2147483648 is out of range"),
        ("server.1=a:1:2:observer|b:1:2:participant", "is not a server address"),
        ("server.1=h:1:2;host", "is not a client address"),
        ("server.1=h:0:2", "0 is not a port"),
        ("server.1=h:1:65536", "65536 is not a port"),
    ],
)
def test_malformed_line_is_refused_with_its_reason(line, error):
    with pytest.raises(ConfigError, match=error):
        parse_config(line)


def test_extreme_ids_and_ports_are_accepted():
    assert parse_config("server.2147483647=h:1:65535").members == {
        2147483647: Member(2147483647, "tcp://h:1", "tcp://h:65535")
    }


def test_loopback_is_recognized_without_resolving_names():
    hosts = ["localhost", "::1", "127.0.0.1", "127.8.9.1", "127.example.org", "10.0.0.1"]
    assert list(filter(is_loopback, hosts)) == hosts[:4]


# Requests


def server(sid, clients="2181"):
    return f"server.{sid}=host{sid}:2888:3888;{clients}"


def join(line, old=(1, 2, 3)):
    """Return the configuration after ``line`` has joined the voters ``old``."""
    current = parse_config("\n".join(map(server, old)))
    return next_config(ReconfigRequest(line, None, None, -1), 9, current, current, old, voters_min=1)


@pytest.mark.parametrize(
    ("line", "code"),
    [
        pytest.param("four", Code.BADARGUMENTS, id="no value"),
        pytest.param("server.four=host=4", Code.BADARGUMENTS, id="two values"),
        pytest.param("server.four=host4:2888:3888;2181", Code.MARSHALLINGERROR, id="only the id is malformed"),
        pytest.param("server.4=host4:2888:3888", Code.BADARGUMENTS, id="no client address"),
    ],
)
def test_malformed_joiner_is_refused_with_the_code_of_zookeeper(line, code):
    with pytest.raises(RequestFailed) as refused:
        join(line)
    assert refused.value.code is code


def test_joiner_may_have_only_a_secure_client_address():
    assert join(server(4, ";2281")).members[4].secure_client == "tls://0.0.0.0:2281"


def test_servers_on_different_hosts_may_listen_on_the_same_wildcard_address():
    assert {it.client for it in join(server(4)).members.values()} == {"tcp://0.0.0.0:2181"}


def test_servers_on_different_loopback_addresses_share_one_machine():
    old = parse_config("server.1=127.0.0.1:2888:3888;127.0.0.1:2181")
    request = ReconfigRequest("server.2=127.0.0.2:2888:3888;127.0.0.1:2181", None, None, -1)
    with pytest.raises(RequestFailed) as refused:
        next_config(request, 9, old, old, [1, 2], voters_min=1)
    assert refused.value.code is Code.BADARGUMENTS


def test_large_id_may_join_only_an_ensemble_that_already_has_one():
    assert 254 in join(server(254)).voters
    assert 301 in join(server(301), old=(1, 2, 255)).voters
    with pytest.raises(MemberIdTooLarge):
        join(server(255), old=(1, 2, 254))


def test_joiner_whose_session_ids_would_collide_is_refused():
    with pytest.raises(RequestFailed) as refused:
        join(server(256 + 2), old=(1, 2, 300))
    assert refused.value.code is Code.BADARGUMENTS


def remove_second(synced, old=(1, 2), **minimums):
    current = parse_config("\n".join(map(server, old)))
    return next_config(ReconfigRequest(None, "2", None, -1), 9, current, current, synced, voters_min=1, **minimums)


def test_change_needs_both_of_two_voters():
    """An oracle is not consulted while a change is pending, so a leader that is alone would stop all writes."""
    assert remove_second([1, 2]).voters == {1}
    with pytest.raises(RequestFailed) as refused:
        remove_second([1])
    assert refused.value.code is Code.NEWCONFIGNOQUORUM


def test_minimum_of_members_must_remain():
    assert remove_second([1, 2, 3], (1, 2, 3), members_min=2).voters == {1, 3}
    with pytest.raises(RequestFailed) as refused:
        remove_second([1, 2], members_min=2)
    assert refused.value.code is Code.BADARGUMENTS


# Activation


def test_leader_whose_address_changes_designates_another_voter():
    moved = QuorumConfig([Member(3, "memory://elsewhere", "memory://election3"), *members(1, 2)])
    assert designated_leader(3, config(1, 2, 3), moved, {1: 9, 2: 8, 3: 10}, 9) == 1


def test_voter_without_weight_is_not_designated():
    new = QuorumConfig([member(2, group=1), member(3, group=1, weight=0)])
    assert designated_leader(1, config(1, 2, 3), new, {2: 9, 3: 10}, 9) == 2


@pytest.mark.parametrize("old", [config(1, 2), config(1, 2, observers=[3])], ids=["new", "promoted"])
def test_server_that_was_no_voter_has_no_address_to_keep(old):
    assert not keeps_address(3, old, config(1, 2, 3))


@pytest.mark.parametrize("new", [config(2, 3, version=4), config(1, 2, 3, version=6)], ids=["older", "same members"])
def test_configuration_that_changes_nothing_ends_no_role(new):
    assert outcome(3, 1, config(1, 2, 3, version=5), new, designated=2) == Outcome(ends_role=False)


@pytest.mark.parametrize("designated", [None, 1])
def test_joiner_that_follows_ends_its_role_only_to_become_an_observer(designated):
    own = config(1, 2, observers=[3])
    for new, ends in ((own, True), (config(1, 2, 3), False), (config(1, 2), False)):
        assert outcome(3, 1, own, new.with_version(1), designated, follows_unlisted=True).ends_role is ends


def test_role_that_changes_during_synchronization_ends_in_an_election():
    demoted = config(1, 2, observers=[3], version=1)
    assert outcome(3, 1, config(1, 2, 3), demoted, designated=None) == Outcome(ends_role=True)
    assert outcome(2, 1, config(1, 2, 3), demoted, designated=None) == Outcome(ends_role=False)
