"""Generated ``zoo.cfg`` files mean here what they mean to ZooKeeper's own parser, or are refused.

Each key of a standalone and of an ensemble configuration is in turn absent, empty, malformed and repeated.
"""

import subprocess
from pathlib import Path

import pytest

from tests.kit.certificates import peer_sasl
from tests.kit.launcher import JARS_3_10, java_3_10_missing, java_command
from trioquorum.config.zookeeper.entries import KNOWN_KEYS
from trioquorum.config.zookeeper.keys import KEYS, PROTECTIONS
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.errors import ConfigError

COMMON = {
    "dataDir": ("{dir}", "{dir}/."),
    "dataLogDir": ("{dir}/logs", "{dir}"),
    "clientPort": ("2181", "2182"),
    "clientPortAddress": ("127.0.0.2", "0.0.0.0"),
    "secureClientPort": ("2281", "2282"),
    "secureClientPortAddress": ("127.0.0.2", "0.0.0.0"),
    "tickTime": ("1000", "500"),
    "maxClientCnxns": ("7", "0"),
    "minSessionTimeout": ("1500", "-1"),
    "maxSessionTimeout": ("9000", "-1"),
    "autopurge.snapRetainCount": ("9", "1"),
    "autopurge.purgeInterval": ("1", "0"),
    "localSessionsEnabled": ("true", "false"),
    "reconfigEnabled": ("false", "true"),
    "ssl.keyStore.location": ("{dir}/key.pem", "{dir}/other.pem"),
    "ssl.trustStore.location": ("{dir}/ca.pem", "{dir}/other.pem"),
    "ssl.clientAuth": ("want", "none"),
    "ssl.crl": ("true", "false"),
    "ssl.authProvider": ("x509", "x509"),
    "DigestAuthenticationProvider.enabled": ("false", "true"),
    "enforce.auth.enabled": ("true", "false"),
    "enforce.auth.schemes": ("ip", "ip"),
}
"""Key → its value in the base file, and another valid value."""
ENSEMBLE = {
    "initLimit": ("10", "20"),
    "syncLimit": ("5", "6"),
    "standaloneEnabled": ("false", "true"),
    "peerType": ("participant", "observer"),
    "electionAlg": ("3", "3"),
    "quorumListenOnAllIPs": ("false", "true"),
    "sslQuorum": ("true", "false"),
    "portUnification": ("false", "true"),
    "sslQuorumReloadCertFiles": ("true", "false"),
    "ssl.quorum.keyStore.location": ("{dir}/key.pem", "{dir}/other.pem"),
    "ssl.quorum.trustStore.location": ("{dir}/ca.pem", "{dir}/other.pem"),
    "ssl.quorum.hostnameVerification": ("true", "false"),
    "ssl.quorum.clientHostnameVerification": ("true", "false"),
    "quorum.auth.enableSasl": ("true", "false"),
    "quorum.auth.learnerRequireSasl": ("true", "false"),
    "quorum.auth.serverRequireSasl": ("true", "false"),
}
SERVERS = {f"server.{n}": (f"127.0.0.{n}:2888:3888", f"127.0.0.{n}:2889:3889") for n in (1, 2, 3)}
BASES = {
    "standalone": COMMON | {"standaloneEnabled": ("true", "false")},
    "ensemble": COMMON | ENSEMBLE | SERVERS,
    "one voter": COMMON | ENSEMBLE | {"server.1": SERVERS["server.1"]},
    "dynamic": COMMON | ENSEMBLE | {"dynamicConfigFile": ("{dir}/members", "{dir}/nobody")},
}
MALFORMED = ("yes", '"{}"', "{} # comment", "${{VALUE}}", "0x10", "[]")

RESTRICTIONS = {"peerNames", "inboundPeerNames"}
"""Settings that may be on here although an empty value turns them off in ZooKeeper."""


