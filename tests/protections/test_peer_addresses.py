"""Every protection of peers, at every scheme, under every way of starting a server: it is enforced, or refused.

The schemes and the protections come from the code, so a new one fails here until ``ENFORCED`` has its row.
"""

import json
import re
from contextlib import contextmanager
from itertools import product

import msgspec
import pytest
import trio
from typer.testing import CliRunner

import trioquorum
from tests.kit import launcher
from tests.kit.certificates import Authority, peer_transports
from tests.kit.samples import sample
from tests.protections.peer_probes import (
    DIALLED_AS,
    FRAME_BYTES_MAX,
    SCHEMES,
    gets_copy,
    gets_vote,
    plug_ins as plug_ins,
)
from trioquorum import cli
from trioquorum.config import load_peers_toml
from trioquorum.config.peers_toml import TABLES
from trioquorum.config.report import config_warnings
from trioquorum.config.security import link_settings
from trioquorum.errors import ConfigError
from trioquorum.server.peer.environment import Surroundings, peer_transports as server_transports
from trioquorum.transport import Address

pytestmark = [pytest.mark.realtime, pytest.mark.timeout(180)]

PROTECTIONS = [name for name in TABLES if name.startswith("peer_")]

ENFORCED = {
    "memory": set(),
    "relay": set(),
    "tcp": {"peer_tls", "peer_sasl"},
    "tcp+ws": set(),
    "tunnel": {"peer_sasl"},
    "ws": set(),
    "wss": {"peer_tls"},
}
"""The protections that apply to each scheme. A server with any other one must refuse to start."""

ENFORCED_WITH_TOKEN = {"tcp+ws": {"peer_sasl"}, "ws": set(PROTECTIONS), "wss": set(PROTECTIONS)}
"""The protections with which a server starts if it also has ``--link-token-file``."""


def table(folder, protection):
    """Return the settings of a protection. Its files are created once, so that all callers share them."""
    key, trust = folder / "peer.pem", folder / "ca.pem"
    if not key.exists():
        Authority(folder).issue(key.name).chmod(0o600)
    return {
        "peer_tls": {"key_file": str(key), "trust_file": str(trust)},
        "peer_sasl": {"users": {"peer": "secret"}, "user": "peer", "password": "secret"},
    }[protection]


def as_toml(value):
    return json.dumps(value, separators=(", ", " = "))


def write_peers(folder, scheme, protections=(), more=None, **schemes):
    """Write the ``peers.toml`` of an ensemble with one voter. ``schemes`` overrides the scheme of single addresses."""
    schemes = {"client": "tcp", "quorum": scheme, "election": scheme} | schemes
    ports = launcher.free_ports(len(schemes))
    peer = {kind: f"{schemes[kind]}://127.0.0.1:{port}" for kind, port in zip(schemes, ports, strict=True)}
    text = "[ensemble]\ntick_time_ms = 200\n" + launcher.peer_table(1, **peer)
    for each in protections:
        values = table(folder, each) | (more or {})
        text += f"[{each}]\n" + "".join(f"{key} = {as_toml(value)}\n" for key, value in values.items())
    file = folder / "peers.toml"
    file.write_text(text)
    file.chmod(0o600)
    return file


def load(file):
    return load_peers_toml(file, 1, file.parent / "data")


def check(file):
    return CliRunner().invoke(cli.app, ["check", str(file), "--id", "1"])


@contextmanager
def run_command(file, *options):
    """Run ``trioquorum serve`` until it leads. If it rejects its configuration, raise its output as ``ConfigError``."""
    server = launcher.Server(file.parent / "log", load(file).me.client.port)
    server.launch(launcher.serve_command("--id", 1, "--peers", file, "--data-dir", file.parent / "data", *options))
    try:
        launcher.wait_until("it leads or exits", lambda: server.process.poll() or launcher.mode(server.port))
        if server.process.poll():
            assert server.process.returncode == 2, server.output()
            raise ConfigError(server.output())
        yield server
    finally:
        server.kill()


@contextmanager
def run_embedded(file):
    config = load(file)
    with trioquorum.Server(config):
        launcher.wait_until("it leads", lambda: launcher.mode(config.me.client.port))
        yield


