"""``peers.toml``: what it may say, and that every mistake is named with its place and a way out."""

import random
from pathlib import Path

import msgspec
import pytest

from trioquorum import config
from trioquorum.config import AuthSettings, Limits, PeerSpec, ServerConfig, Settings, Throttles, TlsSettings, standalone
from trioquorum.config.report import cautions
from trioquorum.config.security import PeerSaslSettings, PeerTlsSettings
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.errors import ConfigError
from trioquorum.peer.context import Masters
from trioquorum.transport import Address
from trioquorum.zab.quorum import Member, QuorumConfig

TOO_SMALL = "peers.toml: throttles.connect_fill_time_ms is 0; it must be at least 1"

THREE = """
[ensemble]
tick_time_ms = 500
four_letter_words = ["ruok"]

[limits]
snap_count = 7

[[peer]]
id = 3
quorum = "tcp://127.0.0.1:2883"
election = "tcp://127.0.0.1:3883"
role = "observer"

[[peer]]
id = 1
quorum = "tcp://127.0.0.1:2881"
election = "tcp://127.0.0.1:3881"
client = "tcp://127.0.0.1:2181"
admin = "http://127.0.0.1:8081"

[[peer]]
id = 2
quorum = "tcp://[::1]:2882"
election = "ws://h2:3882"
client = "tcp://[::]:2181"
observer_master = "tcp://[::1]:2892"
weight = 2
"""


def write(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "peers.toml"
    path.write_text(text)
    return path


def load(tmp_path: Path, text: str, my_id: int = 1) -> config.ServerConfig:
    return config.load_peers_toml(write(tmp_path, text), my_id, tmp_path / "data")


def refusal(tmp_path: Path, text: str, my_id: int = 1) -> str:
    """The message, which must be one line that starts with the file."""
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, text, my_id)
    message = str(caught.value)
    assert "\n" not in message
    assert message.startswith(f"{tmp_path}/")
    return message.removeprefix(f"{tmp_path}/")


def test_everything_is_read(tmp_path: Path) -> None:
    server = load(tmp_path, THREE, my_id=2)
    assert server.my_id == 2
    assert [spec.id for spec in server.peers] == [1, 2, 3]
    assert server.me == config.PeerSpec(
        id=2,
        quorum=Address("tcp", "::1", 2882),
        election=Address("ws", "h2", 3882),
        client=Address("tcp", "::", 2181),
        observer_master=Address("tcp", "::1", 2892),
        weight=2,
    )
    assert server.client_addresses == (Address("tcp", "::", 2181),)
    assert server.peers[0].admin == "http://127.0.0.1:8081"
    assert server.tick_time_ms == 500
    assert server.four_letter_words == {"ruok"}
    assert server.limits.snap_count == 7
    assert (server.min_session_timeout_ms, server.max_session_timeout_ms) == (1000, 10_000)
    assert server.data_dir == server.data_log_dir == tmp_path / "data"


def test_a_peer_without_a_client_port_serves_no_clients(tmp_path: Path) -> None:
    assert load(tmp_path, THREE, my_id=3).client_addresses == ()


def test_each_peer_has_its_own_data_dir_unless_told(tmp_path: Path) -> None:
    path = write(tmp_path, THREE)
    assert config.load_peers_toml(path, 1).data_dir != config.load_peers_toml(path, 2).data_dir


def test_quorum_config_holds_the_same_ensemble(tmp_path: Path) -> None:
    quorum = load(tmp_path, THREE).quorum_config()
    assert quorum.version == 0
    assert quorum.voters == {1, 2}
    assert quorum.observers == {3}
    assert quorum.members[1].client == "tcp://127.0.0.1:2181"
    assert quorum.members[2].quorum == "tcp://[::1]:2882"
    assert quorum.members[3].client is None
    assert quorum.members[2].weight == 2


def test_read_peers_keeps_the_order_of_the_file(tmp_path: Path) -> None:
    assert [spec.id for spec in config.read_peers(write(tmp_path, THREE))] == [3, 1, 2]


