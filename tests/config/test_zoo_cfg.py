"""``zoo.cfg`` and its dynamic file have the same meaning as in ZooKeeper."""

from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, strategies as st
from kazoo.client import KazooClient

from tests.kit.launcher import wait_until
from tests.kit.processes import Ensemble
from trioquorum import config
from trioquorum.config.zookeeper.properties import read_properties
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.errors import ConfigError
from trioquorum.limits import REQUEST_BYTES_MAX, Limits, Throttles
from trioquorum.server.admin.settings import build_admin_settings
from trioquorum.transport import Address
from trioquorum.tree.acl import digest_id
from trioquorum.zab.reconfig import parse_member

# ----------------------------------------------------------------------------------------------------------------------
# ``zoo.cfg``: ZooKeeper's own file means here what it means there.

THROTTLES = Throttles(
    connect_tokens=1,
    connect_fill_time_ms=2,
    connect_fill_count=3,
    connect_freeze_time_ms=4,
    connect_drop_increase=0.5,
    connect_drop_decrease=0.06,
    connect_decrease_ratio=0.7,
    connect_weights=True,
    connect_weight_global=8,
    connect_weight_renew=9,
    connect_weight_local=10,
    request_max=11,
    request_stall_time_ms=12,
    request_drop_stale=False,
    request_stale_connection_check=False,
    request_stale_latency_check=True,
    throttled_op_wait_time_ms=13,
    large_request_bytes_min=14,
    large_requests_bytes_max=15,
)

ENSEMBLE = """\
# A comment, and ! starts one too
! like this
tickTime=2000
initLimit=10
syncLimit = 5
dataDir={data}
clientPort=2181
server.1=zoo1:2888:3888
server.2=[fe80::2]:2888:3888:participant;2181
server.3=zoo3:2888:3888:observer;[::1]:2183
"""

Loader = Callable[..., tuple[config.ServerConfig, list[str]]]


@pytest.fixture
def load(tmp_path: Path) -> Loader:
    """Write ``text`` (``{data}`` is the data directory, holding ``myid``) as zoo.cfg and read it."""

    def write_and_load(text: str, myid: str | None = "1") -> tuple[config.ServerConfig, list[str]]:
        data = tmp_path / "data"
        data.mkdir(exist_ok=True)
        if myid is not None:
            (data / "myid").write_text(f"{myid}\n")
        path = tmp_path / "zoo.cfg"
        path.write_text(text.replace("{data}", str(data)).replace("{dir}", str(tmp_path)))
        server, warnings = load_zoo_cfg(path)
        matching = (line for line in warnings if "counts here; ZooKeeper reads it from Java's command line" not in line)
        return server, [line.removeprefix(f"{tmp_path}/") for line in matching]

    return write_and_load


def refusal(load: Loader, text: str, tmp_path: Path, myid: str | None = "1") -> str:
    with pytest.raises(ConfigError) as caught:
        load(text, myid)
    message = str(caught.value)
    assert "\n" not in message
    return message.replace(f"{tmp_path}/", "")


def test_ensemble_config_is_parsed(load: Loader, tmp_path: Path) -> None:
    server, warnings = load(ENSEMBLE)
    assert warnings == []
    assert server.my_id == 1
    assert server.peers == (
        config.PeerSpec(id=1, quorum=Address("tcp", "zoo1", 2888), election=Address("tcp", "zoo1", 3888)),
        config.PeerSpec(
            id=2,
            quorum=Address("tcp", "fe80::2", 2888),
            election=Address("tcp", "fe80::2", 3888),
            client=Address("tcp", "0.0.0.0", 2181),
        ),
        config.PeerSpec(
            id=3,
            quorum=Address("tcp", "zoo3", 2888),
            election=Address("tcp", "zoo3", 3888),
            client=Address("tcp", "::1", 2183),
            role="observer",
        ),
    )
    assert server.client_addresses == (Address("tcp", "0.0.0.0", 2181),)
    assert (server.tick_time_ms, server.init_limit_ticks, server.sync_limit_ticks) == (2000, 10, 5)
    assert (server.min_session_timeout_ms, server.max_session_timeout_ms) == (4000, 40_000)
    assert server.data_dir == server.data_log_dir == tmp_path / "data"
    assert server.quorum_config().voters == {1, 2}


