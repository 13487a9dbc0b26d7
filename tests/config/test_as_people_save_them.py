"""Configuration files as people, container images, charts and operators write them."""

from collections.abc import Callable
from pathlib import Path

import pytest

from trioquorum.config import FOUR_LETTER_WORDS, ServerConfig, load_peers_toml
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.errors import ConfigError
from trioquorum.server.admin.settings import read_token

# ----------------------------------------------------------------------------------------------------------------------
# Files that ZooKeeper takes without harm are taken; what can be read in two ways is named with its line.

MARK = b"\xef\xbb\xbf"
PEER = '[[peer]]\nid = 1\nquorum = "tcp://h:1"\nelection = "tcp://h:2"\n'
ENSEMBLE = "initLimit=5\nsyncLimit=5\n" + "".join(f"server.{sid}=zoo{sid}:2888:3888\n" for sid in (1, 2, 3))

Load = Callable[..., tuple[ServerConfig, list[str]]]


@pytest.fixture
def load(tmp_path: Path) -> Load:
    """Return a function that loads a zoo.cfg for server 1, prefixed with a data directory and a client port."""
    data = tmp_path / "data"
    data.mkdir()
    (data / "myid").write_text("1\n")

    def write_and_load(more: str | bytes, *overrides: str) -> tuple[ServerConfig, list[str]]:
        lines = more if isinstance(more, bytes) else more.encode()
        path = tmp_path / "zoo.cfg"
        path.write_bytes(f"dataDir={data}\nclientPort=2181\n".encode() + lines)
        server, warnings = load_zoo_cfg(path, overrides)
        return server, [line.replace(f"{tmp_path}/", "") for line in warnings]

    return write_and_load


def refusal(load: Load, tmp_path: Path, more: str) -> str:
    with pytest.raises(ConfigError) as caught:
        load(more)
    return str(caught.value).replace(f"{tmp_path}/", "")


# -- Encodings ---------------------------------------------------------------------------------------------------------