def test_standalone_is_loopback_with_zookeepers_timeouts() -> None:
    server = config.standalone()
    assert server.peers == ()
    assert server.me is None
    assert server.my_id == 0
    assert [str(address) for address in server.client_addresses] == ["tcp://127.0.0.1:2181"]
    assert (server.min_session_timeout_ms, server.max_session_timeout_ms) == (4000, 40_000)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("tick_time_ms", "tickTime", "peers.toml: unknown key ensemble.tickTime; remove it or correct its spelling"),
        ('role = "ob', 'rolle = "ob', "peers.toml: unknown key peer[0].rolle; remove it or correct its spelling"),
        ("[limits]", "[limit]", "peers.toml: unknown key limit; remove it or correct its spelling"),
        ("snap_count", "snapCount", "peers.toml: unknown key limits.snapCount; remove it or correct its spelling"),
        ("id = 3", "", "peers.toml: peer[0].id is missing; add it"),
        ("= 500", '= "500"', "peers.toml: ensemble.tick_time_ms: Expected `int`, got `str`"),
        ("= 500", "= 0", "peers.toml: tick_time_ms is 0; it must be at least 1"),
        ("[limits]\nsnap_count = 7", "[throttles]\nconnect_fill_time_ms = 0", TOO_SMALL),
        ("= 7", "= 0", "peers.toml: limits.snap_count is 0; it must be at least 1"),
        ("= 500", "= ", "peers.toml: is not TOML: Invalid value (at line 3, column 16)"),
        ("id = 3", "id = 2", "peers.toml: peer id 2 is used twice; give each peer its own id"),
        ("id = 3", "id = 2147483648", "peers.toml: peer id 2147483648 is out of range; use 0 to 2147483647"),
        ("id = 3", "id = 257", "peers.toml: peers 1 and 257 would give the same session ids"),
        (":2883", ":3881", "peers.toml: tcp://127.0.0.1:3881 is both election of peer 1 and quorum of peer 3"),
        (":2181", ":2883", "peers.toml: tcp://127.0.0.1:2883 is both client of peer 1 and quorum of peer 3"),
        (":2892", ":2882", "peers.toml: tcp://[::1]:2882 is both quorum of peer 2 and observer master of peer 2"),
        (":2892", "", "peers.toml: peer[2].observer_master: 'tcp://[::1]' has no port; write it like"),
        (":2883", "", "peers.toml: peer[0].quorum: 'tcp://127.0.0.1' has no port; write it like tcp://127.0.0.1:2181"),
        (":2883", ":0", "peers.toml: quorum of peer 3 is tcp://127.0.0.1 without a port"),
        ("http:", "ftp:", "peers.toml: peer[1].admin: 'ftp://127.0.0.1:8081' is not like http://127.0.0.1:8081"),
        ("weight = 2", "weight = -1", "peers.toml: peer 2 has weight -1; it must not be negative"),
        ("weight = 2", "group = 1", "peers.toml: peer 1 has no group, others have; give every participant one or none"),
        ('["ruok"]', '["ruck"]', "peers.toml: ruck is not a four-letter word of ZooKeeper; remove it"),
    ],
)
def test_a_mistake_is_named(tmp_path: Path, old: str, new: str, message: str) -> None:
    assert old in THREE
    assert refusal(tmp_path, THREE.replace(old, new, 1)).startswith(message)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("min_session_timeout_ms = 99999", "the smallest session timeout (99999 ms) is above the largest (10000 ms)"),
        ("election_resend_ms_min = 70000", "election_resend_ms_min is above election_resend_ms_max"),
        ("client_processes = 65", "client_processes is 65; it must be at most 64"),
        ("snapshot_size_factor = 1.5", "snapshot_size_factor is 1.5; it must be at most 1"),
        ("disk_reserve_bytes = -1", "disk_reserve_bytes is -1; it must be at least 0"),
        ("connect_timeout_ms = -1", "connect_timeout_ms is -1; it must be at least 1"),
        ("container_deletions_per_minute_max = 0", "container_deletions_per_minute_max is 0; it must be at least 1"),
    ],
)
def test_settings_must_fit_together(tmp_path: Path, line: str, message: str) -> None:
    assert message in refusal(tmp_path, THREE.replace("[ensemble]", f"[ensemble]\n{line}"))