def test_every_key_maps_to_its_field(load: Loader, tmp_path: Path) -> None:
    server, warnings = load(
        ENSEMBLE.replace("clientPort=2181", "clientPort=2181\nclientPortAddress=10.0.0.1")
        + """
dataLogDir={dir}/log
minSessionTimeout=-1
maxSessionTimeout=90000
maxClientCnxns=7
maxCnxns=70
clientPortListenBacklog=33
clientTcpKeepAlive=true
connection_throttle_tokens=1
connection_throttle_fill_time=2
connection_throttle_fill_count=3
connection_throttle_freeze_time=4
connection_throttle_drop_increase=0.5
connection_throttle_drop_decrease=0.06
connection_throttle_decrease_ratio=0.7
connection_throttle_weight_enabled=true
connection_throttle_global_session_weight=8
connection_throttle_renew_session_weight=9
connection_throttle_local_session_weight=10
request_throttle_max_requests=11
request_throttle_stall_time=12
request_throttle_drop_stale=false
request_stale_connection_check=false
request_stale_latency_check=true
throttled_op_wait_time=13
largeRequestThreshold=14
largeRequestMaxBytes=15
4lw.commands.whitelist=stat, ruok
leaderServes=no
forceSync=no
snapCount=1000
preAllocSize=1024
snapshotSizeFactor=0.5
autopurge.snapRetainCount=5
autopurge.purgeInterval=24
globalOutstandingLimit=10
jute.maxbuffer=2000000
commitLogCount=600
fsync.warningthresholdms=50
cnxTimeout=3000
connectToLearnerMasterLimit=4
fastleader.minNotificationInterval=100
fastleader.maxNotificationInterval=6000
leaderConnectDelayDuringRetryMs=20
nio.sessionlessCnxnTimeout=700
observerMasterPort=2191
observer.reconnectDelayMs=300
observerMaster.sizeLimit=1000000
leader.maxTimeToWaitForEpoch=800
observer.election.DelayMs=0
oraclePath=/run/oracle
readonlymode.enabled=true
leader.maxConcurrentSnapSyncs=2
leader.maxConcurrentDiffSyncs=0
forceSnapshotSync=true
db.autocreate=false
snapshot.trust.empty=true
"""
    )
    assert warnings == []
    assert server.client_addresses == (Address("tcp", "10.0.0.1", 2181),)
    assert server.data_log_dir == tmp_path / "log"
    assert (server.min_session_timeout_ms, server.max_session_timeout_ms) == (4000, 90_000)
    assert server.four_letter_words == {"stat", "ruok", "srvr", "isro"}
    assert (server.leader_serves, server.force_sync) == (False, False)
    assert server.log_preallocate_bytes == 1 << 20
    assert server.snapshot_size_factor == 0.5
    assert server.purge_enabled
    assert (server.slow_flush_ms, server.connect_timeout_ms) == (50, 3000)
    assert (server.learner_connect_limit_ticks, server.learner_connect_retry_ms) == (4, 20)
    assert (server.election_resend_ms_min, server.election_resend_ms_max) == (100, 6000)
    assert (server.leader_max_wait_for_epoch_ms, server.observer_election_delay_ms) == (800, 0)
    assert (server.oracle_path, server.read_only_enabled) == ("/run/oracle", True)
    assert (server.snapshot_syncs_max, server.diff_syncs_max, server.force_snapshot_sync) == (2, 0, True)
    assert (server.trust_empty_data, server.trust_missing_snapshot) == (False, True)
    limits = server.limits
    assert (limits.connections_per_ip_max, limits.connections_max) == (7, 70)
    assert (limits.client_requests_inflight_max, limits.client_frame_bytes_max) == (10, 2_000_000)
    assert (limits.snap_count, limits.snapshots_kept, limits.committed_log_txns_max) == (1000, 5, 600)
    assert limits.client_sessionless_ms == 700
    assert server.throttles == THROTTLES
    assert (server.client_listen_backlog, server.client_keep_alive) == (33, True)
    masters = [spec.observer_master for spec in server.peers]
    assert masters == [Address("tcp", host, 2191) for host in ("zoo1", "fe80::2", "zoo3")]
    assert (server.observer_reconnect_delay_ms, limits.observer_master_bytes_max) == (300, 1_000_000)


