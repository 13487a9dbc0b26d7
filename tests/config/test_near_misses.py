"""A misspelled key that shapes or protects the ensemble stops the start. Other unknown keys only give a warning."""

import re

import pytest

from tests.config.kit import write_files
from trioquorum.config.zookeeper.entries import CRITICAL_KEYS, KNOWN_KEYS, has_effect, reject_misspelled_keys
from trioquorum.config.zookeeper.keys import WITHOUT_EFFECT
from trioquorum.config.zookeeper.properties import Entry
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.errors import ConfigError


def misspell(key):
    """Return ``key`` with each kind of typo."""
    at = max(re.finditer("[a-z]{2}", key), key=lambda found: (found[0][0] != found[0][1], found.start())).start()
    head, one, other, tail = key[:at], key[at], key[at + 1], key[at + 2 :]
    styles = {key.lower(), key.upper(), key[0].swapcase() + key[1:], key.replace(".", "_"), f"zookeeper.{key.upper()}"}
    slips = {head + other + tail, head + other + one + tail, head + "q" + other + tail, f"{key}s", f"{key}\u200b"}
    return sorted(each for each in styles | slips if not has_effect(each, Entry(each, "1", "")))


@pytest.mark.slow
@pytest.mark.parametrize("key", sorted(CRITICAL_KEYS))
def test_each_typo_of_a_critical_key_is_refused_with_the_right_spelling(key):
    for written in misspell(key):
        with pytest.raises(ConfigError, match=f"^f:1: {re.escape(written)} .*; write {re.escape(key)}, or remove"):
            reject_misspelled_keys({written: Entry(written, "true", "f:1")})


def test_no_real_key_is_taken_for_a_typo():
    reject_misspelled_keys({key: Entry(key, "true", "f:1") for key in (*KNOWN_KEYS, *WITHOUT_EFFECT)})


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        *((f"{key}=zoo1:2888:3888", "server.1") for key in ("service.1", "Server.1", "server1", "servers.1", "zk_1")),
        ("node=[::1]:2888:3888:observer;2181", "server.N"),
        ("server 1=zoo1:2888:3888;2181", "server.N"),
        ("zoo1:2888:3888", "server.1"),
        ("SERVER.2=zoo2", "server.2"),
        ("Group.1=1:2:3", "group.1"),
        ("wieght.3=0", "weight.3"),
        ("sslquorum=true", "sslQuorum"),
        ("admin.forcehttps=true", "admin.forceHttps"),
        ("clientPortAdress=10.0.0.1", "clientPortAddress"),
    ],
)
def test_file_with_a_near_miss_is_refused(tmp_path, line, meant):
    with pytest.raises(ConfigError, match=rf"zoo.cfg:7: .*; write {re.escape(meant)}, or remove it"):
        load_zoo_cfg(write_files(tmp_path, line))


def test_near_miss_in_a_dynamic_file_is_refused_with_the_right_spelling(tmp_path):
    with pytest.raises(ConfigError, match=r"members:1: Server.1 .*; write server.1, or remove it"):
        load_zoo_cfg(write_files(tmp_path, "Server.1=zoo1:2888:3888", dynamic="members"))


@pytest.mark.parametrize("key", ["sessionRequireClientSaslAuth", "admin.forcehttps"])
def test_option_with_a_near_miss_is_refused(tmp_path, key):
    file = write_files(tmp_path, "")
    with pytest.raises(ConfigError, match=f"JVMFLAGS: zookeeper.{key} is not"):
        load_zoo_cfg(file, environment={"JVMFLAGS": f"-Dzookeeper.{key}=true"})
    with pytest.raises(ConfigError, match=f"--set: {key} is not"):
        load_zoo_cfg(file, [f"{key}=true"])


@pytest.mark.parametrize(
    "line",
    [
        *("ticktime=1", "maxClientCnxn=60", "serverId=1", "myid=1", "logDir=/logs", "backup.at=10:30:00", "sslquorum="),
        *("zookeeper.connect=zoo1:2181,zoo2:2181", "peerPort=2888", "hbase.zookeeper.property.clientPort=2181"),
    ],
)
def test_other_unknown_keys_load(tmp_path, line):
    (warning,) = load_zoo_cfg(write_files(tmp_path, line))[1]
    assert "is not a ZooKeeper key" in warning


def test_options_of_other_programs_load(tmp_path):
    names = ("log.dir", "root.logger", "sasl.client", "sasl.clientconfig", "client.secure", "datadir", "jmx.log4j")
    options = " ".join(f"-Dzookeeper.{name}=true" for name in names)
    assert load_zoo_cfg(write_files(tmp_path, ""), environment={"JVMFLAGS": options})[0].peers == ()
