"""Java's options are found, and their values and those of ``zoo.cfg`` are read, as ZooKeeper does it."""

from collections.abc import Callable
from pathlib import Path

import pytest

from trioquorum.config import ServerConfig
from trioquorum.config.zookeeper.entries import GUARDS, KNOWN_KEYS, parse_like_zookeeper
from trioquorum.config.zookeeper.keys import KEYS
from trioquorum.config.zookeeper.properties import Entry, integer, parse_bool
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg, setting_sources_in_zoo_cfg
from trioquorum.errors import ConfigError

# ----------------------------------------------------------------------------------------------------------------------
# Options of Java's command line: found where ZooKeeper's scripts find them, and in effect as there.

JAAS = 'Server { org.apache.zookeeper.server.auth.DigestLoginModule required user_bob="secret"; };'

Load = Callable[..., tuple[ServerConfig, list[str]]]


@pytest.fixture
def load(tmp_path: Path) -> Load:
    """Read a zoo.cfg with ``lines`` beside the scripts in ``files``."""
    (tmp_path / "jaas.conf").write_text(JAAS)
    (tmp_path / "jaas.conf").chmod(0o600)

    def write_and_load(files: dict[str, str], lines: str = "", **environment: str) -> tuple[ServerConfig, list[str]]:
        for name, text in files.items():
            (tmp_path / name).write_text(text)
        path = tmp_path / "zoo.cfg"
        path.write_text(f"dataDir={tmp_path}\nclientPort=2181\n{lines}")
        config, warnings = load_zoo_cfg(path, environment=environment)
        return config, [line.replace(f"{tmp_path}/", "") for line in warnings]

    return write_and_load


DEMANDS = "-Djava.security.auth.login.config={}/jaas.conf -Dzookeeper.sessionRequireClientSASLAuth=true"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("java.env", 'export SERVER_JVMFLAGS="{}"\n'),
        ("java.env", "JVMFLAGS='-Xmx2g {}'; export JVMFLAGS"),
        ("java.env", 'JVMFLAGS="-Xmx2g" # heap\nJVMFLAGS+=" {}"\n'),
        ("java.env", 'OPTS="{}"\r\nexport JVMFLAGS="$JVMFLAGS \\\r\n  ${{OPTS}}"\r\n'),
        ("zookeeper-env.sh", 'export SERVER_JVMFLAGS="$SERVER_JVMFLAGS {}"\n'),
        ("environment", 'JAVA_OPTS="{}"\nJAVA=/usr/bin/java\n'),
    ],
)
def test_sasl_requirement_is_read_from_env_scripts(load: Load, tmp_path: Path, name: str, text: str) -> None:
    config, warnings = load({name: text.format(DEMANDS.format(tmp_path))})
    assert warnings == []
    assert config.auth.required_schemes == {"sasl"}
    assert config.auth.sasl_users == {"bob": "secret"}
    with_folder = text.format(DEMANDS.format("$ZOOCFGDIR"))
    if "'" not in text:
        assert load({name: with_folder}) == (config, [])


@pytest.mark.parametrize(
    "name", ["SERVER_JVMFLAGS", "JVMFLAGS", "KAFKA_OPTS", "JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS", "_JAVA_OPTIONS"]
)
def test_jvm_flags_are_read_from_environment(load: Load, tmp_path: Path, name: str) -> None:
    config, warnings = load({}, **{name: f"-Xmx512m {DEMANDS.format(tmp_path)}"})
    assert warnings == []
    assert config.auth.required_schemes == {"sasl"}


def test_env_scripts_are_found_via_zoocfgdir(load: Load, tmp_path: Path) -> None:
    """As in a container, where the configuration is generated from variables next to the data."""
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf/java.env").write_text('JVMFLAGS="-Dzookeeper.snapCount=7 -DoraclePath=$ZOOCFGDIR"')
    assert load({}, ZOOCFGDIR=str(tmp_path / "conf"))[0].limits.snap_count == 7


def test_precedence_of_zoo_cfg_and_jvm_flags(load: Load) -> None:
    first = load({"java.env": 'SERVER_JVMFLAGS="-Dzookeeper.snapCount=11"'}, JVMFLAGS="-Dzookeeper.snapCount=12")
    assert first[0].limits.snap_count == 12
    config, warnings = load({}, "snapCount=13\n", JVMFLAGS="-Dzookeeper.snapCount=12")
    assert config.limits.snap_count == 13
    assert warnings[1:] == ["zoo.cfg:3: snapCount is 13, which counts, but JVMFLAGS says 12; remove one line"]


def test_jvm_only_option_overrides_zoo_cfg(load: Load) -> None:
    config, (warning,) = load({}, "jute.maxbuffer=2000000\n", JVMFLAGS="-Djute.maxbuffer=3000000")
    assert config.limits.client_frame_bytes_max == 3_000_000
    assert warning.startswith("JVMFLAGS: jute.maxbuffer is 3000000, which counts, but zoo.cfg:3 says 2000000")