def test_container_and_ttl_cleanup_settings(load: Loader) -> None:
    plain, _ = load(ENSEMBLE)
    assert (plain.extended_types_enabled, plain.emulate_353_ttl_nodes) == (False, False)
    server, warnings = load(
        ENSEMBLE
        + """
extendedTypesEnabled=true
emulate353TTLNodes=true
znode.container.checkIntervalMs=500
znode.container.maxPerMinute=60
znode.container.maxNeverUsedIntervalMs=0
"""
    )
    assert warnings == []
    assert (server.extended_types_enabled, server.emulate_353_ttl_nodes) == (True, True)
    assert (server.container_check_interval_ms, server.container_deletions_per_minute_max) == (500, 60)
    assert server.container_unused_ms_max == 0


@pytest.mark.parametrize("port", ["0", "-1"])
def test_observer_master_port_can_be_disabled(load: Loader, port: str) -> None:
    server, _ = load(f"{ENSEMBLE}\nobserverMasterPort={port}")
    assert {spec.observer_master for spec in server.peers} == {None}


def test_zoo_cfg_uses_zookeeper_defaults(load: Loader) -> None:
    server, _ = load("dataDir={data}\nclientPort=2181", myid=None)
    assert server.tick_time_ms == 3000
    assert not server.purge_enabled
    assert server.four_letter_words == config.Settings().four_letter_words


@pytest.mark.parametrize(("text", "value"), [("0xfffff", 0xFFFFF), ("0X10", 16), ("0100", 0o100)])
def test_jute_maxbuffer_number_formats(load: Loader, text: str, value: int) -> None:
    server, _ = load(f"{ENSEMBLE}jute.maxbuffer={text}")
    assert server.limits.client_frame_bytes_max == value


@pytest.mark.parametrize("text", ["clientPort=2181", "server.5=h:1:2;2181", "clientPort=2181\nserver.5=h:1:2;2181"])
def test_single_participant_is_standalone(load: Loader, text: str) -> None:
    server, _ = load("dataDir={data}\n" + text, myid=None)
    assert (server.my_id, server.peers) == (0, ())
    assert server.client_addresses == (Address("tcp", "0.0.0.0", 2181),)


def test_single_participant_is_ensemble_if_standalone_disabled(load: Loader) -> None:
    limits = "\ninitLimit=3\nsyncLimit=3\nstandaloneEnabled=false"
    server, _ = load("dataDir={data}\nserver.5=h:1:2;2181" + limits, myid="5")
    assert [spec.id for spec in server.peers] == [5]


def test_groups_and_weights(load: Loader) -> None:
    server, warnings = load(ENSEMBLE + "group.1=1:3\ngroup.2=2\nweight.1=3\n")
    assert warnings == []
    assert [(spec.group, spec.weight) for spec in server.peers] == [(1, 3), (2, 1), (1, 1)]


def test_dynamic_config_file(load: Loader, tmp_path: Path) -> None:
    static, servers = ENSEMBLE[: ENSEMBLE.index("server.1")], ENSEMBLE[ENSEMBLE.index("server.1") :]
    dynamic = tmp_path / "zoo.cfg.dynamic.10000000a"
    dynamic.write_text(servers)
    server, warnings = load(f"{static}dynamicConfigFile={dynamic}\n")
    assert warnings == []
    assert [spec.id for spec in server.peers] == [1, 2, 3]
    assert server.config_version == server.quorum_config().version == 0x10000000A
    moved = refusal(load, f"{ENSEMBLE}dynamicConfigFile={dynamic}\n", tmp_path)
    assert moved.startswith("zoo.cfg:8: server.1 belongs in dynamicConfigFile")
    dynamic.write_text(servers + "version=100\n")
    message = refusal(load, f"{static}dynamicConfigFile={dynamic}\n", tmp_path)
    assert message.startswith("zoo.cfg.dynamic.10000000a:4: version does not belong in a dynamic file")


def test_ineffective_keys_warn(load: Loader) -> None:
    _, warnings = load(ENSEMBLE + "tcpKeepAlive=true\nzookeeper.tikTime=1\nsslQuorum=false\npeerType=observer\n")
    assert warnings == [
        "zoo.cfg:11: tcpKeepAlive has no effect here: it is always on",
        "zoo.cfg:12: zookeeper.tikTime is not a ZooKeeper key; did you mean tickTime?",
        "zoo.cfg:14: peerType says observer, the server list says participant; the list counts",
    ]