def variants(key, value, other):
    """Yield the values that replace the one of ``key``, and whether they are all valid."""
    yield from (([value], True), ([other], True), ([], True), ([other, value], True), ([value, other], True))
    yield from (([""], False), ([value, ""], False), (["", value], True))
    if key != "dataLogDir":  # Any text is a path.
        yield from (([text.format(value)], False) for text in MALFORMED)


def as_zookeeper_reports(config):
    """Return our settings under the names that ``ParseConfigs.java`` prints."""
    addresses = {each.scheme: f"{each.host}:{each.port}" for each in config.client_addresses}
    settings = {
        "members": len(config.peers),
        "dataDir": config.data_dir,
        "dataLogDir": config.data_log_dir,
        "clientPortAddress": addresses.get("tcp", "null"),
        "secureClientPortAddress": addresses.get("tls", "null"),
        "tickTime": config.tick_time_ms,
        "minSessionTimeout": config.min_session_timeout_ms,
        "maxSessionTimeout": config.max_session_timeout_ms,
        "maxClientCnxns": config.limits.connections_per_ip_max,
        "snapRetainCount": config.limits.snapshots_kept,
        "localSessionsEnabled": config.local_sessions,
        "reconfigEnabled": config.reconfig_enabled,
        "digest": config.auth.digest_enabled,
        "enforceAuth": bool(config.auth.required_schemes),
    }
    if config.tls:
        settings |= {"clientAuth": config.tls.client_auth, "crl": config.tls.crl}
    if config.peers:
        tls, sasl = config.peer_tls, config.peer_sasl
        settings |= {
            "initLimit": config.init_limit_ticks,
            "syncLimit": config.sync_limit_ticks,
            "quorumListenOnAllIPs": config.quorum_listen_on_all_ips,
            "sslQuorum": bool(tls and tls.dials),
            "shouldUsePortUnification": bool(tls and tls.port_unification),
            "quorumEnableSasl": bool(sasl),
            "quorumLearnerRequireSasl": bool(sasl and sasl.proves),
            "quorumServerRequireSasl": bool(sasl and sasl.required),
        }
    if tls := config.peer_tls:
        settings |= {
            "sslQuorumReloadCertFiles": tls.reload,
            "peerNames": tls.hostname_verification,
            "inboundPeerNames": tls.hostname_verification and tls.client_hostname_verification,
        }
    return {name: str(value).lower() for name, value in settings.items()}


def parse_by_zookeeper(directory, files):
    """Return the settings of each file, or ``None`` where ZooKeeper refuses it."""
    (directory / "hosts").write_text("127.0.0.1 localhost\n")  # Malformed addresses must not reach a DNS server.
    properties = {"jdk.net.hosts.file": str(directory / "hosts"), "java.net.preferIPv4Stack": "true"}
    command = java_command(directory, str(Path(__file__).with_name("ParseConfigs.java")), properties, JARS_3_10)
    (directory / "log4j.properties").write_text("log4j.threshold=OFF\n")
    paths = "".join(f"{file}\n" for file in files)
    done = subprocess.run(command, input=paths, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    return [
        None
        if line == "refused"
        else {name: text.lower() for name, _, text in (it.partition("=") for it in line.split("\t"))}
        for line in done.stdout.splitlines()
    ]


def compare(file, theirs, options):
    """Return the differences from ZooKeeper's settings, or the error if we refuse the file."""
    try:
        ours = as_zookeeper_reports(load_zoo_cfg(file, options)[0])
    except ConfigError as error:
        return error
    if theirs is None:
        # A bind address that does not resolve stops the start when the port is opened.
        hosts = [ours[name].rpartition(":")[0] for name in ("clientPortAddress", "secureClientPortAddress")]
        return {} if any(host.strip("0123456789.") for host in hosts) else {"accepted": True}
    theirs |= {name: str(Path(theirs[name])) for name in ("dataDir", "dataLogDir")}
    return {
        name: (value, theirs[name])
        for name, value in ours.items()
        if value != theirs[name] and not (name in RESTRICTIONS and value == "true")
    }


@pytest.mark.nightly
@pytest.mark.realtime
@pytest.mark.skipif(java_3_10_missing() is not None, reason=str(java_3_10_missing()))
def test_generated_files_mean_the_same_or_are_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "myid").write_text("1\n")
    (tmp_path / "members").write_text("".join(f"{key}={value}\n" for key, (value, _) in SERVERS.items()))
    (tmp_path / "nobody").touch()
    options = [f"{key}={value}" for key, value in peer_sasl(tmp_path).items()]
    cases = {}
    for name, base in BASES.items():
        for key in base if name in ("standalone", "ensemble") else sorted(base.keys() - COMMON.keys()):
            for values, is_valid in variants(key, *base[key]):
                lines = [f"{each}={value}\n" for each, (value, _) in base.items() if each != key]
                file = tmp_path / f"{len(cases)}.cfg"
                text = "".join([*lines, *(f"{key}={value}\n" for value in values)])
                file.write_text(text.replace("{dir}", str(tmp_path)))
                cases[file] = name, key, values, is_valid
    wrong, compared = [], 0
    for file, theirs in zip(cases, parse_by_zookeeper(tmp_path, cases), strict=True):
        _, key, values, is_valid = cases[file]
        outcome = compare(file, theirs, options)
        if isinstance(outcome, ConfigError):
            # ZooKeeper notices a missing store or its own missing server line only after parsing.
            is_incomplete = not values and key.endswith((".location", "server.1"))
            is_ambiguous = key in SERVERS and len(values) > 1
            outcome = theirs is not None and is_valid and not is_incomplete and not is_ambiguous and outcome
        else:
            compared += 1
        if outcome:
            wrong.append(f"{cases[file]}: {outcome}")
    assert not wrong, "\n".join(wrong)
    assert compared > 400


