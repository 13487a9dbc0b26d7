"""Every ordinary mistake in ``peers.toml`` or in a mapping of settings is answered with what to write instead."""

import re

import pytest

from tests.kit.samples import sample
from trioquorum.config import Settings, read_peers
from trioquorum.config.peers_toml import parse_tables
from trioquorum.config.zookeeper.keys import KEYS, NAMES
from trioquorum.errors import ConfigError
from trioquorum.limits import Limits

GOOD = "".join(
    f'[[peer]]\nid = {i}\nquorum = "tcp://127.0.0.1:288{i}"\nelection = "tcp://127.0.0.1:388{i}"\n'
    f'client = "tcp://127.0.0.1:218{i}"\n'
    for i in (1, 2, 3)
)
PLACES = {"top": "{line}\n{good}", "ensemble": "[ensemble]\n{line}\n{good}", "last peer": "{good}{line}\n"}


@pytest.fixture
def refusal(tmp_path):
    def refusal(text):
        (tmp_path / "peers.toml").write_text(text, "utf-8")
        with pytest.raises(ConfigError) as caught:
            read_peers(tmp_path / "peers.toml")
        return str(caught.value).partition("peers.toml: ")[2]

    return refusal


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
def test_every_zookeeper_setting_names_ours(refusal, place):
    for ours, theirs in NAMES.items():
        table, _, name = ours.rpartition(".")
        message = refusal(PLACES[place].format(line=f"{theirs} = 1", good=GOOD))
        assert name in message.partition(";")[2], message
        assert f"[{table or 'ensemble'}]" in message or (place, table) == ("ensemble", ""), message


def test_every_other_zookeeper_key_gets_specific_advice(refusal):
    for theirs in KEYS.keys() - NAMES.values():
        message = refusal(f"[ensemble]\n{theirs} = 1\n{GOOD}")
        assert not re.search("look up|did you mean|header above", message), message


def test_every_zookeeper_setting_names_ours_in_python():
    for ours, theirs in NAMES.items():
        with pytest.raises(ConfigError, match=f";.*{ours.rpartition('.')[2]}"):
            parse_tables({theirs: 1})


@pytest.mark.parametrize("place", sample(["last peer", "top"], quick=1))
@pytest.mark.parametrize(("table", "kind"), [("ensemble", Settings), ("limits", Limits)])
def test_misplaced_setting_names_its_table(refusal, place, table, kind):
    for name in kind.__struct_fields__:
        assert f"move it below the header [{table}]" in refusal(PLACES[place].format(line=f"{name} = 1", good=GOOD))


@pytest.mark.parametrize("key", ["quorum", "election", "client"])
@pytest.mark.parametrize(
    "value",
    ["PORT", '"PORT"', '"127.0.0.1:PORT"', '"tcp://127.0.0.1"', "tcp://127.0.0.1:PORT", "true", '"tcp://:PORT"'],
)
def test_suggested_address_is_the_intended_one(refusal, key, value):
    line = re.findall(f"{key} = .*", GOOD)[1]
    message = refusal(GOOD.replace(line, f"{key} = {value.replace('PORT', line[-5:-1])}"))
    assert "peer 2: " in message or "line" in message
    assert line in message


@pytest.mark.parametrize(
    ("old", "new", "advice"),
    [
        ("[[peer]]", "[[peers]]", "write a [[peer]] table for each server"),
        ("[[peer]]", "[[server]]", "write a [[peer]] table for each server"),
        ("[[peer]]", "[peer]", "double brackets"),
        ("\n[[peer]]", "", "begin the next server with a line [[peer]]"),
        (GOOD, "", "no server is listed"),
        ("id = 2", 'id = "2"', "[[peer]] table number 2: id must be a whole number, without quotes"),
        ("id = 2", "id: 2", "name = value"),
        ("id = 2", 'id = 2\ndata_dir = "a"', "--data-dir"),
        ("id = 2", "id = 2\nclientPort = 2182", 'client = "tcp://127.0.0.1:2182"'),
        ("id = 2", "id = 2\nobserver = true", 'role = "observer"'),
        ("id = 2", "id = 2\nwieght = 1", "did you mean weight?"),
        ("election =", "elections =", "did you mean election?"),
        ("client =", "clients =", "did you mean client?"),
        ("id = 2", "id = 2\ntick_time = 1", "write tick_time_ms below the header [ensemble]"),
        ("id = 2", "id = 2\nelection_settle = 1", "write election_settle_ms below the header [ensemble]"),
        ("id = 2", "id = 2\ncolour = 1", "use one of id, quorum"),
        ("id = 2", "id = 2\nserver.1=a:2888:3888", "write a [[peer]] table for each server"),
    ],
)
def test_mistake_names_the_fix(refusal, old, new, advice):
    assert advice in refusal(GOOD.replace(old, new))


@pytest.mark.parametrize(
    "text",
    ["[auth]\nsasl_users = {a = 975319}", "[auth.sasl_users]\na = x975319", "[ensemble]\nsuper_digest = 975319"]
    + ["[ensemble]\nsuper_digest = a:975319", '[ensemble]\npassword = "975319"', "[ensemble]\ntoken = 975319"],
)
def test_message_never_quotes_a_password(refusal, text):
    assert "975319" not in refusal(f"{text}\n{GOOD}")
