"""An embedded server applies each setting that it is given, and warns as ``trioquorum serve`` does."""

import json
import logging
import sys
import urllib.request
from functools import partial

import pytest
from msgspec.structs import replace

import trioquorum
from tests.kit.certificates import Authority
from tests.kit.launcher import free_ports, peer_table, wait_until
from trioquorum.client.blocking import Client
from trioquorum.config import load_peers_toml, standalone
from trioquorum.embedding.server import LOCAL, _configuration
from trioquorum.errors import ConfigError
from trioquorum.events import Audited, Events
from trioquorum.server.process.program_log import LOGGER, log_events
from trioquorum.transport import Address

pytestmark = pytest.mark.realtime

ANYWHERE = "127.0.0.1:0"


def load(folder, tables="", **addresses):
    quorum, election = (f"tcp://127.0.0.1:{port}" for port in free_ports(2))
    file = folder / "peers.toml"
    file.write_text(tables + peer_table(1, quorum=quorum, election=election, client=f"tcp://{ANYWHERE}", **addresses))
    return load_peers_toml(file, 1, folder / "data")


def test_settings_override_single_keys_of_a_loaded_configuration(tmp_path):
    tables = '[ensemble]\nquotas_enforced = true\n[auth]\nsasl_users = {app = "word"}\n[limits]\nconnections_max = 7\n'
    loaded = load(tmp_path, tables)
    given = {"audit_enabled": True, "auth": {"required_schemes": ["sasl"]}, "limits": {"connections_per_ip_max": 3}}
    assert _configuration(loaded, LOCAL, given) == replace(
        loaded,
        audit_enabled=True,
        auth=replace(loaded.auth, required_schemes=frozenset(["sasl"])),
        limits=replace(loaded.limits, connections_per_ip_max=3),
    )
    assert _configuration(loaded, "127.0.0.1:2181", {}).client_addresses == (Address("tcp", "127.0.0.1", 2181),)
    for invalid, message in [({"tick_time": 1}, "did you mean"), ({"auth": {"required_schemes": ["x509"]}}, "x509")]:
        with pytest.raises(ConfigError, match=message):
            trioquorum.Server(loaded, settings=invalid).start()


def test_a_file_is_not_taken_for_a_data_directory(tmp_path):
    load(tmp_path)
    with pytest.raises(ConfigError, match=r"peers\.toml is a file; .* trioquorum\.config"):
        trioquorum.Server(tmp_path / "peers.toml", ANYWHERE).start()


@pytest.mark.parametrize("kind", ["peer", "standalone", "metrics"])
def test_the_admin_and_metrics_ports_of_a_configuration_open(kind, tmp_path):
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    alone = standalone(tmp_path, Address.parse(f"tcp://{ANYWHERE}"))
    configs = {"standalone": replace(alone, admin=url), "metrics": replace(alone, metrics=Address.parse(url))}
    with trioquorum.Server(configs.get(kind) or load(tmp_path, admin=url)) as server, Client(server.hosts) as client:
        assert "," not in server.hosts
        client.create("/a")
        with urllib.request.urlopen(f"{url}/metrics") as reply:
            assert b"znode_count" in reply.read()
        if kind != "metrics":
            with urllib.request.urlopen(f"{url}/commands/ruok") as reply:
                assert json.load(reply)["error"] is None


@pytest.mark.slow
@pytest.mark.parametrize("entry", ["Server", "Server with a file", "cluster"])
def test_configuration_warnings_go_to_the_programs_log(entry, tmp_path, caplog):
    (tmp_path / "data/version-2").mkdir(parents=True)
    for name in ("data", "data/version-2"):
        (tmp_path / name).chmod(0o755)
    settings, me = {"auth": {"skip_acl": True}}, f"127.0.0.1:{free_ports(1)[0]}"
    expected = ["skip_acl (skipACL) is on", "data can be read by every user"]
    if entry == "cluster":
        server = trioquorum.cluster(me, [me], tmp_path / "data", settings=settings)
    elif entry == "Server":
        server = trioquorum.Server(tmp_path / "data", me, settings=settings)
    else:
        ca = Authority(tmp_path)
        keys = {"key_file": str(ca.issue("key.pem", "elsewhere.test")), "trust_file": str(ca.file)}
        config = load(tmp_path, '[auth]\nsasl_users = {app = "word"}\n')
        (tmp_path / "peers.toml").chmod(0o644)
        server = trioquorum.Server(config, settings=settings | {"peer_tls": keys})
        expected += ["peers.toml can be read by every user", "certificate is for elsewhere.test"]
    with server:
        wait_until("the warnings", lambda: all(each in caplog.text for each in expected))


@pytest.mark.parametrize("setup", ["no handler", "handler at warning", "logger at warning", "logger disabled"])
def test_an_audit_record_appears_once_whatever_the_logging_setup(setup, capsys, monkeypatch, request):
    handler = logging.StreamHandler(sys.stderr)
    handler.setLevel(logging.WARNING if setup == "handler at warning" else logging.NOTSET)
    request.addfinalizer(partial(LOGGER.setLevel, LOGGER.level))
    LOGGER.setLevel(logging.WARNING)
    monkeypatch.setattr(LOGGER, "propagate", False)
    monkeypatch.setattr(LOGGER, "handlers", [] if setup == "no handler" else [handler])
    monkeypatch.setattr(LOGGER, "disabled", setup == "logger disabled")
    log_events(events := Events(), "server", queued=False)
    events.emit(Audited(line="operation=create"))
    assert capsys.readouterr().err == "server: audit line='operation=create'\n"


@pytest.mark.slow
def test_the_switch_interval_is_restored_when_the_last_cluster_closes(tmp_path, request):
    request.addfinalizer(partial(sys.setswitchinterval, sys.getswitchinterval()))
    sys.setswitchinterval(0.005)
    first, second = (
        trioquorum.cluster(me := f"127.0.0.1:{port}", [me], tmp_path / str(port)) for port in free_ports(2)
    )
    first.start()
    with second:
        first.close()
        assert sys.getswitchinterval() == pytest.approx(0.0005, rel=0.01)
    assert sys.getswitchinterval() == pytest.approx(0.005, rel=0.01)
