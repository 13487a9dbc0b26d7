"""The checks that block a server's replacement, and the order in which servers are replaced."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import trio
from msgspec import structs

from tests.kit import pki
from tests.kit.certificates import Authority, peer_sasl, peer_tls
from trioquorum.tools.backup.archive import Counts
from trioquorum.tools.takeover import admission, checks
from trioquorum.tools.takeover.checks import (
    Member,
    Server,
    Survey,
    in_the_way,
    list_members,
    parse_four_letter_responses,
    probe_all,
    read_file,
    remarks,
    replacement_order,
)
from trioquorum.tools.takeover.files import File
from trioquorum.tools.takeover.needs import DataRequirements
from trioquorum.transport import Address
from trioquorum.zab.quorum import Member as Voter, QuorumConfig

ENSEMBLE = QuorumConfig([Voter(id=i, quorum=f"tcp://h{i}:1", election=f"tcp://h{i}:2") for i in (1, 2, 3)], 0)
EMPTY = Counts(znodes=5, sessions=0, ephemerals=0, containers=0, ttls=0, acls=1, data_bytes=0)


def server(sid: int, role: str = "follower", **more: Any) -> Server:
    member = Member(id=sid, host=f"h{sid}", client=Address("tcp", f"h{sid}", 2181))
    found = Server(
        member=member, kind="ZooKeeper", version=(3, 8, 6), role=role, zxid=0x100000005, caught_up=0x100000005
    )
    for name, value in more.items():
        setattr(found, name, value)
    return found


def three(**of_two: Any) -> list[Server]:
    return [server(1), server(2, **of_two), server(3, "leader", synced=2)]


def file(folder: Path, *lines: str) -> Path:
    (folder / "data").mkdir(exist_ok=True)
    path = folder / f"zoo{len(list(folder.glob('zoo*')))}.cfg"
    servers = [f"server.{i}=h{i}:2888:3888;2181" for i in (1, 2, 3)]
    path.write_text("\n".join(["dataDir=/nowhere/at/all", "initLimit=10", "syncLimit=5", *servers, *lines]))
    return path


def local(folder: Path, *lines: str) -> Path:
    """Return the configuration file of server 1, with its data directory in ``folder``."""
    path = file(folder, *lines)
    (folder / "data/myid").write_text("1")
    path.write_text(path.read_text().replace("/nowhere/at/all", str(folder / "data")))
    return path


def test_healthy_ensemble_has_no_blockers() -> None:
    assert in_the_way(three(), ENSEMBLE, [], "trioquorum") == []


@pytest.mark.parametrize(
    ("of_two", "reason"),
    [
        ({"silent": "does not answer", "kind": None, "role": ""}, "server 2 does not answer"),
        ({"role": "leader"}, "server 2 and server 3 lead"),
        ({"caught_up": 0x100000004}, "server 2 is behind: it is at 0x100000004, the leader was at 0x100000005 before"),
        ({"caught_up": -1}, "server 2 did not report its zxid after a sync; it may be overloaded"),
        ({"refused": "CONNECTIONLOSS"}, "server 2 cannot sync a client with its leader: CONNECTIONLOSS"),
        ({"version": (3, 3, 6)}, "server 2 runs ZooKeeper 3.3.6; upgrade it to 3.8 first"),
    ],
)
def test_unhealthy_server_blocks_takeover(of_two: dict[str, Any], reason: str) -> None:
    assert in_the_way(three(**of_two), ENSEMBLE, [], "trioquorum") == [reason]


def test_unsynced_follower_blocks_takeover() -> None:
    servers = [server(1), server(2), server(3, "leader", synced=1)]
    assert in_the_way(servers, ENSEMBLE, [], "trioquorum") == ["server 3 leads, and has 1 followers in sync, not 2"]


def test_member_lists_must_match_ignoring_order() -> None:
    servers = [server(1, config="a\nb"), server(2, config="b\na"), server(3, "leader", config="a\nb")]
    assert in_the_way(servers, ENSEMBLE, [], "trioquorum") == []
    servers[1].config = "a"
    (reason,) = in_the_way(servers, ENSEMBLE, [], "trioquorum")
    assert reason == "server 1 and server 3; server 2 have different lists of members"


def test_member_lists_may_differ_in_their_versions() -> None:
    servers = [server(1, config="a\nversion=0"), server(2, config="a"), server(3, "leader", config="a\nversion=1")]
    assert in_the_way(servers, ENSEMBLE, [], "trioquorum") == []


def test_two_voter_ensemble_blocks_takeover() -> None:
    two = QuorumConfig([member for member in ENSEMBLE.members.values() if member.id != 2], 0)
    reasons = in_the_way([server(1), server(3, "leader")], two, [], "trioquorum")
    assert [reason.partition(" there")[0] for reason in reasons] == ["without server 1", "without server 3"]


async def test_containers_block_takeover_with_zookeeper_3_4(tmp_path: Path) -> None:
    found = await read_file(file(tmp_path))
    found.holds = EMPTY
    assert in_the_way(three(version=(3, 4, 14)), ENSEMBLE, [found], "trioquorum") == []
    found.holds = structs.replace(EMPTY, containers=2, ttls=1)
    (reason,) = in_the_way(three(version=(3, 4, 14)), ENSEMBLE, [found], "trioquorum")
    assert "server 2 runs ZooKeeper 3.4.14, which cannot load container or TTL znodes" in reason
    assert "has 3; delete them" in reason
    assert in_the_way(three(), ENSEMBLE, [found], "trioquorum") == []


async def both(folder: Path, one: Sequence[str], other: Sequence[str]) -> list[str]:
    files: list[File] = [await read_file(file(folder, *lines)) for lines in (one, other)]
    return in_the_way(three(), ENSEMBLE, files, "trioquorum")


async def test_quorum_tls_settings_must_be_compatible(tmp_path: Path) -> None:
    stores = peer_tls(tmp_path, "h1")
    tls, either = [*stores, "sslQuorum=true"], [*stores, "portUnification=true"]
    for one, other in ((tls, tls), ([], []), ([], either), (either, [*tls, "portUnification=true"])):
        assert await both(tmp_path, one, other) == []
    reasons = await both(tmp_path, [], tls)
    assert "without TLS" in reasons[0]
    assert "with TLS (sslQuorum)" in reasons[1]


async def test_quorum_sasl_settings_must_be_compatible(tmp_path: Path) -> None:
    users = [f"{key}={value}" for key, value in peer_sasl(tmp_path).items()]
    proves = [*users, "fips-mode=false", "quorum.auth.enableSasl=true", "quorum.auth.learnerRequireSasl=true"]
    required = [*proves, "quorum.auth.serverRequireSasl=true"]
    assert await both(tmp_path, proves, required) == []
    (reason,) = await both(tmp_path, [], required)
    assert "requires SASL from peers" in reason


async def test_digest_md5_blocks_takeover_from_zookeeper_3_9_4(tmp_path: Path) -> None:
    users = [f"{key}={value}" for key, value in peer_sasl(tmp_path).items()]
    found = await read_file(file(tmp_path, *users, "quorum.auth.enableSasl=true"))
    (reason,) = in_the_way(three(version=(3, 9, 4)), ENSEMBLE, [found], "trioquorum")
    assert "set fips-mode=false" in reason
    assert in_the_way(three(version=(3, 9, 3)), ENSEMBLE, [found], "trioquorum") == []
    assert in_the_way(three(version=(3, 9, 4)), ENSEMBLE, [found], "ZooKeeper") == []


@pytest.mark.parametrize(
    ("entry", "reason"),
    [
        ("h2:2888:3888;2181", None),
        ("h2:2888:3888;;h2:2281", "a TLS address"),
        ("h2:2888:3888;2181;2281", "a TLS address"),
        ("ws://h2:2888|ws://h2:3888:participant", "a URL"),
    ],
)
def test_list_that_zookeeper_cannot_read_blocks_the_return(entry, reason):
    servers = three(config=f"server.1=h1:2888:3888\nserver.2={entry}\nserver.3=h3:2888:3888")
    assert in_the_way(servers, ENSEMBLE, [], "trioquorum") == []
    found = [line.partition(",")[0] for line in in_the_way(servers, ENSEMBLE, [], "ZooKeeper")]
    assert found == ([f"server.2 is listed with {reason}"] if reason else [])
    servers[0].version = (3, 10, 0)
    assert bool(in_the_way(servers, ENSEMBLE, [], "ZooKeeper")) == (reason == "a URL")


async def test_tls_address_in_the_file_blocks_the_return(tmp_path):
    path = file(tmp_path)
    path.write_text(path.read_text().replace("h2:2888:3888;2181", "h2:2888:3888;;2281"))
    (reason,) = in_the_way(three(), ENSEMBLE, [await read_file(path)], "ZooKeeper")
    assert reason.startswith("server.2 is listed with a TLS address")


@pytest.mark.realtime
async def test_silent_tls_port_is_neither_a_rejection_nor_a_passed_probe(tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "QUERY_TIMEOUT_S", 0.2)
    monkeypatch.setattr(admission, "PROBE_TIMEOUT_S", 0.2)
    with trio.socket.socket() as listener:
        await listener.bind(("127.0.0.1", 0))
        listener.listen()
        member = Member(id=1, host="127.0.0.1", client=Address("tls", *listener.getsockname()))
        (found,) = await probe_all([member])
        assert found.silent == "accepts connections, but did not respond within 0.2 s"
        own = await read_file(file(tmp_path))
        own.my_id, own.data_needs = 1, DataRequirements()
        survey, servers = Survey([own], "trioquorum"), [server(1, member=member)]
        await survey.update(servers)
        assert survey.unknowns(servers) == ["it is unknown whether server 1 requires a login; try again"]


async def test_pending_reconfig_blocks_takeover(tmp_path: Path) -> None:
    path = file(tmp_path)
    path.with_name(f"{path.name}.dynamic.next").write_text("")
    assert in_the_way(three(), ENSEMBLE, [await read_file(path)], "trioquorum") == [
        f"{path}: a reconfiguration is not finished"
    ]


async def test_members_without_client_port_use_configured_port(tmp_path: Path) -> None:
    path = file(tmp_path)
    path.write_text(path.read_text().replace(";2181", "") + "\nclientPort=2182\n")
    members = list_members([await read_file(path)])
    assert [str(each.client) for each in members] == ["tcp://h1:2182", "tcp://h2:2182", "tcp://h3:2182"]


async def test_tls_only_members_are_queried_over_tls(tmp_path: Path) -> None:
    path = local(tmp_path)
    text = path.read_text().replace(";2181", "")
    path.write_text(f"{text}\nsecureClientPort=2281\nssl.clientAuth=none\nssl.keyStore.location={tmp_path}/none\n")
    found = await read_file(path)
    assert [str(each.client) for each in list_members([found])] == ["tls://h1:2281", "tls://h2:2281", "tls://h3:2281"]
    # Its key is missing, which would show only when the old server is stopped.
    [reason] = in_the_way(three(), ENSEMBLE, [found], "trioquorum")
    assert f"{tmp_path}/none: cannot be read" in reason


@pytest.mark.parametrize("prefix", ["ssl", "ssl.quorum"])
@pytest.mark.parametrize("is_retired", [False, True])
@pytest.mark.parametrize("is_local", [False, True])
async def test_expired_ca_is_reported_and_blocks_if_it_is_needed(tmp_path, prefix, is_retired, is_local):
    cas = [pki.ca("old", ends=-1), *[pki.ca("new")] * is_retired]
    files = pki.write_files(tmp_path, [pki.leaf(cas[-1])], cas)
    lines = [f"{prefix}.keyStore.location={files['key_file']}", f"{prefix}.trustStore.location={files['trust_file']}"]
    lines += (
        ["secureClientPort=2281"] if prefix == "ssl" else ["sslQuorum=true", f"{prefix}.hostnameVerification=false"]
    )
    found = [await read_file((local if is_local else file)(tmp_path, *lines))]
    reasons = "".join(in_the_way(three(), ENSEMBLE, found, "trioquorum"))
    assert (f"{files['trust_file']}: the CA CN=old expired on " in reasons) == (is_local and not is_retired)
    assert "has expired CAs (CN=old)" in "".join(remarks(three(), found))
    assert "CN=old" not in "".join(in_the_way(three(), ENSEMBLE, found, "ZooKeeper"))


async def test_certificate_hostname_mismatch_blocks_takeover(tmp_path: Path) -> None:
    path = local(tmp_path)
    text = path.read_text().replace("server.1=h1", "server.1=127.0.0.1")
    path.write_text("\n".join([text, "sslQuorum=true", *peer_tls(tmp_path, "10.9.8.7")]))
    reasons = in_the_way(three(), ENSEMBLE, [await read_file(path)], "trioquorum")
    assert "is for 10.9.8.7 and not for 127.0.0.1, so other peers refuse it" in "".join(reasons)
    path.write_text(path.read_text() + "\nssl.quorum.hostnameVerification=false\n")
    assert "refuse" not in "".join(in_the_way(three(), ENSEMBLE, [await read_file(path)], "trioquorum"))


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("version", "line", "reported"),
    [
        ((3, 9, 3), "", True),
        ((3, 9, 3), "fips-mode=false", False),
        ((3, 9, 3), "ssl.quorum.hostnameVerification=false", False),
        ((3, 8, 6), "", False),
    ],
)
async def test_certificate_accepted_only_by_zookeeper_3_9_warns(
    tmp_path: Path, version: tuple[int, int, int], line: str, reported: bool
) -> None:
    path = file(tmp_path, "sslQuorum=true", line, *peer_tls(tmp_path, "10.9.8.7"))
    lines = remarks(three(version=version), [await read_file(path)])
    assert any("ssl.quorum.hostnameVerification=false first" in each for each in lines) == reported


def test_version_warnings_are_deduplicated() -> None:
    lines = remarks([server(1, version=(3, 8, 0)), server(2, version=(3, 8, 0)), server(3, version=(3, 10, 0))], [])
    assert [line.split(" ")[1] for line in lines] == ["3.8.0", "3.10.0"]


def test_observers_are_replaced_first_and_leader_last() -> None:
    servers = [server(1, "leader"), server(2), server(3), server(4, "observer"), server(5, kind="trioquorum")]
    servers[3].member = structs.replace(servers[3].member, votes=False)
    assert [each.member.id for each in replacement_order(servers, "trioquorum")] == [4, 2, 3, 1]
    assert [each.member.id for each in replacement_order(servers, "ZooKeeper")] == [5]


def test_four_letter_responses_identify_implementation() -> None:
    words = "Zookeeper version: {}, built on 2026-01-01\nZxid: 0x10\nMode: follower\n"
    found = server(1)
    parse_four_letter_responses(found, words.format("3.9.0-trioquorum-0.1"), "zk_synced_followers\t2.0\n")
    assert (found.kind, found.runs, found.zxid, found.synced) == ("trioquorum", "trioquorum", 16, 2)
    parse_four_letter_responses(
        found, words.format("3.8.0-6401e4ad"), "mntr is not executed because it is not in the whitelist.\n"
    )
    assert (found.kind, found.runs, found.synced) == ("ZooKeeper", "ZooKeeper 3.8.0", None)


def test_down_server_is_replaced_first() -> None:
    servers = [server(1), server(2, kind=None, role="", silent="does not answer"), server(3, "leader")]
    assert [each.member.id for each in replacement_order(servers, "trioquorum")] == [2, 1, 3]


@pytest.mark.parametrize("script", ["java.env", "zookeeper-env.sh"])
async def test_return_names_the_options_that_zookeeper_may_not_read(tmp_path, script):
    options = "-Xmx1g -Dzookeeper.audit.enable=true -Dzookeeper.superUser=boss -Dzookeeper.enforceQuota=true"
    path = file(tmp_path, "enforceQuota=true")
    assert Survey([await read_file(path)], "ZooKeeper").remarks() == [admission.UNCHECKED]
    (tmp_path / script).write_text(f'SERVER_JVMFLAGS="{options}"')
    files = [await read_file(path)]
    note, _ = Survey(files, "ZooKeeper").remarks()
    assert "gets them: zookeeper.audit.enable, zookeeper.superUser; " in note
    assert "boss" not in note
    assert "its service reads JAVA_OPTS" in note
    assert Survey(files, "trioquorum").remarks() == [admission.UNCHECKED]


@pytest.mark.parametrize("scheme", ["tcp", "tls"])
@pytest.mark.parametrize("client_auth", ["need", "none"])
async def test_certificate_requirement_is_named_if_only_the_plain_port_is_probed(tmp_path, scheme, client_auth):
    ca = Authority(tmp_path)
    stores = f"ssl.keyStore.location={ca.issue('server.pem')}", f"ssl.trustStore.location={ca.file}"
    path = file(tmp_path, "secureClientPort=2281", f"ssl.clientAuth={client_auth}", *stores)
    probed = server(1, member=Member(id=1, host="h1", client=Address(scheme, "h1", 2281)))
    is_named = any("ssl.clientAuth cannot be checked" in line for line in remarks([probed], [await read_file(path)]))
    assert is_named == (scheme == "tcp" and client_auth == "need")