@pytest.mark.parametrize(
    ("option", "hint"),
    [
        ("skipACL=yes", "write -Dzookeeper.skipACL"),
        ("zookeeper.tickTime=1", "write tickTime into zoo.cfg"),
        ("zookeeper.jute.maxbuffer=9", "write -Djute.maxbuffer"),
    ],
)
def test_option_ignored_by_zookeeper_is_ignored_with_warning(load: Load, option: str, hint: str) -> None:
    without, _ = load({})
    config, (warning,) = load({}, JVMFLAGS=f"-D{option}")
    assert config == without
    assert warning == f"JVMFLAGS: -D{option.partition('=')[0]} has no effect, as in ZooKeeper; {hint} to apply it"


def test_unrelated_jvm_options_are_ignored(load: Load) -> None:
    text = """
        export JAVA_HOME=$(readlink -f /usr/lib/jvm/default)
        if [ -d /run/jmx ]; then
            JVMFLAGS="$JVMFLAGS -Dcom.sun.management.jmxremote.port=9999 -XX:+UseG1GC"
        fi
        JVMFLAGS="$JVMFLAGS -Djava.rmi.server.hostname=$(hostname -f) -Dzookeeper.log.dir=$LOGS -Xmx${HEAP}m"
        ulimit -n 65536
    """
    assert load({"java.env": text}) == load({"java.env": ""})