def test_server_with_multiple_addresses(load: Loader) -> None:
    config, warnings = load(ENSEMBLE + "server.4=a:1:2|[::5]:3:4|b:5:6:observer;2181\n")
    assert warnings == []
    spec = config.peers[-1]
    assert (str(spec.quorum), str(spec.election)) == ("tcp://a:1|[::5]:3|b:5", "tcp://a:2|[::5]:4|b:6")
    line = config.quorum_config().text().splitlines()[-2]
    assert line == "server.4=a:1:2|[::5]:3:4|b:5:6:observer;0.0.0.0:2181"


@pytest.mark.parametrize(
    "places",
    ["a:1:2:observer|b:3:4:observer", "a:1:2:Observer|b:3:4", "a:1:2|b:3:4:observer", "a:1:2:observer|b:3:4:OBSERVER"],
)
def test_role_may_be_repeated_per_address(load: Loader, places: str) -> None:
    config, warnings = load(f"{ENSEMBLE}server.4={places};2181\n")
    assert warnings == []
    line = config.quorum_config().text().splitlines()[-2]
    assert line == "server.4=a:1:2|b:3:4:observer;0.0.0.0:2181"
    assert parse_member(4, f"{places};2181") == parse_member(4, line.partition("=")[2])


def test_loopback_client_address_conflicts_only_on_same_host(load: Loader, tmp_path: Path) -> None:
    """This setup is used when a proxy in front of each server accepts the clients."""
    lines = "".join(f"server.{n}=zoo{n}:2888:3888:participant;127.0.0.1:12181\n" for n in (1, 2, 3))
    limits = "dataDir={data}\ninitLimit=5\nsyncLimit=2\n"
    config, warnings = load(limits + lines)
    assert warnings == []
    assert {str(spec.client) for spec in config.peers} == {"tcp://127.0.0.1:12181"}
    message = "zoo.cfg: tcp://127.0.0.1:12181 is both client of peer 1 and client of peer 2; use distinct ports"
    assert refusal(load, limits + lines.replace("zoo2:2888:3888", "zoo1:2889:3889"), tmp_path) == message
    here = lines.replace("zoo1", "localhost").replace("zoo2:2888:3888", "127.0.0.1:2889:3889")
    assert refusal(load, limits + here, tmp_path) == message


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("tickTime=2s", "zoo.cfg:11: tickTime is '2s'; write a whole number"),
        ("autopurge.purgeInterval=often", "zoo.cfg:11: autopurge.purgeInterval is 'often'; write hours"),
        ("electionAlg=1", "zoo.cfg:11: electionAlg is 1; only 3 is supported"),
        ("ssl.ocsp=true", "zoo.cfg:11: ssl.ocsp enables a protection that is not supported; remove it"),
        (
            "server.four=zoo4:2888:3888",
            "zoo.cfg:11: server.four has no server or group id; expected a number after the dot",
        ),
        ("server.4=zoo4:2888", "zoo.cfg:11: server.4 is 'zoo4:2888'; write host:2888:"),
        ("server.4=zoo4:2888:3888:boss", "zoo.cfg:11: 'boss' is not a role; expected participant or observer"),
        ("server.4=zoo4:2888:99999", "zoo.cfg:11: 99999 is not a port; use 1 to 65535"),
        (
            "server.4=a:1:2:observer|b:1:2:participant",
            "zoo.cfg:11: server.4 is observer and participant; specify only one role",
        ),
        ("server.4=a:1:2:boss|b:1:2", "zoo.cfg:11: 'boss' is not a role; expected participant or observer"),
        ("server.4=a:1:2|zoo1:2888:2", "zoo.cfg: tcp://zoo1:2888 is both quorum of peer 1 and quorum of peer 4"),
        (
            "server.4=a:1:2;3;4;5",
            "zoo.cfg:11: server.4 is 'a:1:2;3;4;5'; write host:2888:3888[:observer][;2181[;2281]]",
        ),
        (
            "server.4=a:1:2;x:y;4",
            "zoo.cfg:11: server.4 is 'a:1:2;x:y;4'; write host:2888:3888[:observer][;2181[;2281]]",
        ),
        (
            "secureClientPort=2281",
            "zoo.cfg: a client port for TLS needs a key; specify its file in ssl.keyStore.location",
        ),
        ("ssl.keyStore.location=k", "zoo.cfg: client certificates need a CA to verify them; set the"),
        ("secureClientPortAddress=h", "zoo.cfg:11: secureClientPortAddress needs a secureClientPort; add"),
        ("server.4=zoo1:2888:3889", "zoo.cfg: tcp://zoo1:2888 is both quorum of peer 1 and quorum of peer 4"),
        ("server.4294967296=a:1:2", "zoo.cfg: peer id 4294967296 is out of range; use 0 to 2147483647"),
        ("group.1=1:2:9", "zoo.cfg: a group or weight refers to server 9, but there is no server.9; add or remove it"),
        ("group.1=1:2\ngroup.2=2", "zoo.cfg:12: server 2 is in two groups; only one is allowed"),
        ("group.1=1", "zoo.cfg: peer 2 has no group, but others do; assign a group to all participants or to none"),
        ("maxSessionTimeout=1", "zoo.cfg: the smallest session timeout (4000 ms) is above the largest (1 ms)"),
        ("tickTime=0", "zoo.cfg:11: tickTime is 0; it must be at least 1"),
        ("leader.maxTimeToWaitForEpoch=-2", "zoo.cfg:11: leader.maxTimeToWaitForEpoch is -2; it must be at least -1"),
        ("connection_throttle_tokens=-1", "zoo.cfg:11: connection_throttle_tokens is -1; it must be at least 0"),
        ("trioquorum.election_settle_ms=0", "zoo.cfg:11: trioquorum.election_settle_ms is 0; it must be at least 1"),
        (
            "fastleader.minNotificationInterval=9\nfastleader.maxNotificationInterval=8",
            "zoo.cfg:11: fastleader.minNotificationInterval is above fastleader.maxNotificationInterval; lower the min",
        ),
        ("DigestAuthenticationProvider.superDigest=s", "zoo.cfg:11: DigestAuthenticationProvider.superDigest is not "),
        ("DigestAuthenticationProvider.digestAlg=X", "zoo.cfg:11: DigestAuthenticationProvider.digestAlg is 'X'; use"),
        ("peerType=boss", "zoo.cfg:11: peerType is 'boss'; expected participant or observer"),
        ("clientPort=none", "zoo.cfg:11: clientPort is 'none'; write a whole number"),
        ("=3", "zoo.cfg:11: has no key before the ="),
        ("a=\\u12", "zoo.cfg:11: \\u is not followed by four hexadecimal digits"),
    ],
)
def test_invalid_value_is_reported(load: Loader, tmp_path: Path, line: str, message: str) -> None:
    assert refusal(load, f"{ENSEMBLE}{line}\n", tmp_path).startswith(message)