RUNNERS = {"serve": run_command, "Server": run_embedded}


def access_without_credentials(folder, me):
    """Return the set of results that a peer without valid credentials gets, at each port and by each protocol."""
    trusting = peer_transports(authority=folder / "ca.pem")
    return {
        trio.run(probe, Address(scheme, address.host, address.port), trusting)
        for probe, address in ((gets_copy, me.quorum), (gets_vote, me.election))
        for scheme in DIALLED_AS.get(address.scheme, [address.scheme])
    }


def test_every_scheme_has_a_row():
    assert sorted(ENFORCED) == SCHEMES


CELLS = list(product(RUNNERS, SCHEMES, PROTECTIONS))
EMBEDDED_CELLS = [cell for cell in CELLS if cell[0] == "Server"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("runner", "scheme", "protection"),
    sample(CELLS, quick=EMBEDDED_CELLS, long=[("serve", "ws", "peer_tls"), ("serve", "wss", "peer_tls")]),
)
def test_protection_is_enforced_or_refused(tmp_path, runner, scheme, protection):
    file = write_peers(tmp_path, scheme, [protection])
    config, checked = load(file), check(file)
    if protection in ENFORCED[scheme]:
        assert (checked.exit_code, checked.stderr) == (0, "")
        with RUNNERS[runner](file):
            assert trio.run(gets_copy, config.me.quorum, peer_transports(config.peer_tls), config.peer_sasl)
            assert access_without_credentials(tmp_path, config.me) == {False}
    else:
        with pytest.raises(ConfigError) as refused, RUNNERS[runner](file):
            pass
        reason = f"{config.me.quorum} would accept an unauthenticated peer despite [{protection}]; use "
        assert reason in str(refused.value)
        assert checked.exit_code == 2
        assert reason in checked.stderr
        assert not config.data_dir.exists()


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["tcp", "tcp+ws", "ws", "tunnel", "relay"])
def test_probes_succeed_without_protection(tmp_path, scheme):
    Authority(tmp_path)
    file = write_peers(tmp_path, scheme)
    with run_embedded(file):
        assert access_without_credentials(tmp_path, load(file).me) == {True}


@pytest.mark.parametrize(
    ("scheme", "protection"), sample(product(ENFORCED_WITH_TOKEN, PROTECTIONS), long=[("ws", "peer_tls")])
)
def test_token_authenticates_and_the_server_warns_of_the_rest(tmp_path, scheme, protection):
    file, token = write_peers(tmp_path, scheme, [protection]), tmp_path / "token"
    token.write_text("ours")
    config, certificate = load(file), tmp_path / "peer.pem"
    options = ["--link-token-file", token, *(["--link-certificate", certificate] if scheme == "wss" else [])]
    if protection not in ENFORCED_WITH_TOKEN[scheme]:
        with pytest.raises(ConfigError, match="would accept an unauthenticated peer"), run_command(file, *options):
            pass
        return
    with run_command(file, *options) as server:
        ours = peer_transports(token="ours", certificate=certificate, authority=tmp_path / "ca.pem")
        assert trio.run(gets_copy, config.me.quorum, ours, config.peer_sasl)
        assert access_without_credentials(tmp_path, config.me) == {False}
        assert (f"[{protection}] does not apply" in server.output()) == (protection not in ENFORCED[scheme])
        assert ("not encrypted" in server.output()) == (scheme != "wss")


@pytest.mark.slow
@pytest.mark.parametrize(("scheme", "protection"), list(product([*ENFORCED_WITH_TOKEN, "relay"], PROTECTIONS)))
def test_check_says_whether_a_token_lifts_its_refusal(tmp_path, scheme, protection):
    checked = check(write_peers(tmp_path, scheme, [protection]))
    needs_token = protection in ENFORCED_WITH_TOKEN.get(scheme, set()) - ENFORCED[scheme]
    assert ("cannot be used without --link-... options" in checked.stdout) == needs_token
    assert ("ignore this error if" in checked.stderr) == needs_token