def test_byte_order_mark_is_ignored(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    (data / "myid").write_bytes(MARK + b"1\r\n")
    token = tmp_path / "token"
    token.write_bytes(MARK + b"correct-horse\n")
    assert read_token(token) == "correct-horse"
    toml = tmp_path / "peers.toml"
    toml.write_bytes(MARK + PEER.encode())
    assert load_peers_toml(toml, 1, data).my_id == 1
    jaas = tmp_path / "jaas.conf"
    jaas.write_bytes(MARK + b'Server { org.x.DigestLoginModule required user_bob="secret"; };')
    jaas.chmod(0o600)
    cfg = tmp_path / "zoo.cfg"
    text = f"tickTime=1234\ndataDir={data}\nclientPort=1\n{ENSEMBLE}java.security.auth.login.config={jaas}\n"
    cfg.write_bytes(MARK + text.encode())
    server, warnings = load_zoo_cfg(cfg)
    assert (server.tick_time_ms, server.my_id, len(warnings)) == (1234, 1, 1)
    assert f"{cfg}:9: java.security.auth.login.config counts here" in warnings[0]
    assert server.auth.sasl_users == {"bob": "secret"}


@pytest.mark.parametrize("encoding", ["latin-1", "gbk"])
def test_comments_in_legacy_encoding_are_accepted(load: Load, encoding: str) -> None:
    comment = {"latin-1": "# für alle", "gbk": "# 服务器"}[encoding]
    server, warnings = load(f"{comment}\ntickTime=1234\n".encode(encoding))
    assert (server.tick_time_ms, warnings) == (1234, [])


@pytest.mark.parametrize("line", ["oraclePath=/für", "sslQuorum\xa0=true"])
def test_latin_1_entry_is_rejected(load: Load, line: str) -> None:
    with pytest.raises(ConfigError, match=r"zoo.cfg:4: is not UTF-8 text; save the file as UTF-8"):
        load(f"# für alle\n{line}\n".encode("latin-1"))


@pytest.mark.parametrize("line", ['JVMFLAGS="-Dpassword=sécret"', "[ -f /für ] && . /für"])
def test_latin_1_in_a_script_is_rejected_only_where_it_matters(load: Load, tmp_path: Path, line: str) -> None:
    harmless = "# für alle\necho für\n"
    (tmp_path / "java.env").write_bytes(harmless.encode("latin-1"))
    assert load("")[1] == []
    (tmp_path / "java.env").write_bytes(f"{harmless}{line}\n".encode("latin-1"))
    with pytest.raises(ConfigError, match=r"java.env:3: is not UTF-8 text"):
        load("")


def test_script_with_only_carriage_returns_is_rejected(load: Load, tmp_path: Path) -> None:
    (tmp_path / "java.env").write_bytes(b"# comment\rJVMFLAGS=-Dzookeeper.enforceQuota=true\r")
    assert "only a carriage return" in refusal(load, tmp_path, "")


def test_utf_16_file_is_rejected(tmp_path: Path) -> None:
    for name, read in {
        "zoo.cfg": load_zoo_cfg,
        "token": read_token,
        "peers.toml": lambda f: load_peers_toml(f, 1),
    }.items():
        file = tmp_path / name
        file.write_bytes("dataDir=/x\n".encode("utf-16"))
        with pytest.raises(ConfigError, match=rf"{name}: has NUL bytes, as UTF-16 does; save it as UTF-8"):
            read(file)


# -- myid --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("text", ["1\n1\n", "1\n# zoo1\n", "+1", "01", "1", "\n 1 \r\n", "1\r\n2\r\n"])
def test_only_first_line_of_myid_is_read(load: Load, tmp_path: Path, text: str) -> None:
    (tmp_path / "data" / "myid").write_text(text)
    assert load(ENSEMBLE)[0].my_id == 1


@pytest.mark.parametrize("text", ["", "one", '"1"', "1 2", "-1", "1.0"])
def test_non_numeric_myid_is_rejected(load: Load, tmp_path: Path, text: str) -> None:
    (tmp_path / "data" / "myid").write_text(text)
    assert refusal(load, tmp_path, ENSEMBLE) == f"data/myid: contains {text!r}; expected this server's id"


# -- The whitelist -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "words", "named"),
    [
        ("srvr, mntr, ruok, sync", {"srvr", "mntr", "ruok"}, "'sync'"),
        ("ruok,reqs,kill", {"srvr", "ruok"}, "'kill', 'reqs'"),
        ("ruok,lead,all", {"srvr", "ruok"}, "'all', 'lead'"),
        ("RUOK,STAT", {"srvr"}, "'RUOK', 'STAT'"),
        ("ruok stat", {"srvr"}, "'ruok stat'"),
        ("ruok;stat", {"srvr"}, "'ruok;stat'"),
        ('"*"', {"srvr"}, "'\"*\"'"),
        ("* # all", {"srvr"}, "'* # all'"),
        ("*,", FOUR_LETTER_WORDS, None),
        ("ruok,", {"srvr", "ruok"}, None),
        ("", {"srvr"}, None),
    ],
)
def test_whitelist_warns_about_unknown_words(load: Load, text: str, words: set[str], named: str | None) -> None:
    server, warnings = load(f"4lw.commands.whitelist={text}\n")
    assert server.four_letter_words == words
    message = f"zoo.cfg:3: 4lw.commands.whitelist has {named}, which is not a four-letter word and allows nothing"
    assert [line.partition("; write")[0] for line in warnings] == ([] if named is None else [message])


# -- Values ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "key",
    ["admin.serverPort", "maxCnxns", "snapshot.trust.empty", "ssl.keyStore.location", "superUser", "skipACL"],
)
def test_empty_value_is_unset_where_zookeeper_uses_its_default(load: Load, key: str) -> None:
    without, _ = load("")
    server, warnings = load(f"{key}=\n")
    assert server == without
    assert warnings == [f"zoo.cfg:3: {key} is empty; it counts as not set"]