@pytest.mark.parametrize(
    ("key", "message"),
    [
        ("dataDir", "zoo.cfg: dataDir is missing; add dataDir=/var/lib/zookeeper"),
        ("initLimit", "zoo.cfg: initLimit is missing; add initLimit=10"),
        ("syncLimit", "zoo.cfg: syncLimit is missing; add syncLimit=10"),
    ],
)
def test_missing_key_is_reported(load: Loader, tmp_path: Path, key: str, message: str) -> None:
    without = "".join(line for line in ENSEMBLE.splitlines(True) if not line.startswith(key))
    assert refusal(load, without, tmp_path) == message


def test_missing_key_error_points_at_empty_or_misspelled_key(load: Loader, tmp_path: Path) -> None:
    spelt = ENSEMBLE.replace("dataDir", "datadir")
    assert refusal(load, spelt, tmp_path) == (
        "zoo.cfg:6: datadir is not a ZooKeeper key, and dataDir is missing; write dataDir"
    )
    empty = ENSEMBLE.replace("initLimit=10", "initLimit=")
    assert refusal(load, empty, tmp_path).startswith("zoo.cfg:4: initLimit is empty; give it a value")


def test_client_ports_must_match(load: Loader, tmp_path: Path) -> None:
    server, _ = load(ENSEMBLE, myid="2")
    assert server.client_addresses == (Address("tcp", "0.0.0.0", 2181),)
    assert "clientPort says tcp://0.0.0.0:2181, the server line says tcp://[::1]:2183; keep one of them" in refusal(
        load, ENSEMBLE, tmp_path, myid="3"
    )
    narrow, _ = load(ENSEMBLE + "clientPortAddress=127.0.0.1\n", myid="2")
    assert narrow.client_addresses == (Address("tcp", "127.0.0.1", 2181),)
    assert "clientPortAddress needs a clientPort" in refusal(
        load, ENSEMBLE.replace("clientPort=2181", "clientPortAddress=127.0.0.1"), tmp_path
    )
    assert "clientPort is missing" in refusal(load, "dataDir={data}\n", tmp_path)


