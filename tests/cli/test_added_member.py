"""``members --add`` on an ensemble with only TLS ports: a plain address is reported, and the manual's form is not."""

import re
from pathlib import Path

import pytest

from tests.kit.certificates import Authority
from tests.kit.command_line import run
from tests.kit.launcher import Server, ServerGroup, free_ports, peer_table, port_tables, serve_command, wait_until
from trioquorum.config import ServerConfig
from trioquorum.config.server import MembershipSource
from trioquorum.events import Events
from trioquorum.server.peer.membership.dynamic_file import ConfigFiles
from trioquorum.tools.local.ensemble import assign_ports
from trioquorum.transport import Address

PAGE = Path(__file__).parents[2] / "ops/docs/resize.md"


@pytest.mark.parametrize("schemes", [(), ("tcp",), ("tls",), ("tcp", "tls")], ids=str)
def test_plain_port_is_reported_only_if_the_file_has_only_tls(tmp_path, schemes):
    config = ServerConfig(
        my_id=1,
        data_dir=tmp_path,
        data_log_dir=tmp_path,
        peers=tuple(assign_ports(3, 2181)),
        client_addresses=tuple(Address(scheme, "127.0.0.1", port) for port, scheme in enumerate(schemes, 2281)),
        membership_source=MembershipSource(tmp_path / "peers.toml"),
    )
    warning = ConfigFiles(config, Events()).describe_plain_port((config.me.client,), config.quorum_config())
    assert bool(warning) == (schemes == ("tls",))


@pytest.mark.daily
@pytest.mark.realtime
def test_plain_port_from_a_reconfiguration_is_reported_until_it_is_removed(tmp_path):
    ca, (secure, quorum, election), (plain,) = Authority(tmp_path), port_tables((1, 2), 3), free_ports(1)
    text = "[ensemble]\nreconfig_enabled = true\n[auth]\nskip_acl = true\n"
    text += f'[tls]\nkey_file = "{ca.issue("server.pem")}"\nclient_auth = "none"\n'
    for i in (1, 2):
        addresses = {"quorum": f"tcp://127.0.0.1:{quorum[i]}", "election": f"tcp://127.0.0.1:{election[i]}"}
        text += peer_table(i, secure_client=f"tls://127.0.0.1:{secure[i]}", **addresses)
    (file := tmp_path / "peers.toml").write_text(text)
    where = ("--ensemble", file, "--tls-authority", ca.file)
    warning = f"serves clients without TLS at tcp://127.0.0.1:{plain}"

    def start(i):
        group.servers[i].launch(serve_command("--id", i, "--peers", file, "--data-dir", tmp_path / f"data{i}"))

    def add(line):
        code, _, error = run("members", "--add", line, *where, "--wait", "60")
        assert code == 0, error

    def wait_for_status(*, warns):
        def matches():
            code, output, _ = run("status", "--strict", "--json", *where)
            return (code != 0, warning in output) == (warns, warns)

        wait_until("status shows the ports", matches)

    def find_remedies():
        return re.findall(r"members --add '(.*?)'", run("status", "--json", *where)[1])

    with ServerGroup({i: Server(tmp_path / f"log{i}", secure[i]) for i in (1, 2)}) as group:
        start(1)
        start(2)
        wait_for_status(warns=False)
        for sid in (2, 3):
            mistyped = f"server.{sid}=127.0.0.1:{quorum[2]}:{election[2]};{secure[2]}"
            code, _, error = run("members", "--add", mistyped, *where, "--wait", "60")
            assert (code, "put ;; before a TLS address" in error) == (2, True), error
        implicit = f"server.2=127.0.0.1:{quorum[2]}:{election[2]};127.0.0.1:{plain}"
        code, _, error = run("members", "--add", implicit, *where, "--wait", "60")
        assert (code, "would open a plain client port" in error) == (2, True), error
        add(f"server.2=127.0.0.1:{quorum[2]}:{election[2]};tcp://127.0.0.1:{plain}")
        wait_for_status(warns=True)
        wait_until("the log has the warning", lambda: group.servers[2].output().count(warning) == 1)
        group.stop(2)
        start(2)
        wait_until("the restart repeats the warning", lambda: group.servers[2].output().count(warning) == 2)
        wait_for_status(warns=True)

        remedy = wait_until("status shows the remedy", find_remedies)[0]
        assert remedy == f"server.2=127.0.0.1:{quorum[2]}:{election[2]}:participant;;127.0.0.1:{secure[2]}"
        add(remedy)
        wait_for_status(warns=False)
        add(f"server.2=127.0.0.1:{quorum[2]}:{election[2]};tcp://127.0.0.1:{plain}")
        wait_for_status(warns=True)

        (documented,) = re.findall(r"`(server\.4=\S*;;\S*)`", PAGE.read_text())
        own = {
            "server.4": "server.2",
            "10.0.0.4": "127.0.0.1",
            "2888": quorum[2],
            "3888": election[2],
            "2281": secure[2],
        }
        add(re.sub("|".join(map(re.escape, own)), lambda found: str(own[found[0]]), documented))
        wait_for_status(warns=False)
        assert "without TLS" not in group.servers[1].output()