def test_an_epoch_has_no_more_transactions_than_ids(tmp_path: Path) -> None:
    text = THREE.replace("snap_count = 7", "epoch_txns_max = 4294967295")
    assert refusal(tmp_path, text) == "peers.toml: limits.epoch_txns_max is above 4294967294; lower it"


def test_an_ensemble_needs_a_participant(tmp_path: Path) -> None:
    only_observer = THREE[: THREE.index("[[peer]]\nid = 1")]
    assert "no peer is a participant" in refusal(tmp_path, only_observer, my_id=3)


def test_an_id_the_file_does_not_have(tmp_path: Path) -> None:
    assert refusal(tmp_path, THREE, my_id=4) == "peers.toml: there is no peer 4; choose --id from: 3, 1, 2"


def test_the_data_of_another_peer(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "myid").write_text("2\n")
    assert refusal(tmp_path, THREE, my_id=1) == (
        "data/myid: says '2', but this is peer 1; use --id 2 or another --data-dir"
    )
    assert load(tmp_path, THREE, my_id=2).my_id == 2


def test_a_file_that_cannot_be_read(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="there is no such file"):
        config.load_peers_toml(tmp_path / "nowhere.toml", 1)
    with pytest.raises(ConfigError, match="cannot be read: Is a directory"):
        config.load_peers_toml(tmp_path, 1)
    binary = tmp_path / "binary.toml"
    binary.write_bytes(b"\xff\xfe")
    with pytest.raises(ConfigError, match="is not UTF-8 text"):
        config.load_peers_toml(binary, 1)


def voters(*ids: int, host: str = "h") -> QuorumConfig:
    return QuorumConfig([Member(sid, f"tcp://{host}:1{sid}", f"tcp://{host}:2{sid}") for sid in ids], 7)


def test_observers_ask_the_masters_in_turn(tmp_path: Path) -> None:
    """In an order of their own, each once in a pass, beginning behind the one that was taken last."""
    text = "".join(
        f'[[peer]]\nid = {i}\nquorum = "tcp://h:1{i}"\nelection = "tcp://h:2{i}"\nobserver_master = "tcp://h:3{i}"\n'
        for i in range(1, 6)
    )
    server = load(tmp_path, text)
    orders = set()
    for seed in range(20):
        masters = Masters(server, random.Random(seed))
        order = [sid for sid, _ in masters.one_pass(voters(1, 2, 3, 4, 5), leader=0)]
        assert sorted(order) == [1, 2, 3, 4, 5]
        orders.add(tuple(order))
        taken, address = next(masters.one_pass(voters(1, 2, 3, 4, 5), leader=0))
        assert (taken, address) == (order[0], Address("tcp", "h", 30 + taken))
        assert [sid for sid, _ in masters.one_pass(voters(1, 2, 3, 4, 5), leader=0)] == [*order[1:], taken]
        assert {sid for sid, _ in masters.one_pass(voters(1, 2, 3), leader=3)} == {1, 2}
    assert len(orders) > 10
    assert masters.any_of(voters(1), leader=2)
    assert not masters.any_of(voters(1), leader=1)
    assert not Masters(load(tmp_path, THREE), random.Random(0)).any_of(voters(1, 3), leader=1)