@pytest.mark.parametrize(
    ("line", "same"),
    [
        ("maxClientCnxns=-1", "maxClientCnxns=0"),
        ("maxCnxns=-1", "maxCnxns=0"),
        ("secureClientPort=0", ""),
        ("cnxTimeout=0", ""),
        ("preAllocSize=-1", "preAllocSize=0"),
        ("autopurge.purgeInterval=-1", "autopurge.purgeInterval=0"),
        ("server.1=h:1:2;", "server.1=h:1:2"),
    ],
)
def test_alternative_spellings_are_equivalent(load: Load, line: str, same: str) -> None:
    assert load(f"{line}\n") == load(f"{same}\n")


@pytest.mark.parametrize(("line", "least"), [("autopurge.snapRetainCount=0", 3), ("globalOutstandingLimit=0", 1)])
def test_value_below_minimum_is_clamped_with_warning(load: Load, line: str, least: int) -> None:
    key = line.partition("=")[0]
    server, warnings = load(f"{line}\n")
    assert server == load(f"{key}={least}\n")[0]
    assert warnings == [f"zoo.cfg:3: {key} is 0; using the minimum, {least}"]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("tickTime=2000  # checked", "tickTime is '2000  # checked'; write a whole number; a comment needs a line of"),
        ('tickTime="2000"', "tickTime is '\"2000\"'; write a whole number, without quotes"),
        ("tickTime=${TICK}", "tickTime is '${TICK}'; write a whole number; a template was not filled in"),
        ("server.1=h:1:2 # me", "server.1 is 'h:1:2 # me'; write host:2888:3888[:observer][;2181[;2281]]; a comment"),
        (
            "dataLogDir=/nowhere # logs",
            "dataLogDir is '/nowhere # logs'; write only the directory; a comment needs a line",
        ),
        ("dataLogDir='/nowhere'", "dataLogDir is \"'/nowhere'\"; write only the directory, without quotes"),
    ],
)
def test_extra_text_around_value_is_reported(load: Load, tmp_path: Path, line: str, message: str) -> None:
    assert refusal(load, tmp_path, f"{line}\n").startswith(f"zoo.cfg:3: {message}")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('admin.enableServer="false"', "'\"false\"'; write true or false, without quotes; ZooKeeper reads it as true"),
        ("leaderServes=on", "'on'; write yes or no; ZooKeeper reads it as yes"),
        ("forceSync=0", "'0'; write yes or no; ZooKeeper reads it as yes"),
        (
            "snapCount=10k",
            "'10k'; write a whole number without a unit, as in 10240 for bytes; ZooKeeper uses its default",
        ),
        ("snapshotSizeFactor=half", "'half'; write a number; ZooKeeper uses its default"),
    ],
)
def test_value_ignored_by_zookeeper_is_ignored_with_warning(load: Load, line: str, message: str) -> None:
    server, warnings = load(f"{line}\n")
    key = line.partition("=")[0]
    assert warnings == [f"zoo.cfg:3: {key} is {message}, and so does this server"]
    assert server == load("admin.enableServer=true\n" if key == "admin.enableServer" else "")[0]


# -- Lines that contradict each other ----------------------------------------------------------------------------------


def test_conflicting_server_lines_are_rejected(load: Load, tmp_path: Path) -> None:
    text = "server.1=zoo1:2888:3888\nserver.1=zoo2:2888:3888\n"
    message = (
        "zoo.cfg:4: server.1 is zoo2:2888:3888, but zoo.cfg:3 says zoo1:2888:3888; use distinct numbers, or "
        "remove one line"
    )
    assert refusal(load, tmp_path, text) == message
    assert refusal(load, tmp_path, text.replace("\nserver.1", "\nserver.01")) == message.replace(
        "4: server.1", "4: server.01"
    )


