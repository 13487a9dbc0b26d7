"""The effective settings, and startup warnings about settings that are valid but probably unintended."""

import os
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from tests.config.kit import THREE, write_files
from trioquorum import config
from trioquorum.config import AuthSettings, Limits, PeerSpec, ServerConfig, Settings, Throttles, TlsSettings, standalone
from trioquorum.config.report import config_warnings, effective_values
from trioquorum.config.security import PeerSaslSettings, PeerTlsSettings
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg, setting_sources_in_zoo_cfg
from trioquorum.transport import Address

DIGEST = "super:gG7s8t3oDEtIqF6DM9LlI/R+9Ss="


def written_config(tmp_path: Path, **changes: object) -> ServerConfig:
    return msgspec.structs.replace(standalone(tmp_path / "data"), **changes)


def test_config_types_are_importable_from_one_module(tmp_path: Path) -> None:
    tls = TlsSettings(key_file=Path("key.pem"))
    whole = written_config(
        tmp_path, limits=Limits(connections_max=5), throttles=Throttles(), auth=AuthSettings(), tls=tls
    )
    assert whole.limits.connections_max == 5


@pytest.mark.parametrize(
    ("changes", "expected"),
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
            ["a TLS key is configured, but no client port uses it"],
        ),
        ({"tls": TlsSettings(key_file="k", client_auth="none", port_unification=True)}, []),
        ({"tls": TlsSettings(key_file="k", client_auth="none", port_unification=True, crl=True)}, ["tls.crl"]),
        ({"tls": TlsSettings(key_file="k", trust_file="t", port_unification=True, crl=True)}, []),
        (
            {"auth": AuthSettings(kerberos_without_host=True, kerberos_without_realm=True)},
            ["kerberos_without_host", "kerberos_without_realm"],
        ),
        ({"auth": AuthSettings(kerberos_keytab="k", kerberos_without_realm=True)}, []),
        ({"local_sessions_upgrading": True}, ["local_sessions_upgrading"]),
        ({"local_sessions_upgrading": True, "local_sessions": True}, []),
        ({"auth": AuthSettings(x509_super_user="CN=a", sasl_super_users=frozenset("a"))}, ["x509_super", "sasl_super"]),
        ({"auth": AuthSettings(sasl_users={"ann": "p"}, sasl_super_users=frozenset(["ann"]))}, []),
        (
            {"auth": AuthSettings(sasl_users={"ann": "p"}, sasl_super_users=frozenset(["ann", "admin"]))},
            ["sasl_super_users (superUser) names admin, but"],
        ),
        ({"limits": Limits(memory_bytes_max=1500)}, ["limits.memory_bytes_max is only 1500 bytes"]),
        ({"limits": Limits(memory_bytes_max=0)}, []),
        ({"limits": Limits(memory_bytes_max=1_500_000_000)}, []),
    ],
)
def test_ineffective_security_settings_warn(tmp_path: Path, changes: dict[str, object], expected: list[str]) -> None:
    found = list(config_warnings(written_config(tmp_path, **changes)))
    assert len(found) == len(expected)
    assert all(line.startswith(start) for line, start in zip(found, expected, strict=True))


def test_peer_ignoring_standalone_data_dir_warns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "peers.toml"
    file.write_text(THREE)

    def report_lines(data_dir: Path | None = None) -> list[str]:
        return [
            line
            for line in config_warnings(config.load_peers_toml(file, 1, data_dir))
            if "of a standalone server" in line
        ]

    assert report_lines() == []
    alone = standalone().data_dir
    (alone / "version-2").mkdir(parents=True)
    assert f"one peer is started with --data-dir {alone}" in report_lines()[0]
    assert report_lines(alone) == []
    Path("trioquorum-data", "peer1", "version-2").mkdir(parents=True)
    assert report_lines() == []


def test_ensemble_without_client_port_warns(tmp_path: Path) -> None:
    """Files for ZooKeeper 3.4 list the servers without client ports."""
    (tmp_path / "myid").write_text("1")
    lines = "".join(f"server.{n}=zoo{n}:2888:3888\n" for n in (1, 2, 3))
    reports = {}
    for more in ("", "clientPort=2181\n", "server.4=zoo4:2888:3888;2181\n"):
        (tmp_path / "zoo.cfg").write_text(f"dataDir={tmp_path}\ninitLimit=5\nsyncLimit=2\n{lines}{more}")
        reports[more] = [
            line for line in config_warnings(load_zoo_cfg(tmp_path / "zoo.cfg")[0]) if "no client can connect" in line
        ]
    assert [len(found) for found in reports.values()] == [1, 0, 0]
    assert "add ;2181 to each server line, or clientPort=2181" in reports[""][0]


