"""Every form of configuration refuses an empty password, and names its user."""

import json

import msgspec
import pytest
import trio

import trioquorum
from tests.config.kit import THREE, write_files
from tests.kit.command_line import run
from trioquorum.config.peers_toml import load_peers_toml, parse_tables, standalone
from trioquorum.errors import ConfigError
from trioquorum.events import Events
from trioquorum.server.peer.run import serve
from trioquorum.tree.acl import digest_id

MESSAGE = "the password of 'bob' is empty"
PEERS = {"user": "bob", "password": "secret", "users": {"bob": "secret"}}
SETTINGS = {
    "client": {"auth": {"sasl_users": {"bob": ""}}},
    "peer": {"peer_sasl": PEERS | {"users": {"bob": ""}}},
    "login": {"peer_sasl": PEERS | {"password": ""}},
    "superuser": {"super_digest": digest_id(b"bob:")},
}


def write_toml(directory, settings):
    lines = [f"{name} = {json.dumps(value, separators=(',', '='))}\n" for name, value in settings.items()]
    text = "".join(lines).replace("super_digest", "ensemble.super_digest") + THREE[THREE.index("[[peer]]") :]
    (directory / "peers.toml").write_text(text)
    return directory / "peers.toml"


@pytest.mark.parametrize("empty", SETTINGS)
def test_toml_and_cluster(tmp_path, empty):
    with pytest.raises(ConfigError, match=MESSAGE):
        load_peers_toml(write_toml(tmp_path, SETTINGS[empty]), 1, tmp_path)
    with pytest.raises(ConfigError, match=MESSAGE):
        trioquorum.cluster("127.0.0.1:1", ["127.0.0.1:1"], tmp_path, settings=SETTINGS[empty])


@pytest.mark.parametrize("empty", SETTINGS)
async def test_configuration_that_a_program_has_built(tmp_path, empty):
    config = msgspec.structs.replace(
        standalone(tmp_path), client_addresses=(), **parse_tables(SETTINGS[empty]).fields()
    )
    with pytest.raises(ConfigError, match=MESSAGE), trio.fail_after(10):
        await serve(config, Events())


@pytest.mark.parametrize("command", [["check"], ["takeover", "--go"]])
@pytest.mark.parametrize("empty", ["Server", "QuorumServer", "QuorumLearner"])
def test_jaas_file(tmp_path, command, empty):
    options = {"Server": "user_bob", "QuorumServer": "user_bob", "QuorumLearner": 'username="bob" password'}
    jaas = tmp_path / "jaas.conf"
    with jaas.open("w") as file:
        for section, option in options.items():
            file.write(f'{section} {{ DigestLoginModule required {option}="{"" if section == empty else "x"}"; }};\n')
    lines = f"clientPort=1\njava.security.auth.login.config={jaas.as_posix()}\n"
    lines += "quorum.auth.enableSasl=true\nquorum.auth.learnerRequireSasl=true\n"
    members = "".join(f"server.{i}=127.0.0.{i}:2:3\n" for i in (1, 2, 3))
    code, _, errors = run(*command, write_files(tmp_path, members, lines))
    assert code == 2
    assert MESSAGE in errors


def test_peer_that_does_not_log_in_needs_no_password(tmp_path):
    settings = {"peer_sasl": PEERS | {"password": "", "proves": False, "required": False}}
    assert not load_peers_toml(write_toml(tmp_path, settings), 1, tmp_path).peer_sasl.proves
