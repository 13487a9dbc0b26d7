"""``trioquorum status``: which other members it queries, and what it concludes from a member that is silent."""

import pytest
import trio

from trioquorum.tools.monitor import status
from trioquorum.tools.monitor.observation import Observation
from trioquorum.tools.monitor.quorum_rules import _has_quorum
from trioquorum.tools.monitor.targets import Target
from trioquorum.transport import Address
from trioquorum.zab.quorum import Member, QuorumConfig


def member(sid, host, client=None):
    return Member(sid, f"tcp://{host}:2888", f"tcp://{host}:3888", client and f"tcp://{client}")


def list_queries(monkeypatch, given, members):
    """Return the addresses that would be queried after ``given``, which is member 1. Nothing is sent to them."""
    queried = []

    async def record(targets, *_, **__):
        queried.extend(f"{each.client.host}:{each.client.port}" for each in targets)
        raise InterruptedError

    async def query():
        targets = [Target(client=Address("tcp", given, 2181))]
        await status._query_other_members(QuorumConfig(members), targets, {1}, None, use_sessions=False)

    monkeypatch.setattr(status, "_query_all", record)
    with pytest.raises(InterruptedError):
        trio.run(query)
    return queried


@pytest.mark.parametrize(("given", "expected"), [("one.test", []), ("127.0.0.1", ["127.0.0.1:2182"])])
def test_loopback_address_is_queried_only_in_a_local_ensemble(monkeypatch, given, expected):
    members = [member(1, "one.test"), member(2, "two.test", "127.0.0.1:2182")]
    assert list_queries(monkeypatch, given, members) == expected


def test_port_is_guessed_only_for_a_member_without_a_client_address(monkeypatch):
    shared = [member(sid, f"{sid}.test", "balancer.test:2181") for sid in (2, 3)]
    members = [member(1, "one.test"), *shared, member(4, "four.test")]
    assert list_queries(monkeypatch, "one.test", members) == ["four.test:2181"]


def test_follower_is_not_believed_if_even_the_silent_voters_would_not_complete_a_quorum():
    roles = ["follower", "unreachable", "observer", "observer", "observer"]
    peers = [Observation(id=sid, address=f"{sid}.test:2181", role=role) for sid, role in enumerate(roles, 1)]
    assert _has_quorum(peers, QuorumConfig(member(sid, f"{sid}.test") for sid in range(1, 6))) is False