def test_local_session_and_super_digest_settings_exist() -> None:
    assert {"local_sessions", "local_sessions_upgrading", "super_digest"} <= set(Settings.__struct_fields__)


def test_world_readable_files_warn(tmp_path: Path) -> None:
    server = written_config(
        tmp_path, tls=TlsSettings(key_file=str(tmp_path / "key"), client_auth="none", port_unification=True)
    )
    for name in ("key", "token", "peers.toml"):
        (tmp_path / name).write_text("secret")
        (tmp_path / name).chmod(0o644)
    (tmp_path / "data" / "version-2").mkdir(parents=True)
    for folder in (tmp_path / "data" / "version-2", tmp_path / "data"):
        folder.chmod(0o755)
    found = list(config_warnings(server, tmp_path / "peers.toml", [tmp_path / "token"]))
    assert [line.partition(" can be read")[0] for line in found] == [
        str(tmp_path / name) for name in ("data", "key", "token")
    ]
    with_secret = msgspec.structs.replace(server, super_digest=DIGEST)
    assert list(config_warnings(with_secret, tmp_path / "peers.toml"))[-1].endswith(f"chmod 600 {tmp_path}/peers.toml")
    peers = PeerTlsSettings(key_file=str(tmp_path / "a key"), trust_file="ca")
    (tmp_path / "a key").touch()
    (tmp_path / "a key").chmod(0o644)
    assert f"chmod 600 '{tmp_path}/a key'" in "".join(config_warnings(msgspec.structs.replace(server, peer_tls=peers)))
    (tmp_path / "data").chmod(0o700)
    (tmp_path / "key").chmod(0o640)
    assert list(config_warnings(server)) == []


def test_world_readable_config_warns_only_with_sasl_passwords(tmp_path: Path) -> None:
    server = written_config(tmp_path, auth=AuthSettings(sasl_users={"ann": "a secret"}))
    for text, expected in (('[auth.sasl_users]\nann = "a secret"\n', 1), ("clientPort=2181\n", 0)):
        (tmp_path / "file").write_text(text)
        (tmp_path / "file").chmod(0o644)
        assert len(list(config_warnings(server, tmp_path / "file"))) == expected


@pytest.mark.parametrize("key", ["ssl.keyStore.password", "DigestAuthenticationProvider.superDigest"])
@pytest.mark.parametrize(
    ("file", "line", "named"),
    [
        ("zoo.cfg", "{key}={value}", ["zoo.cfg"]),
        ("zookeeper-env.sh", "SERVER_JVMFLAGS=-Dzookeeper.{key}={value}", ["zookeeper-env.sh"]),
        ("java.env", "JVMFLAGS=-Dzookeeper.{key}={value}", ["java.env"]),
        ("java.env", "JVMFLAGS=-Dzookeeper.{key}=$SECRET", []),
    ],
)
def test_warning_names_the_file_that_holds_the_secret(tmp_path: Path, key, file, line, named) -> None:
    zoo_cfg = tmp_path / "zoo.cfg"
    zoo_cfg.write_text(
        f"dataDir={tmp_path}/data\nsecureClientPort=2281\nssl.clientAuth=none\nssl.keyStore.location=k.pem\n"
    )
    with (tmp_path / file).open("a") as stream:
        print(line.format(key=key, value=DIGEST), file=stream)
    for each in (zoo_cfg, tmp_path / file):
        each.chmod(0o644)
    server, warnings = load_zoo_cfg(zoo_cfg, environment={} if named else {"SECRET": DIGEST})
    found = [line.split()[0] for line in (*warnings, *config_warnings(server, zoo_cfg)) if "holds a secret" in line]
    assert found == [str(tmp_path / name) for name in named]


def test_deleted_config_file_is_not_read_again(tmp_path: Path) -> None:
    """A program may load a temporary file with passwords, delete it, and only then start its server."""
    server = written_config(tmp_path, auth=AuthSettings(sasl_users={"ann": "a secret"}))
    assert list(config_warnings(server, tmp_path / "deleted.toml")) == []