def test_duplicate_key_warns(load: Load) -> None:
    assert load("server.1=h:1:2\nserver.1=h:1:2\n")[1] == [
        "zoo.cfg:4: server.1 is already set in zoo.cfg:3; remove one line"
    ]
    server, warnings = load("tickTime=1000\ntickTime=3000\n")
    assert server.tick_time_ms == 3000
    assert warnings == ["zoo.cfg:4: tickTime is 3000, which counts, but zoo.cfg:3 says 1000; remove one line"]
    assert load("tickTime=1000\n", "tickTime=3000") == (server, [])


def test_data_log_dir_may_be_symlink_to_data_dir(load: Load, tmp_path: Path) -> None:
    (tmp_path / "logs").symlink_to(tmp_path / "data")
    server, _ = load(f"dataLogDir={tmp_path}/logs\n")
    assert server.data_log_dir == server.data_dir


def test_missing_data_dir_is_rejected_without_autocreate(load: Load, tmp_path: Path) -> None:
    assert refusal(load, tmp_path, "datadir.autocreate=false\n") == (
        "zoo.cfg:3: there is no data/version-2, and datadir.autocreate=false forbids creating it; mount its disk, or "
        "create it"
    )
    (tmp_path / "data" / "version-2").mkdir()
    assert load("datadir.autocreate=false\n")[1] == []
    (tmp_path / "logs").mkdir()
    with_logs = f"datadir.autocreate=false\ndataLogDir={tmp_path}/logs\n"
    assert "there is no logs/version-2, and datadir.autocreate=false" in refusal(load, tmp_path, with_logs)
    (tmp_path / "logs" / "version-2").mkdir()
    assert load(with_logs)[1] == []


def test_wildcard_address_of_other_server_warns(load: Load) -> None:
    own = ENSEMBLE.replace("zoo1", "0.0.0.0")
    assert load(own)[1] == load(own + "reconfigEnabled=true\n")[1] == []
    (warning,) = load(ENSEMBLE.replace("zoo2", "0.0.0.0"))[1]
    assert warning == (
        "zoo.cfg:6: server.2 is at 0.0.0.0, which is each caller's own host, and this is another server; write the "
        "address where others reach it"
    )


# -- peers.toml --------------------------------------------------------------------------------------------------------


def test_role_is_case_insensitive(tmp_path: Path) -> None:
    file = tmp_path / "peers.toml"
    voter = PEER.replace("id = 1", "id = 2").replace("h:", "h2:")
    file.write_text(voter + PEER + 'role = "OBSERVER"\n')
    me = load_peers_toml(file, 1, tmp_path).me
    assert me is not None
    assert me.role == "observer"
    file.write_text(PEER + 'role = "boss"\n')
    with pytest.raises(ConfigError, match=r"peers.toml: peer 1: role is 'boss'; write participant, .* or observer"):
        load_peers_toml(file, 1, tmp_path)


@pytest.mark.parametrize(
    ("table", "message"),
    [
        (
            '[ensemble]\nsnapshot_compression = "zip"\n',
            "ensemble.snapshot_compression: 'zip'; write \"\", gz or snappy",
        ),
        ('[tls]\nkey_file = "k"\nclient_auth = "must"\n', "tls.client_auth: 'must'; write need, none or want"),
    ],
)
def test_invalid_choice_error_lists_valid_values(tmp_path: Path, table: str, message: str) -> None:
    file = tmp_path / "peers.toml"
    file.write_text(table + PEER)
    with pytest.raises(ConfigError) as caught:
        load_peers_toml(file, 1, tmp_path)
    assert str(caught.value) == f"{file}: {message}"


# ----------------------------------------------------------------------------------------------------------------------
# Files as images of containers, charts and operators write them are read, and start what they ask for.

PROVIDER = "metricsProvider.className=org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider"

