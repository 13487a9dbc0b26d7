"""The pure comparison of a configuration with the stored membership. ``test_membership.py`` tests it on files."""

from pathlib import Path

import pytest

from tests.config.kit import SECOND, THIRD, versioned
from tests.zab.kit import member
from trioquorum.config.membership import (
    choose_membership,
    has_same_members,
    includes_servers,
    may_be_edited,
    shares_no_address,
)
from trioquorum.config.server import MembershipSource, PeerSpec, ServerConfig
from trioquorum.errors import ConfigError
from trioquorum.transport import Address
from trioquorum.zab.membership import MembershipState
from trioquorum.zab.quorum import QuorumConfig

WILDCARD = "0.0.0.0"
FILE = MembershipSource(Path("zoo.cfg"))


def listed(*hosts, version=SECOND):
    return versioned("\n".join(f"server.{sid}={host}:2888:3888" for sid, host in enumerate(hosts, 1)), version)


def configured(hosts, version=SECOND, source=FILE, client=None):
    peers = tuple(
        PeerSpec(id=sid, quorum=Address("tcp", host, 2888), election=Address("tcp", host, 3888), client=client)
        for sid, host in enumerate(hosts, 1)
    )
    return ServerConfig(
        my_id=1,
        peers=peers,
        client_addresses=(),
        data_dir=Path("data"),
        data_log_dir=Path("data"),
        config_version=version,
        membership_source=source,
    )


STORED = MembershipState(listed(*"abc"), listed(*"abc"))
PENDING = MembershipState(listed(*"abc"), listed(*"abcd", version=THIRD))


@pytest.mark.parametrize("hosts", ["abz", "xyz"])
def test_dynamic_file_of_the_committed_version_may_move_its_voters(hosts):
    chosen = choose_membership(configured(hosts), STORED)
    assert chosen.committed.text() == chosen.last_seen.text() == listed(*hosts).text()


@pytest.mark.parametrize(
    ("config", "stored"),
    [
        pytest.param(configured("abz", version=0), STORED, id="the file has no version"),
        pytest.param(configured("abz"), PENDING, id="a reconfiguration is pending"),
        pytest.param(configured("abzd"), STORED, id="the file has other voters"),
        pytest.param(configured("abc", client=Address("tcp", "a", 2181)), STORED, id="only client addresses differ"),
        pytest.param(configured("xyz", source=None), STORED, id="there is no file"),
    ],
)
def test_stored_membership_wins_otherwise(config, stored):
    assert choose_membership(config, stored) is stored


def test_stored_membership_without_an_address_of_the_file_is_refused():
    with pytest.raises(ConfigError, match=r"zoo\.cfg shares no server address"):
        choose_membership(configured("xyz", version=0), STORED)


@pytest.mark.parametrize(
    ("hosts", "version", "expected"),
    [("abz", 0, True), ("abz", SECOND, False), ("abc", 0, False), ("abzd", 0, False), ((WILDCARD, *"bc"), 0, False)],
)
def test_only_an_unversioned_file_that_moves_the_same_voters_may_be_edited(hosts, version, expected):
    assert may_be_edited(listed(*hosts, version=version), STORED.committed) is expected


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ("abc", "xyz", True),
        ("abc", "xyc", False),
        ((WILDCARD, "b"), (WILDCARD, "y"), True),
        ((WILDCARD,), "xyz", False),
    ],
)
def test_wildcard_hosts_are_no_evidence_for_or_against_a_shared_address(one, other, expected):
    assert shares_no_address(listed(*one), listed(*other)) is expected
    assert shares_no_address(listed(*other), listed(*one)) is expected


@pytest.mark.parametrize(
    ("hosts", "expected"), [("abc", True), ((WILDCARD, *"bc"), True), ("abz", False), ("ab", False), ("abcd", False)]
)
def test_members_are_the_same_up_to_wildcard_hosts(hosts, expected):
    assert has_same_members(listed(*hosts), STORED.committed) is expected
    assert has_same_members(STORED.committed, listed(*hosts)) is expected


@pytest.mark.parametrize(
    ("hosts", "expected"), [("abc", True), ("ab", True), ((WILDCARD, "b"), True), ("az", False), ("abcd", False)]
)
def test_list_includes_only_servers_with_its_ids_and_addresses(hosts, expected):
    assert includes_servers(STORED.committed, listed(*hosts)) is expected


def test_observer_that_only_the_file_lists_is_no_moved_member():
    with_observer = QuorumConfig([*STORED.committed.members.values(), member(4, role="observer")])
    assert not may_be_edited(with_observer, STORED.committed)
