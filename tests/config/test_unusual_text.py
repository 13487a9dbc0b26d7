"""Whatever text a setting has, the configuration either loads or is refused without a traceback."""

import json

import pytest

from ops.docgen.configuration import TABLES, documented
from tests.config.kit import write_files
from tests.kit.samples import sample
from trioquorum.config import load_peers_toml
from trioquorum.config.zookeeper.keys import KEYS
from trioquorum.config.zookeeper.zoo_cfg import ZOOKEEPER_KEYS, load_zoo_cfg
from trioquorum.server.process.lifecycle import Exit, explain

TEXTS = [
    r"RULE:[1:$1](\Qa\E\p)",
    "RULE:[1:$1](a{99999999999999999999})",
    "\\",
    r"\1\g<a>",
    "a\0b",
    "{0}%s${",
    "[",
    "tcp://[:1",
    "²",
    "9" * 5000,
    "a" * 5000,
    "1e999",
    "nan",
    "~nobody-at-all/a",
]
OTHER_KEYS = [
    *("dataDir", "dataLogDir", "dynamicConfigFile", "clientPort", "clientPortAddress", "secureClientPort"),
    *("server.1", "server.4", "group.1", "weight.1", "peerType", "observerMasterPort"),
    *("admin.serverPort", "admin.serverAddress", "metricsProvider.httpPort", "java.security.auth.login.config"),
]
MEMBERS = "".join(f"server.{number}=127.0.0.1:288{number}:388{number}\n" for number in (1, 2, 3))
PEER = {"id": 1, "quorum": "tcp://127.0.0.1:2881", "election": "tcp://127.0.0.1:3881"}
CASES = sample([pytest.param(text, id=ascii(text[:20])) for text in TEXTS], long=4)


def properties(entries):
    return "".join(f"{key}={json.dumps(value)[1:-1]}\n" for key, value in entries.items())


def table(header, entries):
    return f"{header}\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in entries.items())


def find_crashes(load, keys):
    """Return the keys for which ``load`` raises an error that the commands report as a bug."""
    crashes = {}
    for key in keys:
        try:
            load(key)
        except Exception as error:  # noqa: BLE001  (the test reports all of them at once)
            if explain(error)[0] is Exit.UNEXPECTED:
                crashes[key] = repr(error)[:100]
    return crashes


@pytest.mark.sampled(2)
@pytest.mark.parametrize("text", CASES)
def test_zoo_cfg(tmp_path, text):
    def load(key):
        path = write_files(tmp_path, MEMBERS)
        path.write_text(path.read_text() + properties({key: text}))
        load_zoo_cfg(path)

    assert find_crashes(load, {*KEYS, *ZOOKEEPER_KEYS.values(), *OTHER_KEYS}) == {}


@pytest.mark.parametrize("text", CASES)
def test_peers_toml(tmp_path, text):
    def load(key):
        name, setting = key
        tables = [table("[[peer]]", PEER | {setting: text} if name == "peer" else PEER)]
        tables += [] if name == "peer" else [table(f"[{name}]", {setting: text})]
        (tmp_path / "peers.toml").write_text("".join(tables))
        load_peers_toml(tmp_path / "peers.toml", 1, tmp_path / "data")

    keys = [(name, setting) for name, (kind, _) in TABLES.items() for setting in documented(kind)]
    keys += [("peer", setting) for setting in ("quorum", "election", "client", "secure_client", "admin", "role")]
    assert find_crashes(load, keys) == {}