IMAGE = """
dataDir={dir}/data
dataLogDir={dir}/datalog
tickTime=2000
initLimit=5
syncLimit=2
autopurge.snapRetainCount=3
autopurge.purgeInterval=0
maxClientCnxns=60
standaloneEnabled=true
admin.enableServer=true
"""

CHART = f"""
tickTime=2000
initLimit=10
syncLimit=5
dataDir={{dir}}/data
clientPort=2181
maxClientCnxns=60
maxSessionTimeout=40000
preAllocSize=65536
snapCount=100000
maxCnxns=0
autopurge.snapRetainCount=3
autopurge.purgeInterval=0
quorumListenOnAllIPs=false
reconfigEnabled=false
4lw.commands.whitelist=srvr, mntr, ruok
admin.serverPort=8080
admin.enableServer=true
{PROVIDER}
metricsProvider.httpPort=9141
metricsProvider.exportJvmInfo=true
server.1=zk-0.zk-headless.default.svc.cluster.local:2888:3888;2181
server.2=zk-1.zk-headless.default.svc.cluster.local:2888:3888;2181
server.3=zk-2.zk-headless.default.svc.cluster.local:2888:3888;2181
"""

OPERATOR = f"""
4lw.commands.whitelist=cons, envi, conf, crst, srvr, stat, mntr, ruok
dataDir={{dir}}/data
standaloneEnabled=false
reconfigEnabled=true
skipACL=yes
{PROVIDER}
metricsProvider.httpPort=7000
metricsProvider.exportJvmInfo=true
initLimit=10
syncLimit=2
tickTime=2000
globalOutstandingLimit=1000
snapSizeLimitInKb=4194304
commitLogCount=500
minSessionTimeout=4000
quorumListenOnAllIPs=false
admin.serverPort=8080
dynamicConfigFile={{dir}}/zoo.cfg.dynamic
"""


def load_distributed(tmp_path: Path, text: str) -> tuple[ServerConfig, list[str]]:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "myid").write_text("1\n")
    (tmp_path / "zoo.cfg.dynamic").write_text("server.1=zk-0.zk:2888:3888:participant;0.0.0.0:2181\n")
    (tmp_path / "zoo.cfg").write_text(text.replace("{dir}", str(tmp_path)))
    return load_zoo_cfg(tmp_path / "zoo.cfg")


@pytest.mark.parametrize("servers", ["server.1=localhost:2888:3888;2181", "clientPort=2181"])
def test_official_image_standalone_config(tmp_path: Path, servers: str) -> None:
    config, warnings = load_distributed(tmp_path, IMAGE + servers)
    assert warnings == []
    assert (config.my_id, config.peers, config.admin) == (0, (), "http://127.0.0.1:8080")
    assert [str(address) for address in config.client_addresses] == ["tcp://0.0.0.0:2181"]
    assert config.data_log_dir == tmp_path / "datalog"


def test_official_image_ensemble_config(tmp_path: Path) -> None:
    others = "server.2=zoo2:2888:3888;2181\nserver.3=zoo3:2888:3888;2181\n"
    config, warnings = load_distributed(tmp_path, f"{IMAGE}server.1=0.0.0.0:2888:3888;2181\n{others}")
    assert warnings == []
    assert [spec.id for spec in config.peers] == [1, 2, 3]


@pytest.mark.parametrize(("text", "metrics"), [(CHART, 9141), (OPERATOR, 7000)])
def test_helm_chart_and_operator_configs_with_prometheus(tmp_path: Path, text: str, metrics: int) -> None:
    config, warnings = load_distributed(tmp_path, text)
    assert ["exportJvmInfo" in line for line in warnings] == [True]
    assert str(config.metrics) == f"http://0.0.0.0:{metrics}"
    assert config.me is not None
    assert config.me.admin == "http://127.0.0.1:8080"
    assert {"srvr", "mntr", "ruok"} <= config.four_letter_words
