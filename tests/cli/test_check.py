"""``trioquorum check`` reports the protection that a ``zoo.cfg`` gives, and whether a server can start from it."""

import json
import subprocess
import sys
from itertools import takewhile

import pytest
from typer.testing import CliRunner

from tests.kit.certificates import Authority
from tests.kit.launcher import free_ports, peer_table
from trioquorum.cli import app


@pytest.fixture
def check(tmp_path):
    def run(lines, *options, **environment):
        file = tmp_path / "zoo.cfg"
        file.write_text(f"dataDir={tmp_path.as_posix()}\nclientPort=2181\n{lines}\n", encoding="utf-8")
        return CliRunner().invoke(app, ["check", str(file), *options], env=environment)

    return run


@pytest.mark.parametrize("options", [(), ("--json",)])
@pytest.mark.parametrize("exists", [True, False])
def test_unusable_key_store_fails_the_check_if_it_is_readable(check, tmp_path, exists, options):
    store = tmp_path / "server.pem"
    if exists:
        store.write_text("truncated")
    result = check(f"secureClientPort=2281\nssl.clientAuth=none\nssl.keyStore.location={store.as_posix()}", *options)
    assert result.exit_code == (2 if exists else 0)
    assert "server.pem" in result.output
    assert "can be used:" not in result.stdout


@pytest.mark.parametrize("form", ["\xa0{}={}", "{}\xa0={}", "{}=\u3000{}", "{}={}\xa0"], ids=ascii)
def test_unicode_space_does_not_disable_a_protection(check, form):
    for key, value in (
        ("skipACL", "yes"),
        ("forceSync", "no"),
        ("4lw.commands.whitelist", "*"),
        ("ssl.clientAuth", "none"),
        ("portUnification", "true"),
        ("DigestAuthenticationProvider.superDigest", "a:b"),
    ):
        result = check(form.format(key, value))
        assert (result.exit_code, f"zoo.cfg:3: {key} has a non-ASCII space" in result.stderr) == (2, True)
    result = check(form.format("tickTime", "1234"))
    assert (result.exit_code, "1234" in result.stdout, "non-ASCII space" in result.stderr) == (0, True, True)


@pytest.mark.parametrize("key", ["4lw.commands.whitelist", "DigestAuthenticationProvider.enabled"])
def test_setting_changed_by_an_empty_value_is_listed(check, key):
    assert f"zoo.cfg:3 {key}" in check(f"{key}=").stdout


@pytest.mark.parametrize("value", ["true", "false"])
def test_required_sasl_is_listed(check, tmp_path, value):
    jaas = tmp_path / "jaas.conf"
    jaas.write_text('Server { org.apache.zookeeper.server.auth.DigestLoginModule required user_a="b"; };')
    result = check(f"sessionRequireClientSASLAuth={value}\njava.security.auth.login.config={jaas.as_posix()}")
    assert (result.exit_code, "auth.required_schemes" in result.stdout) == (0, value == "true")


@pytest.mark.parametrize(
    ("lines", "value", "warns"),
    [("", "true", True), ("", "false", False), ("clientPortAddress=127.0.0.1", "true", False)],
)
def test_port_that_java_restricts_to_ipv4_gives_a_warning(check, lines, value, warns):
    result = check(lines, JVMFLAGS=f"-Djava.net.preferIPv4Stack={value}")
    assert (result.exit_code, "IPv6" in result.stderr) == (0, warns)


@pytest.mark.parametrize("header", ["[zookeeper]=", "[zookeeper]", "  [main] = "])
def test_zoo_cfg_with_an_ini_header_is_not_read_as_toml(check, header):
    result = check(header)
    assert (result.exit_code, "can be used" in result.stdout) == (0, True), result.output
    assert header.strip(" =") in result.stderr


@pytest.mark.parametrize("change_case", [str, str.upper, str.lower])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"], ids=ascii)
def test_ini_header_does_not_change_the_verdict(tmp_path, line_end, change_case):
    file, verdicts = tmp_path / "zoo.cfg", []
    lines = [f"{change_case('dataDir')}={tmp_path.as_posix()}", f"{change_case('clientPort')}=2181"]
    for first in ("# a comment", "[zookeeper]"):
        file.write_bytes(line_end.join([first, *lines]).encode())
        result = CliRunner().invoke(app, ["check", str(file)])
        verdicts.append((result.exit_code, result.stdout or result.stderr.splitlines()[-1]))
    assert verdicts[0] == verdicts[1]


