"""``takeover`` refuses, before its first step, the Kerberos principals with which servers would refuse each other."""

from pathlib import Path

import pytest

from trioquorum.config import PeerSpec, ServerConfig
from trioquorum.config.security import PeerKerberosSettings, PeerSaslSettings
from trioquorum.tools.takeover.checks import Member, Server, incompatibilities
from trioquorum.tools.takeover.files import File
from trioquorum.tools.takeover.principals import find_warnings
from trioquorum.transport import Address

UNPATCHED = [(3, 6, 4), (3, 7, 1), (3, 8, 2), (3, 9, 0)]
PATCHED = [(3, 7, 2), (3, 8, 3), (3, 9, 1), (3, 10, 0), (4, 0, 0)]


def create_file(my_id, learner=None, *, server=None, service="zk/_HOST", proves=True, sasl=None, own_host=None):
    """Return the file of one of three servers on the hosts h1 to h3. Its principals are ``zk/hN@R`` by default."""
    own, hosts = f"zk/h{my_id}@R", {i: f"h{i}" for i in (1, 2, 3)} | ({my_id: own_host} if own_host else {})
    sasl = sasl or PeerKerberosSettings(
        users={},
        user="",
        password="",
        server_keytab="keytab",
        server_principal=server or own,
        learner_keytab="keytab",
        learner_principal=learner or own,
        service=service,
        proves=proves,
        required=False,
    )
    peers = tuple(
        PeerSpec(id=i, quorum=Address("tcp", host, 2888), election=Address("tcp", host, 3888))
        for i, host in hosts.items()
    )
    config = ServerConfig(
        my_id=my_id, peers=peers, client_addresses=(), data_dir=Path(), data_log_dir=Path(), peer_sasl=sasl
    )
    return File(path=Path(f"zoo{my_id}.cfg"), config=config, warnings=[], my_id=my_id)


def list_problems(*files, version=(3, 8, 0), to="trioquorum"):
    """Return the problems beside a ZooKeeper server of ``version``, or without any if that is ``None``."""
    member = Member(id=3, host="h3", client=None)
    server = Server(member=member, kind="ZooKeeper" if version else "trioquorum", version=version or (3, 9, 0))
    return "\n".join(incompatibilities([server], files, to))


@pytest.mark.slow
@pytest.mark.parametrize("version", UNPATCHED + PATCHED)
@pytest.mark.parametrize("to", ["trioquorum", "ZooKeeper"])
def test_zookeeper_needs_a_listed_host_in_the_principal(version, to):
    def is_refused(learner, **options):
        return "ZooKeeper would refuse" in list_problems(create_file(1, learner, **options), version=version, to=to)

    assert list_problems(*map(create_file, (1, 2, 3)), version=version, to=to) == ""
    assert is_refused("zk@R") == (version in PATCHED)
    assert is_refused("zk/elsewhere@R")
    assert not is_refused("zk/h1@R", own_host="0.0.0.0")
    assert not is_refused("zk/elsewhere@R", proves=False)


@pytest.mark.parametrize(
    ("first", "second", "is_refused"),
    [
        ("zk/h1@R", "zk/h1@R", False),
        ("zk@R", "zk@R", False),
        ("zk/h1", "zk/h2", False),
        ("zk/h1", "zk/h2@R", False),
        ("zk/h1@R", "other/h2@R", True),
        ("zk/h1@R", "zk/h2@OTHER", True),
        ("zk/h1@R", "zk@R", True),
        ("zk1@R", "zk2@R", True),
    ],
)
def test_learner_principals_may_differ_only_in_a_members_host(first, second, is_refused):
    files = create_file(1, first), create_file(2, second)
    assert ("trioquorum would refuse" in list_problems(*files)) == is_refused
    assert list_problems(*files, to="ZooKeeper") == ""


@pytest.mark.parametrize(
    ("service", "server", "is_refused"),
    [
        ("zk/_HOST", "zk/h1", False),
        ("zk/_HOST@R", "zk/h1@R", False),
        ("shared/all", "shared/all@R", False),
        ("zk/_HOST", "zk/h1.example.org@R", True),
        ("zk/_HOST", "zk/h1@OTHER", True),
        ("zkquorum/localhost", "zk/h1@R", True),
    ],
)
def test_requested_ticket_must_be_for_the_servers_principal(service, server, is_refused):
    file = create_file(1, server=server, service=service)
    assert ("would request tickets for" in list_problems(file)) == is_refused
    file.my_id = None  # The file is that of an unknown server.
    assert list_problems(file) == ""


def test_kerberos_and_passwords_do_not_mix():
    passwords = PeerSaslSettings(users={"a": "b"}, user="a", password="b")
    assert "only one of" in list_problems(create_file(1), create_file(2, sasl=passwords))


def test_rollback_refuses_a_principal_that_every_zookeeper_refuses():
    shared = create_file(1, "zk/all@R")
    assert list_problems(shared, version=None) == ""
    assert "ZooKeeper would refuse zk/all@R" in list_problems(shared, version=None, to="ZooKeeper")


def test_requirements_that_cannot_be_checked_give_a_warning():
    (warning,) = find_warnings([create_file(1)], {(3, 8, 0)}, "trioquorum")
    assert "must be zk/h1@R or zk/HOST@R" in warning
    assert list(find_warnings([create_file(i) for i in (1, 2, 3)], {(3, 8, 0)}, "trioquorum")) == []
    (warning,) = find_warnings([create_file(1, "zk@R")], set(), "ZooKeeper")
    assert "zk@R has no host" in warning