def test_observers_require_ensemble(load: Loader, tmp_path: Path) -> None:
    text = "dataDir={data}\nserver.1=a:1:2;3\nserver.2=b:1:2:observer;3\n"
    assert "observers need an ensemble" in refusal(load, text, tmp_path)


@pytest.mark.parametrize(
    ("myid", "message"),
    [
        (None, "data/myid: is missing; create it with this server's id"),
        ("one", "data/myid: contains 'one'; expected this server's id"),
        ("9", "zoo.cfg: there is no server.9, but data/myid contains that id; correct one of them"),
    ],
)
def test_invalid_myid_is_rejected(load: Loader, tmp_path: Path, myid: str | None, message: str) -> None:
    assert refusal(load, ENSEMBLE, tmp_path, myid).startswith(message)


@pytest.mark.parametrize(
    ("text", "pairs"),
    [
        ("a=b", [("a", "b", 1)]),
        ("  a : b  ", [("a", "b", 1)]),
        ("a b", [("a", "b", 1)]),
        ("a", [("a", "", 1)]),
        ("a=b=c:d", [("a", "b=c:d", 1)]),
        ("a\\=b=c", [("a=b", "c", 1)]),
        ("a=one, \\\n   two\nb=3", [("a", "one, two", 1), ("b", "3", 3)]),
        ("a=x\\", [("a", "x", 1)]),
        ("a=x\\\\\nb=1", [("a", "x\\", 1), ("b", "1", 2)]),
        ("# a=1\n\n!b=2\nc=3", [("c", "3", 4)]),
        ("a=\\u0041\\t.", [("a", "A\t.", 1)]),
        ("a=1\r\nb=2\r\n", [("a", "1", 1), ("b", "2", 2)]),
    ],
)
def test_properties_format_is_parsed(text: str, pairs: list[tuple[str, str, int]]) -> None:
    assert [tuple(entry) for entry in read_properties(text, "f")] == [(k, v, f"f:{n}") for k, v, n in pairs]


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(("line", "problem"), [("c=\\u12", r"\\u is not followed"), ("=3", "has no key")])
def test_properties_error_has_its_line_number(newline: str, line: str, problem: str) -> None:
    with pytest.raises(ConfigError, match=f"^f:5: {problem}"):
        list(read_properties(newline.join(["# \\", "a=1\\", " 2", "", line]), "f"))


@given(st.dictionaries(st.text("abc.=: #!\\ é", min_size=1), st.text("xyz=:# \\\té"), max_size=5))
def test_escaped_properties_round_trip(properties: dict[str, str]) -> None:
    def escape(text: str) -> str:
        return "".join(
            f"\\{c}" if c in "\\=:#! " else "\\t" if c == "\t" else c if c.isascii() else f"\\u{ord(c):04x}"
            for c in text
        )

    text = "".join(f"{escape(key)}={escape(value)}\n" for key, value in properties.items())
    found = [(entry.key, entry.value) for entry in read_properties(text, "f")]
    assert found == [(key.strip(), value.strip()) for key, value in properties.items()]


@pytest.mark.slow
@given(st.text())
def test_arbitrary_text_parses_or_raises_config_error(text: str) -> None:
    seen: list[str] = []
    try:
        seen = [entry.key for entry in read_properties(text, "f")]
    except ConfigError as error:
        seen = [str(error)]
    assert all(line.strip() == line for line in seen)


def test_standalone_server_has_admin_port(tmp_path: Path) -> None:
    file = tmp_path / "zoo.cfg"
    file.write_text(f"dataDir={tmp_path}\nclientPort=2181\nadmin.serverPort=9\n")
    server, warnings = load_zoo_cfg(file)
    assert warnings == []
    port = build_admin_settings(server)
    assert port is not None
    assert (port.host, port.port) == ("127.0.0.1", 9)