def load(directory, text, overrides=()):
    (directory / "zoo.cfg").write_text(f"dataDir={directory}\nclientPort=2181\n{text}")
    return load_zoo_cfg(directory / "zoo.cfg", overrides)


@pytest.mark.parametrize("source", ["file", "--set"])
def test_no_empty_value_selects_a_default_silently(tmp_path, source):
    default, _ = load(tmp_path, "")
    silent = set()
    for key in sorted(KNOWN_KEYS | KEYS.keys()):
        try:
            config, warnings = load(tmp_path, f"{key}=\n") if source == "file" else load(tmp_path, "", [f"{key}="])
        except ConfigError as error:
            assert key in str(error)  # noqa: PT017  # Either outcome is allowed.
        else:
            silent |= {key} if config == default and not any(key in each for each in warnings) else set()
    assert silent == {
        *("oraclePath", "snapshot.compression.method", "DigestAuthenticationProvider.superDigest"),
        *PROTECTIONS,
    }


@pytest.mark.parametrize(
    "line",
    [
        *("sslQuorum=", "quorum.auth.enableSasl=", "dynamicConfigFile=", "dataLogDir=", "secureClientPort="),
        *("ssl.enabledProtocols=", "ssl.ciphersuites=", "ensembleAuthName=", "ensembleAuthName=,", "tickTime="),
        *("java.security.auth.login.config=", "sasl.serverconfig=", "metricsProvider.httpPort="),
        *("authProvider.x509=org.example.StrictProvider", "standaloneEnabled=false", "clientPortAddress=[]"),
    ],
)
def test_line_that_would_drop_a_protection_is_refused(tmp_path, line):
    with pytest.raises(ConfigError, match=f"zoo.cfg:3: {line.partition('=')[0]} "):
        load(tmp_path, f"{line}\n")


def test_empty_bind_addresses_mean_loopback(tmp_path):
    provider = "metricsProvider.className=org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider"
    config, _ = load(tmp_path, f"clientPortAddress=\n{provider}\nmetricsProvider.httpHost=\n")
    assert (config.client_addresses[0].host, config.metrics.host) == ("127.0.0.1", "127.0.0.1")


def test_empty_name_rules_map_no_principal(tmp_path):
    assert load(tmp_path, "security.auth_to_local=\n")[0].auth.kerberos_name_rules == ""