@pytest.mark.parametrize(("ports", "joined"), [((9, 9), ("new", 9)), ((9, 8), None), ((9, None), None)])
def test_masters_are_looked_for_where_the_membership_has_them(
    ports: tuple[int, int | None], joined: tuple[str, int] | None, tmp_path: Path
) -> None:
    """Who moved took its port along; who joined has the port that all have, if they have one."""
    text = "".join(
        f'[[peer]]\nid = {i}\nquorum = "tcp://h{i}:1{i}"\nelection = "tcp://h{i}:2{i}"\n'
        + (f'observer_master = "tcp://h{i}:{port}"\n' if port is not None else "")
        for i, port in enumerate(ports, 1)
    )
    masters = Masters(load(tmp_path, text), random.Random(1))
    members = voters(1, 3, host="new")
    found = dict(masters.one_pass(members, leader=0))
    assert (found[1].host, found[1].port) == ("new", 9)
    assert 2 not in found
    assert (found[3].host, found[3].port) == joined if joined else 3 not in found
    assert masters.any_of(members, leader=1) == (joined is not None)


def test_owners_of_353_leave_no_room_for_high_ids(tmp_path: Path) -> None:
    text = THREE.replace("[ensemble]", "[ensemble]\nemulate_353_ttl_nodes = true")
    assert load(tmp_path, text).emulate_353_ttl_nodes
    high = text.replace("id = 2\n", "id = 128\n")
    assert high != text
    assert "takes sessions of peers above 127 for times to live" in refusal(tmp_path, high)


def test_paths_may_be_text(tmp_path: Path) -> None:
    (tmp_path / "peers.toml").write_text(THREE)
    found = config.load_peers_toml(f"{tmp_path}/peers.toml", 3, f"{tmp_path}/data")
    assert found.data_dir == tmp_path / "data"
    assert {peer.id for peer in found.peers} == {peer.id for peer in config.read_peers(f"{tmp_path}/peers.toml")}
    assert config.standalone(f"{tmp_path}/data").data_dir == tmp_path / "data"


# What an operator is told at a start though it is allowed.


DIGEST = "super:gG7s8t3oDEtIqF6DM9LlI/R+9Ss="


def written_config(tmp_path: Path, **changes: object) -> ServerConfig:
    return msgspec.structs.replace(standalone(tmp_path / "data"), **changes)


def test_a_configuration_is_written_with_one_import(tmp_path: Path) -> None:
    tls = TlsSettings(key_file=Path("key.pem"))
    whole = written_config(
        tmp_path, limits=Limits(connections_max=5), throttles=Throttles(), auth=AuthSettings(), tls=tls
    )
    assert whole.limits.connections_max == 5


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({}, []),
        ({"auth": AuthSettings(skip_acl=True)}, ["skip_acl (skipACL) is on"]),
        ({"super_digest": DIGEST}, []),
        (
            {"super_digest": "super:opensesame"},
            ["super_digest (DigestAuthenticationProvider.superDigest) holds no digest"],
        ),
        (
            {"super_digest": DIGEST, "auth": AuthSettings(digest_enabled=False)},
            ["super_digest (DigestAuthenticationProvider.superDigest) has no effect"],
        ),
        (
            {"tls": TlsSettings(key_file="k", client_auth="none")},
            ["there is a key for TLS, but no client port speaks it"],
        ),
        ({"tls": TlsSettings(key_file="k", client_auth="none", port_unification=True)}, []),
        ({"local_sessions_upgrading": True}, ["local_sessions_upgrading"]),
        ({"local_sessions_upgrading": True, "local_sessions": True}, []),
        ({"auth": AuthSettings(x509_super_user="CN=a", sasl_super_users=frozenset("a"))}, ["x509_super", "sasl_super"]),
    ],
)
def test_settings_that_protect_nothing(tmp_path: Path, changes: dict[str, object], told: list[str]) -> None:
    found = list(cautions(written_config(tmp_path, **changes)))
    assert len(found) == len(told)
    assert all(line.startswith(start) for line, start in zip(found, told, strict=True))


def test_a_peer_that_would_begin_without_the_data_of_a_standalone_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "peers.toml"
    file.write_text(THREE)

    def told(data_dir: Path | None = None) -> list[str]:
        return [
            line for line in cautions(config.load_peers_toml(file, 1, data_dir)) if "of a standalone server" in line
        ]

    assert told() == []
    alone = standalone().data_dir
    (alone / "version-2").mkdir(parents=True)
    assert f"one peer is started with --data-dir {alone}" in told()[0]
    assert told(alone) == []
    Path("trioquorum-data", "peer1", "version-2").mkdir(parents=True)
    assert told() == []