@pytest.mark.parametrize(
    ("text", "line", "what"),
    [
        ('if x; then\n JVMFLAGS="-Dzookeeper.skipACL=yes"\nfi\n', 2, "-Dzookeeper.skipACL"),
        ('[ -n "$Y" ] && JVMFLAGS="-Dzookeeper.skipACL=yes"\n', 1, "-Dzookeeper.skipACL"),
        ('JVMFLAGS="-Dzookeeper.enforce.auth.enabled=$ENFORCE"', 1, "-Dzookeeper.enforce.auth.enabled"),
        ("JVMFLAGS=-Dzookeeper.forceSync=`cat /sync`", 1, "-Dzookeeper.forceSync"),
    ],
)
def test_option_value_requiring_shell_is_rejected(load: Load, tmp_path: Path, text: str, line: int, what: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load({"java.env": text})
    assert str(caught.value).startswith(f"{tmp_path}/java.env:{line}: {what} requires shell evaluation; use")


@pytest.mark.parametrize("text", ['JVMFLAGS="$(cat /flags)"', "read JVMFLAGS </flags", ": ${JVMFLAGS:=$(options)}"])
def test_jvm_flags_requiring_shell_are_rejected(load: Load, tmp_path: Path, text: str) -> None:
    with pytest.raises(
        ConfigError, match=r"java.env:1: JVMFLAGS contains options that require shell evaluation; write"
    ):
        load({"java.env": text})


def test_env_scripts_are_never_executed(load: Load, tmp_path: Path) -> None:
    load({"java.env": f"touch {tmp_path}/ran\nJAVA_HOME=$(touch {tmp_path}/ran)\n"})
    assert not (tmp_path / "ran").exists()


def test_datadir_autocreate_disable_is_honored(load: Load) -> None:
    with pytest.raises(ConfigError, match=r"datadir.autocreate=false forbids creating it"):
        load({"java.env": "export ZOO_DATADIR_AUTOCREATE_DISABLE=1\n"})


def test_setting_source_includes_file_and_line(load: Load, tmp_path: Path) -> None:
    load({"java.env": 'X=1\nJVMFLAGS="-Dzookeeper.forceSync=no"'})
    assert setting_sources_in_zoo_cfg(tmp_path / "zoo.cfg")["force_sync"] == f"{tmp_path}/java.env:2 forceSync"


# ----------------------------------------------------------------------------------------------------------------------
# Each value of ``zoo.cfg`` and of Java's options means what ZooKeeper's code makes of it, letter for letter.

TRUTHS: dict[str, tuple[Callable[[str], bool], str]] = {
    'equals("yes")': (lambda text: text == "yes", "skipACL"),
    '!equals("no")': (lambda text: text != "no", "forceSync leaderServes"),
    '!equals("false")': (lambda text: text != "false", "admin.enableServer"),
    'equals("true")': (
        lambda text: text == "true",
        "kerberos.removeHostFromPrincipal kerberos.removeRealmFromPrincipal",
    ),
    "Boolean.parseBoolean": (
        lambda text: text.lower() == "true",
        """
        allowSaslFailedClients sessionRequireClientSASLAuth enforce.auth.enabled DigestAuthenticationProvider.enabled
        snapshot.trust.empty db.autocreate digest.enabled extendedTypesEnabled enforceQuota enableEagerACLCheck
        audit.enable forceSnapshotSync readonlymode.enabled request_throttle_drop_stale clientTcpKeepAlive
        """,
    ),
}
"""Maps each way in which ZooKeeper parses a boolean to an equivalent function and the keys that use it."""


@pytest.mark.parametrize("text", ["true", "TRUE", "True", "yes", "YES", "no", "No", "false", "FALSE", "on", "0", "1"])
@pytest.mark.parametrize("rule", TRUTHS)
def test_booleans_are_parsed_like_zookeeper(rule: str, text: str) -> None:
    expected, keys = TRUTHS[rule]
    for key in keys.split():
        warnings: list[str] = []
        entry = Entry(key, text, "zoo.cfg:1")
        plain = {"true": True, "yes": True, "false": False, "no": False}.get(text.lower())
        if plain is not expected(text) and expected(text) is not GUARDS.get(key, expected(text)):
            with pytest.raises(ConfigError, match="which disables the protection"):
                parse_like_zookeeper(entry, key, warnings)
            continue
        read = parse_like_zookeeper(entry, key, warnings)
        assert read is not None
        assert parse_bool(read) is expected(text)
        assert len(warnings) == (plain is not expected(text))


@pytest.mark.parametrize("text", ["yes", "no", "1", "on"])
@pytest.mark.parametrize("key", ["standaloneEnabled", "reconfigEnabled", "sslQuorum", "quorum.auth.enableSasl"])
def test_strict_booleans_accept_only_true_and_false(key: str, text: str) -> None:
    with pytest.raises(ConfigError, match=rf"{key} is '{text}'; write true or false"):
        parse_like_zookeeper(Entry(key, text, "zoo.cfg:1"), key, [])


@pytest.mark.parametrize(
    ("text", "parsed", "gotten"),
    [
        ("12", 12, 12),
        ("+12", 12, 12),
        ("-1", -1, -1),
        ("0100", 100, 64),
        ("0x10", None, 16),
        ("-0X10", None, -16),
        ("#ff", None, 255),
        ("08", 8, None),
        ("1_000", None, None),
        ("2147483648", None, None),
        ("10k", None, None),
    ],
)
def test_numbers_are_parsed_like_java(text: str, parsed: int | None, gotten: int | None) -> None:
    """For a non-number, ``Integer.parseInt`` stops ZooKeeper, while ``Integer.getInteger`` uses the default."""
    entry = Entry("tickTime", text, "zoo.cfg:1")
    if parsed is None:
        with pytest.raises(ConfigError, match=r"tickTime is '.*'; write a whole number"):
            parse_like_zookeeper(entry, "tickTime", [])
    else:
        read = parse_like_zookeeper(entry, "tickTime", [])
        assert read is not None
        assert integer(read) == parsed
    read = parse_like_zookeeper(entry, "snapCount", [])
    assert (None if read is None else integer(read)) == gotten


@pytest.mark.parametrize(
    ("line", "same", "warned"),
    [
        ("minSessionTimeout=-1", "", 0),
        ("minSessionTimeout=0", "minSessionTimeout=1", 0),
        ("commitLogCount=50", "commitLogCount=500", 1),
        ("snapCount=1", "snapCount=2", 1),
        ("snapshotSizeFactor=10", "", 1),
        ("snapshotSizeFactor=0.5f", "snapshotSizeFactor=0.5", 0),
        ("largeRequestThreshold=-1", "", 0),
        ("largeRequestThreshold=0", "", 0),
        ("largeRequestMaxBytes=0", "", 1),
        ("request_throttle_max_requests=-1", "", 0),
        ("DigestAuthenticationProvider.digestAlg=sha-256", "DigestAuthenticationProvider.digestAlg=SHA-256", 0),
        ("autopurge.purgeInterval=2H", "autopurge.purgeInterval=2", 0),
        ("snapshot.compression.method=GZ", "snapshot.compression.method=gz", 0),
    ],
)
def test_out_of_range_and_alternative_values_are_normalized(tmp_path: Path, line: str, same: str, warned: int) -> None:
    path, found = tmp_path / "zoo.cfg", []
    for text in (line, same):
        path.write_text(f"dataDir={tmp_path}\nclientPort=2181\n{text}\n")
        found.append(load_zoo_cfg(path))
    (config, warnings), (expected, _) = found
    assert config == expected
    assert len(warnings) == warned


@pytest.mark.completeness
def test_every_boolean_and_integer_key_has_parse_rule() -> None:
    assert [key for key, each in KEYS.items() if each.parse in (parse_bool, integer) and not each.reading] == []
    assert KEYS.keys() - KNOWN_KEYS == set()


def test_tls_options_of_the_jvm_are_not_skipped_silently(load: Load) -> None:
    _, (warning,) = load({}, JVMFLAGS="-Djavax.net.ssl.trustStorePassword=s3cret")
    assert ("trustStorePassword has no effect here" in warning, "s3cret" in warning) == (True, False)
    with pytest.raises(ConfigError, match="checkRevocation is not supported"):
        load({}, JVMFLAGS="-Dcom.sun.net.ssl.checkRevocation=true")
