"""Each value of ``zoo.cfg`` and of Java's options means what ZooKeeper's code makes of it, letter for letter."""

from collections.abc import Callable
from pathlib import Path

import pytest

from trioquorum.config.zookeeper.entries import GUARDS, KNOWN, as_zookeeper_reads
from trioquorum.config.zookeeper.keys import KEYS
from trioquorum.config.zookeeper.properties import Entry, integer, truth
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.errors import ConfigError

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
"""What ZooKeeper's code says → the same here, and its keys."""


@pytest.mark.parametrize("text", ["true", "TRUE", "True", "yes", "YES", "no", "No", "false", "FALSE", "on", "0", "1"])
@pytest.mark.parametrize("rule", TRUTHS)
def test_a_switch_stands_as_in_zookeeper(rule: str, text: str) -> None:
    expected, keys = TRUTHS[rule]
    for key in keys.split():
        warnings: list[str] = []
        entry = Entry(key, text, "zoo.cfg:1")
        plain = {"true": True, "yes": True, "false": False, "no": False}.get(text.lower())
        if plain is not expected(text) and expected(text) is not GUARDS.get(key, expected(text)):
            with pytest.raises(ConfigError, match="then it protects nobody"):
                as_zookeeper_reads(entry, key, warnings)
            continue
        read = as_zookeeper_reads(entry, key, warnings)
        assert read is not None
        assert truth(read) is expected(text)
        assert len(warnings) == (plain is not expected(text))


@pytest.mark.parametrize("text", ["yes", "no", "1", "on"])
@pytest.mark.parametrize("key", ["standaloneEnabled", "reconfigEnabled", "sslQuorum", "quorum.auth.enableSasl"])
def test_some_switches_take_true_and_false_alone(key: str, text: str) -> None:
    with pytest.raises(ConfigError, match=rf"{key} is '{text}'; write true or false"):
        as_zookeeper_reads(Entry(key, text, "zoo.cfg:1"), key, [])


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
def test_numbers_are_read_as_java_reads_them(text: str, parsed: int | None, gotten: int | None) -> None:
    """Without a number ``Integer.parseInt`` ends ZooKeeper, and with ``Integer.getInteger`` it takes its default."""
    entry = Entry("tickTime", text, "zoo.cfg:1")
    if parsed is None:
        with pytest.raises(ConfigError, match=r"tickTime is '.*'; write a whole number"):
            as_zookeeper_reads(entry, "tickTime", [])
    else:
        read = as_zookeeper_reads(entry, "tickTime", [])
        assert read is not None
        assert integer(read) == parsed
    read = as_zookeeper_reads(entry, "snapCount", [])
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
def test_numbers_out_of_bounds_and_other_spellings(tmp_path: Path, line: str, same: str, warned: int) -> None:
    path, found = tmp_path / "zoo.cfg", []
    for text in (line, same):
        path.write_text(f"dataDir={tmp_path}\nclientPort=2181\n{text}\n")
        found.append(load_zoo_cfg(path))
    (config, warnings), (expected, _) = found
    assert config == expected
    assert len(warnings) == warned


def test_every_switch_and_number_has_its_reading() -> None:
    assert [key for key, each in KEYS.items() if each.parse in (truth, integer) and each.reading is None] == []
    assert KEYS.keys() - KNOWN == set()