def test_an_ensemble_that_no_client_can_reach(tmp_path: Path) -> None:
    """As files for ZooKeeper 3.4 list the servers."""
    (tmp_path / "myid").write_text("1")
    lines = "".join(f"server.{n}=zoo{n}:2888:3888\n" for n in (1, 2, 3))
    told = {}
    for more in ("", "clientPort=2181\n", "server.4=zoo4:2888:3888;2181\n"):
        (tmp_path / "zoo.cfg").write_text(f"dataDir={tmp_path}\ninitLimit=5\nsyncLimit=2\n{lines}{more}")
        told[more] = [
            line for line in cautions(load_zoo_cfg(tmp_path / "zoo.cfg")[0]) if "no client can connect" in line
        ]
    assert [len(found) for found in told.values()] == [1, 0, 0]
    assert "add ;2181 to each server line, or clientPort=2181" in told[""][0]


def test_settings_have_their_names_here() -> None:
    assert {"local_sessions", "local_sessions_upgrading", "super_digest"} <= set(Settings.__struct_fields__)


def test_what_everybody_may_read(tmp_path: Path) -> None:
    server = written_config(
        tmp_path, tls=TlsSettings(key_file=str(tmp_path / "key"), client_auth="none", port_unification=True)
    )
    for name in ("key", "token", "peers.toml"):
        (tmp_path / name).write_text("secret")
        (tmp_path / name).chmod(0o644)
    (tmp_path / "data" / "version-2").mkdir(parents=True)
    for folder in (tmp_path / "data" / "version-2", tmp_path / "data"):
        folder.chmod(0o755)
    found = list(cautions(server, tmp_path / "peers.toml", [tmp_path / "token"]))
    assert [line.partition(" can be read")[0] for line in found] == [
        str(tmp_path / name) for name in ("data", "key", "token")
    ]
    with_secret = msgspec.structs.replace(server, super_digest=DIGEST)
    assert list(cautions(with_secret, tmp_path / "peers.toml"))[-1].endswith(f"chmod 600 {tmp_path}/peers.toml")
    peers = PeerTlsSettings(key_file=str(tmp_path / "a key"), trust_file="ca")
    (tmp_path / "a key").touch()
    (tmp_path / "a key").chmod(0o644)
    assert f"chmod 600 '{tmp_path}/a key'" in "".join(cautions(msgspec.structs.replace(server, peer_tls=peers)))
    (tmp_path / "data").chmod(0o700)
    (tmp_path / "key").chmod(0o640)
    assert list(cautions(server)) == []


def test_passwords_for_sasl_count_where_they_stand(tmp_path: Path) -> None:
    server = written_config(tmp_path, auth=AuthSettings(sasl_users={"ann": "a secret"}))
    for text, told in (('[auth.sasl_users]\nann = "a secret"\n', 1), ("clientPort=2181\n", 0)):
        (tmp_path / "file").write_text(text)
        (tmp_path / "file").chmod(0o644)
        assert len(list(cautions(server, tmp_path / "file"))) == told


@pytest.mark.parametrize(
    ("host", "changes", "told"),
    [
        ("10.0.0.1", {}, True),
        ("127.0.0.1", {}, False),
        ("10.0.0.1", {"peer_sasl": PeerSaslSettings(users={"peer": "p"}, user="peer", password="p")}, False),
    ],
)
def test_ports_that_take_anybody_for_a_peer(tmp_path: Path, host: str, changes: dict[str, object], told: bool) -> None:
    peers = tuple(
        PeerSpec(id=i, quorum=Address("tcp", host, 2888 + i), election=Address("tcp", host, 3888 + i)) for i in (1, 2)
    )
    found = list(cautions(written_config(tmp_path, my_id=1, peers=peers, **changes)))
    assert [line.startswith(f"tcp://{host}:2889 and tcp://{host}:3889 take") for line in found] == [True] * told