@pytest.mark.parametrize(
    ("lines", "address", "warned"),
    [
        ("className={}\nmetricsProvider.httpPort=7000", "http://0.0.0.0:7000", 0),
        ("className={}\nmetricsProvider.httpPort=7000\nmetricsProvider.httpHost=::1", "http://[::1]:7000", 0),
        ("className={}\nmetricsProvider.httpPort=7000\nmetricsProvider.exportJvmInfo=true", "http://0.0.0.0:7000", 1),
        ("className={}", "http://0.0.0.0:7000", 0),
        ("className={}\nmetricsProvider.httpHost=10.0.0.1", "http://10.0.0.1:7000", 0),
        ("className={}\nmetricsProvider.httpsPort=7443", None, 2),
        ("className={}\nmetricsProvider.httpPort=-1", None, 2),
        ("className=org.example.Own\nmetricsProvider.httpPort=7000", None, 2),
    ],
)
def test_prometheus_provider_sets_metrics_address(load: Loader, lines: str, address: str | None, warned: int) -> None:
    provider = "org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider"
    server, warnings = load(f"{ENSEMBLE}metricsProvider.{lines.format(provider)}\n")
    assert (None if server.metrics is None else str(server.metrics)) == address
    assert len(warnings) == warned


def test_large_server_ids(load: Loader) -> None:
    """Such ids are derived from addresses or host names. ZooKeeper also rejects ids such as 255 with extended types."""
    text = "dataDir={data}\ninitLimit=10\nsyncLimit=5\n" + "".join(f"server.{i}=a{i}:1:2\n" for i in (1, 255, 1003))
    assert [spec.id for spec in load(text)[0].peers] == [1, 255, 1003]
    with pytest.raises(ConfigError, match="sessions of peer 255 would be mistaken for TTLs"):
        load(text + "extendedTypesEnabled=true\n")


# ----------------------------------------------------------------------------------------------------------------------
# ``dynamicConfigFile`` after a change of members.


class FromZooCfg(Ensemble):
    """An ensemble in which each peer has a zoo.cfg and a dynamic configuration file."""

    def lay_out(self) -> None:
        listed = "".join(
            f"server.{i}=127.0.0.1:{self.quorum_ports[i]}:{self.election_ports[i]}:participant;127.0.0.1:{self.ports[i]}\n"
            for i in self.ids
        )
        for i in self.ids:
            folder = self.data_dir(i)
            folder.mkdir()
            (folder / "myid").write_text(str(i))
            (folder / "members").write_text(listed)
            (folder / "zoo.cfg").write_text(
                f"tickTime=500\ninitLimit=10\nsyncLimit=5\nreconfigEnabled=true\ndataDir={folder}\n"
                f"DigestAuthenticationProvider.superDigest={digest_id(b'super:pw')}\n"
                f"dynamicConfigFile={folder / 'members'}\n"
            )

    def program(self, i: int) -> list[str]:
        code = (
            "import sys; from trioquorum.cli import main; "
            f"sys.argv[1:] = ['serve', '--config', {str(self.data_dir(i) / 'zoo.cfg')!r}, '--log-json']; main()"
        )
        return ["-c", code]


@pytest.mark.realtime
@pytest.mark.long
def test_removed_member_is_dropped_from_config_files(tmp_path: Path) -> None:
    with FromZooCfg(tmp_path) as ensemble:
        ensemble.lay_out()
        ensemble.start().wait_serving()
        client: KazooClient = ensemble.client(1)
        client.add_auth("digest", "super:pw")
        client.reconfig(joining=None, leaving="3", new_members=None)
        client.stop()
        client.close()
        for i in (1, 2):
            file = ensemble.data_dir(i) / "zoo.cfg"
            wait_until("the file has two members", lambda file=file: len(load_zoo_cfg(file)[0].peers) == 2)
            assert load_zoo_cfg(file)[0].config_version > 0


# ----------------------------------------------------------------------------------------------------------------------
# Limits that depend on the longest request follow ``jute.maxbuffer``.


@pytest.mark.parametrize("longest", [50 << 20, 100 << 20, REQUEST_BYTES_MAX])
def test_internal_limits_fit_largest_client_request(longest: int) -> None:
    limits = Limits(client_frame_bytes_max=longest)
    assert limits.txn_bytes_max > longest
    assert limits.link_frame_bytes_max > limits.txn_bytes_max
    for queue in (limits.learner_queue_bytes_max, limits.observer_master_bytes_max):
        assert limits.queue_limit_for_max_frames(queue) >= 2 * limits.link_frame_bytes_max


def test_queue_limit_is_unchanged_for_default_frame_size() -> None:
    assert Limits().queue_limit_for_max_frames(1000) == 1000
    assert Limits(client_frame_bytes_max=1000).queue_limit_for_max_frames(1000) == 1000