@pytest.mark.parametrize("has_higher_id", [False, True])
@pytest.mark.parametrize("protection", sample(PROTECTIONS))
def test_cluster_enforces_or_refuses(tmp_path, caplog, protection, has_higher_id):
    members = sorted((f"127.0.0.1:{port}" for port in launcher.free_ports(2)), reverse=has_higher_id)

    def member(at, settings):
        return trioquorum.cluster(members[at], members, tmp_path / f"data{at}", settings=settings)

    settings = {protection: table(tmp_path, protection)}
    if protection == "peer_tls":
        with pytest.raises(ConfigError, match=protection):
            member(0, settings)
        return
    with member(0, settings) as client:
        stranger = member(1, {})
        with stranger:
            refusal = f"{members[0]}: link_refused .*SASL is required"
            launcher.wait_until("the stranger is refused", lambda: re.search(refusal, caplog.text), 30)
            assert not stranger.status().quorum
        with member(1, settings):
            client.create("/joined")


@pytest.mark.parametrize("kind", ["quorum", "election", "observer_master"])
def test_one_uncovered_address_is_refused(tmp_path, kind):
    config = load(write_peers(tmp_path, "tcp", PROTECTIONS, **{kind: "ws"}))
    with pytest.raises(ConfigError, match=f"{getattr(config.me, kind)} would accept"), trioquorum.Server(config):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["client", "quorum", "election", "observer_master"])
def test_check_refuses_a_scheme_without_a_transport(tmp_path, kind):
    checked = check(write_peers(tmp_path, "tcp", **{kind: "quic"}))
    assert checked.exit_code == 2
    assert "no transport for quic://" in checked.stderr


@pytest.mark.parametrize("scheme", ["tcp", "wss"])
@pytest.mark.parametrize("client_auth", ["none", "want"])
def test_optional_peer_certificates_are_refused(tmp_path, scheme, client_auth):
    checked = check(write_peers(tmp_path, scheme, ["peer_tls"], {"client_auth": client_auth}))
    assert checked.exit_code == 2
    assert 'client_auth = "need"' in checked.stderr


@pytest.mark.parametrize("protection", PROTECTIONS)
async def test_address_from_a_reconfiguration_is_refused_too(tmp_path, protection):
    transports = server_transports(load(write_peers(tmp_path, "tcp", [protection])), Surroundings())
    with pytest.raises(ConfigError, match="would accept an unauthenticated peer"):
        await transports["ws"].listen(Address("ws", "127.0.0.1"), frame_bytes_max=FRAME_BYTES_MAX)


@pytest.mark.parametrize(
    ("scheme", "options", "is_open"),
    [
        ("tcp", (), False),
        ("tcp", ("token",), True),
        ("ws", (), True),
        ("ws", ("token",), False),
        ("wss", ("certificate",), True),
        ("wss", ("certificate", "token"), False),
        ("wss", ("certificate", "authority"), False),
        ("tcp+ws", ("token",), True),
    ],
)
def test_open_address_warns_without_any_table(tmp_path, scheme, options, is_open):
    given = {"token": "", "certificate": None, "key": None, "authority": None} | dict.fromkeys(options, "a-value")
    config = msgspec.structs.replace(load(write_peers(tmp_path, scheme)), links=link_settings(None, **given))
    assert ["accept any connection as a server" in line for line in config_warnings(config)] == [True] * is_open


@pytest.mark.parametrize(
    ("scheme", "options"),
    sample(
        [
            ("tcp", ["--link-token-file"]),
            ("tcp", ["--link-token-file", "--link-authority"]),
            ("ws", ["--link-certificate"]),
        ],
        long=1,
    ),
)
def test_link_options_without_any_effect_are_refused(tmp_path, scheme, options):
    file = write_peers(tmp_path, scheme)
    words = [word for option in options for word in (option, file)]
    message = f"no effect of {', '.join(options)}: .*, or remove the options"
    with pytest.raises(ConfigError, match=message), run_command(file, *words):
        pass


@pytest.mark.slow
def test_link_option_without_effect_warns(tmp_path):
    file = write_peers(tmp_path, "ws")
    with run_command(
        file, "--link-token-file", Authority(tmp_path).file, "--link-authority", tmp_path / "ca.pem"
    ) as it:
        assert "no effect of --link-authority" in it.output()