@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize(("scheme", "warning"), [(None, "no client can connect"), ("ws", "do not speak WebSocket")])
def test_serve_gives_the_warnings_about_client_addresses_too(tmp_path, scheme, warning):
    file, ports = tmp_path / "peers.toml", iter(free_ports(9))
    schemes = {"quorum": "tcp", "election": "tcp"} | ({"client": scheme} if scheme else {})
    tables = [{key: f"{each}://127.0.0.1:{next(ports)}" for key, each in schemes.items()} for _ in range(3)]
    file.write_text("".join(peer_table(number, **table) for number, table in enumerate(tables, 1)))
    assert warning in CliRunner().invoke(app, ["check", str(file)]).stderr
    command = [sys.executable, "-m", "trioquorum", "serve", "--id", "2", "--peers", file, "--data-dir", tmp_path / "d"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert warning in "".join(takewhile(lambda line: "peer_started" not in line, server.stderr))
        finally:
            server.kill()


def test_version_in_a_dynamic_file_is_to_be_removed(check, tmp_path):
    dynamic = tmp_path / "zoo.cfg.dynamic"
    dynamic.write_text("server.1=127.0.0.1:2888:3888\nversion=100000000\n")
    assert "remove the line" in check(f"dynamicConfigFile={dynamic.as_posix()}").stderr


def write_tls_peers(folder, hosts, certificate_host, last_scheme="tcp"):
    authority, file = Authority(folder), folder / "peers.toml"
    key = authority.issue("server.pem", certificate_host)
    key.chmod(0o600)
    text = f"[peer_tls]\nkey_file = '{key}'\ntrust_file = '{authority.file}'\n"
    for i, (scheme, host) in enumerate(zip(("tcp", "tcp", last_scheme), hosts, strict=True), 1):
        addresses = {"quorum": f"{scheme}://{host}:{2880 + i}", "election": f"{scheme}://{host}:{3880 + i}"}
        text += peer_table(i, client=f"tcp://{host}:{2180 + i}", **addresses)
    file.write_text(text)
    return file


ELSEWHERE = ("203.0.113.1", "203.0.113.2", "203.0.113.3")
SECOND_IS_HERE = ("203.0.113.1", "127.0.0.1", "203.0.113.3")


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("hosts", "certificate_host", "server", "warning"),
    [
        (SECOND_IS_HERE, "127.0.0.1", 2, None),
        (SECOND_IS_HERE, "203.0.113.1", 2, "not for 127.0.0.1, so other peers refuse it"),
        (ELSEWHERE, "203.0.113.2", 1, "pass --id"),
        (("127.0.0.1",) * 3, "203.0.113.2", 1, "not for 127.0.0.1, so other peers refuse it"),
    ],
)
def test_certificate_is_judged_for_the_peer_on_this_machine(tmp_path, hosts, certificate_host, server, warning):
    file = write_tls_peers(tmp_path, hosts, certificate_host)
    report = json.loads(CliRunner().invoke(app, ["check", str(file), "--json"]).stdout)
    assert report["server"] == server
    assert [warning in line for line in report["warnings"]] == [True] * bool(warning)


@pytest.mark.realtime
def test_addresses_of_all_peers_are_judged_without_an_id(tmp_path):
    file = write_tls_peers(tmp_path, SECOND_IS_HERE, "127.0.0.1", last_scheme="ws")
    assert CliRunner().invoke(app, ["check", str(file), "--id", "2"]).exit_code == 0
    refused = CliRunner().invoke(app, ["check", str(file)])
    assert refused.exit_code == 2
    assert "ws://203.0.113.3:2883 would accept an unauthenticated peer" in refused.stderr


@pytest.mark.parametrize(("line", "warns"), [("", True), ("admin.enableServer=false", False)])
def test_https_without_an_admin_port_gives_a_warning(check, line, warns):
    result = check(f"admin.forceHttps=true\n{line}")
    assert (result.exit_code, "no effect without an admin port" in result.output) == (0, warns)


def test_deeply_nested_toml_is_a_configuration_error(tmp_path):
    (file := tmp_path / "peers.toml").write_text(f"a = {'[' * 5000}{']' * 5000}\n[[peer]]\nid = 1\n")
    result = CliRunner().invoke(app, ["check", str(file)])
    assert (result.exit_code, "invalid TOML" in result.output) == (2, True)


@pytest.mark.parametrize(
    ("servers", "lines", "warning"),
    [
        (3, "group.1=1:2:3 weight.1=0 weight.2=0 weight.3=0", "no leader can be elected"),
        (3, "group.1=1:2:3 weight.1=2", "the failure of server 1 ends the quorum"),
        (3, "weight.1=2", "weights have no effect without groups"),
        (3, "oraclePath=/oracle", "breaks ties only between two voters"),
        (2, "oraclePath=/oracle group.1=1:2", "breaks ties only between two voters"),
        (1, "leaderServes=no standaloneEnabled=false", "no client can connect"),
        (2, "oraclePath=/oracle", None),
        (4, "group.1=1:2:3:4 weight.4=0 leaderServes=no", None),
    ],
)
def test_quorum_rules_without_the_intended_effect_are_warnings(check, servers, lines, warning):
    listed = [f"server.{sid}=127.0.0.{sid}:2888:3888" for sid in range(1, servers + 1)]
    result = check("\n".join(["initLimit=5", "syncLimit=2", *listed, *lines.split()]), "--id", "1", "--json")
    assert result.exit_code == 0
    found = [each for each in json.loads(result.stdout)["warnings"] if "can be read by" not in each]
    assert [warning in each for each in found] == [True] * bool(warning), found
