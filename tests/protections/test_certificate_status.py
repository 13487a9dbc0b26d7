"""``status --strict`` reports the certificate problems of real servers, and lets a rolling restart repair them."""

import json

import pytest

from tests.kit.command_line import run
from tests.kit.launcher import wait_until
from tests.kit.pki import ca, crl, leaf, write_files
from tests.kit.processes import Ensemble
from trioquorum.tools.monitor import findings

pytestmark = [pytest.mark.realtime, pytest.mark.long, pytest.mark.timeout(300)]

ROOT = ca("root")


def table(name, files, *lines):
    return "\n".join([f"[{name}]", *(f"{key} = '{file}'" for key, file in files.items()), *lines])


def strict_status(ensemble):
    code, output, _ = run("status", "--strict", "-E", ensemble.config)
    return code, " ".join(output.split())


def test_rolling_restart_repairs_one_server_at_a_time(tmp_path, monkeypatch):
    old = write_files(tmp_path / "old", [leaf(ROOT, ends=-1)], [ROOT])
    new = write_files(tmp_path / "new", [leaf(ROOT)], [ROOT])
    with Ensemble(tmp_path, extra=table("tls", old, "port_unification = true"), tick_time_ms=2000) as ensemble:
        ensemble.start().wait_serving()
        assert strict_status(ensemble)[0] == 3
        assert ensemble.servers[1].output().count("certificate expired on") == 1
        ensemble.config.write_text(ensemble.config.read_text().replace(old["key_file"], new["key_file"]))
        for unrepaired, i in zip((2, 1, 0), (*ensemble.followers(), ensemble.leader()), strict=True):
            ensemble.stop(i)
            ensemble.start(i)
            wait_until("the rolling restart may continue", lambda: strict_status(ensemble)[0] == 0)
            assert (
                strict_status(ensemble)[1].count(f"{old['key_file']}: this server's certificate expired") == unrepaired
            )
            if unrepaired:
                with monkeypatch.context() as abandoned:
                    abandoned.setattr(findings, "ROLLING_RESTART_MS", 0)
                    assert strict_status(ensemble)[0] == 3


def test_status_names_the_file_without_a_quorum(tmp_path):
    files = write_files(tmp_path, [leaf(ROOT)], [ROOT, crl(ROOT, ends=-1)])
    with Ensemble(tmp_path, extra=table("peer_tls", files, "crl = true"), tick_time_ms=2000) as ensemble:
        ensemble.start(1)
        wait_until("the server responds", lambda: "not serving" in strict_status(ensemble)[1])
        assert f"{files['trust_file']}: the revocation list of CN=root expired" in strict_status(ensemble)[1]


@pytest.mark.nightly
def test_expired_list_between_peers_fails_status_until_it_is_renewed(tmp_path):
    own = [leaf(ROOT)]
    files = write_files(tmp_path, own, [ROOT, crl(ROOT)])
    with Ensemble(tmp_path, extra=table("peer_tls", files, "crl = true"), tick_time_ms=2000) as ensemble:
        ensemble.start()
        wait_until("the ensemble is healthy", lambda: strict_status(ensemble)[0] == 0)
        write_files(tmp_path, own, [ROOT, crl(ROOT, ends=-1)])
        (event,) = wait_until("the log reports the list", lambda: ensemble.events(1, "certificate_problem"))
        code, output, _ = run("status", "--strict", "--json", "-E", ensemble.config)
        assert code == 3
        assert event["reason"] in json.loads(output)["peers"][0]["problem"]
        code, _, warnings = run("check", ensemble.config, "--id", 1)
        assert (code, event["reason"] in warnings) == (0, True)
        write_files(tmp_path, own, [ROOT, crl(ROOT, ends=-1), crl(ROOT)])
        wait_until("the ensemble is healthy again", lambda: strict_status(ensemble)[0] == 0)


@pytest.mark.daily
@pytest.mark.parametrize("entry", ["CA", pytest.param("revocation list of", marks=pytest.mark.nightly)])
def test_second_client_ca_is_watched_only_while_it_has_clients(tmp_path, entry):
    second = ca("second", ends=1 if entry == "CA" else 100)
    trusted = [ROOT, crl(ROOT), second, crl(second, ends=7 if entry == "CA" else 1)]
    files = write_files(tmp_path, [leaf(ROOT)], trusted)
    client_files = write_files(tmp_path / "client", [leaf(second)], [ROOT])
    with Ensemble(
        tmp_path, 1, extra=table("tls", files, "crl = true", "port_unification = true"), tick_time_ms=2000
    ) as ensemble:
        ensemble.start().wait_serving()
        assert "CN=second" not in strict_status(ensemble)[1]
        key = client_files["key_file"]
        client = ensemble.client(use_ssl=True, ca=client_files["trust_file"], certfile=key, keyfile=key)
        try:
            wait_until("status warns", lambda: f"the {entry} CN=second expires on" in strict_status(ensemble)[1])
            wait_until("the warning does not fail status", lambda: strict_status(ensemble)[0] == 0)
        finally:
            client.stop()
            client.close()
        wait_until("the CA counts as retired", lambda: ensemble.events(1, "certificate_problems_resolved"))