@pytest.mark.parametrize(
    ("host", "changes", "expected"),
    [
        ("10.0.0.1", {}, True),
        ("127.0.0.1", {}, False),
        ("10.0.0.1", {"peer_sasl": PeerSaslSettings(users={"peer": "p"}, user="peer", password="p")}, False),
    ],
)
def test_unauthenticated_peer_ports_warn(tmp_path: Path, host: str, changes: dict[str, object], expected: bool) -> None:
    peers = tuple(
        PeerSpec(id=i, quorum=Address("tcp", host, 2888 + i), election=Address("tcp", host, 3888 + i)) for i in (1, 2)
    )
    found = list(config_warnings(written_config(tmp_path, my_id=1, peers=peers, **changes)))
    assert [line.startswith(f"tcp://{host}:2889 and tcp://{host}:3889 accept") for line in found] == [True] * expected


@pytest.mark.parametrize(
    ("hosts", "admin_host", "warns"),
    [
        (("10.0.0.1", "10.0.0.2"), "10.0.0.1", True),
        (("127.0.0.1", "127.0.0.1"), "127.0.0.1", True),
        (("10.0.0.1", "10.0.0.2"), "127.0.0.1", False),
        (("10.0.0.1", "10.0.0.2"), "0.0.0.0", False),
    ],
)
def test_repeated_admin_address_warns(tmp_path, hosts, admin_host, warns):
    admin = f"http://{admin_host}:8081"
    peers = tuple(
        PeerSpec(id=i, quorum=Address("tcp", host, 2888 + i), election=Address("tcp", host, 3888 + i), admin=admin)
        for i, host in enumerate(hosts, 1)
    )
    found = "\n".join(config_warnings(written_config(tmp_path, my_id=1, peers=peers)))
    assert (f"{admin} is the admin address of peers 1 and 2" in found) == warns


PROMETHEUS = "metricsProvider.className=org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider"


@pytest.mark.parametrize("members", ["", "server.1=127.0.0.1:2881:3881\nserver.2=127.0.0.1:2882:3882\n"])
@pytest.mark.parametrize(
    ("lines", "name", "value"),
    [
        (["admin.enableServer=true"], "admin", "http://127.0.0.1:8080"),
        (["admin.enableServer=false"], "admin", "none"),
        (["admin.serverPort=9090", "admin.enableServer=false"], "admin", "none"),
        (["admin.serverPort=9090"], "admin", "http://127.0.0.1:9090"),
        (["admin.serverPort=9090", "admin.serverAddress=0.0.0.0"], "admin_host", "0.0.0.0"),
        (["admin.snapshot.enabled=false"], "admin_snapshots.enabled", "false"),
        (["admin.restore.enabled=false"], "admin_snapshots.restores", "false"),
        (["admin.rateLimiterIntervalInMS=5"], "admin_snapshots.interval_ms", "5"),
        ([PROMETHEUS], "metrics.port", "7000"),
        ([PROMETHEUS, "metricsProvider.httpPort=7001"], "metrics.port", "7001"),
        ([PROMETHEUS, "metricsProvider.httpHost=127.0.0.2"], "metrics.host", "127.0.0.2"),
    ],
)
def test_admin_settings_are_shown_with_the_key_that_sets_them(tmp_path, members, lines, name, value):
    path = write_files(tmp_path, members, static="\n".join(["clientPort=2181", *lines, ""]))
    shown = {each.name: each for each in effective_values(load_zoo_cfg(path)[0], setting_sources_in_zoo_cfg(path))}
    assert (shown[name].value, shown[name].source.split()[-1]) == (value, lines[-1].partition("=")[0])


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="needs named pipes")
def test_named_pipe_is_not_read_again(tmp_path: Path) -> None:
    """A second read would wait for a writer that has finished."""
    server = written_config(tmp_path, auth=AuthSettings(sasl_users={"ann": "a secret"}))
    os.mkfifo(tmp_path / "pipe.toml")
    (tmp_path / "pipe.toml").chmod(0o644)
    with ThreadPoolExecutor(1) as pool:
        warnings = pool.submit(list, config_warnings(server, tmp_path / "pipe.toml"))
        while not wait([warnings], timeout=0.1).done:
            with suppress(OSError):  # End a second read, if there is one, so that the test fails instead of hanging.
                os.close(os.open(tmp_path / "pipe.toml", os.O_WRONLY | os.O_NONBLOCK))
    assert warnings.result() == []
