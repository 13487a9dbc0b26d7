"""Servers log in to each other with Kerberos, with MIT's KDC, and also beside ZooKeeper 3.10."""

import shutil
import tempfile
import time
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.compatibility.interop.kdc import CLIENT, REALM, TRUSTED, call, needs_kdc
from tests.compatibility.interop.kerberos_peers import JAAS_FILE, SWITCHES, KerberosEnsemble, name_principal
from tests.compatibility.interop.kit import write_through
from tests.kit.launcher import four_letter, java_3_10_missing, wait_until
from tests.kit.load import Load
from trioquorum.cli import app
from trioquorum.server.peer.links.kerberos import RETRY_INTERVAL_S
from trioquorum.server.peer.links.ticket_directories import PREFIX, SHARED_MEMORY

pytestmark = [pytest.mark.realtime, pytest.mark.interop, needs_kdc]

needs_zookeeper = pytest.mark.skipif(java_3_10_missing() is not None, reason=str(java_3_10_missing()))
with_and_without_tls = pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])

OURS = ("ours",) * 3
PORTS = ("election", "quorum")


def run(*arguments, **variables):
    result = CliRunner().invoke(app, list(map(str, arguments)), env=variables)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.fixture
def modify_principals(kdc):
    """Return a function that passes options to ``modprinc`` for the three servers. The changes end with the test."""

    def modify(options):
        for i in (1, 2, 3):
            call("kadmin.local", "-q", f"modprinc {options} {name_principal(i)}")

    yield modify
    modify("-requires_preauth +allow_tix -maxlife 1d")


def wait_for_renewal(kdc, ids):
    """Wait until each of the servers ``ids`` has logged in at the KDC again."""
    before = {i: kdc.count_logins(name_principal(i), "ISSUE") for i in ids}
    wait_until("a renewal", lambda: all(kdc.count_logins(name_principal(i), "ISSUE") > before[i] for i in ids))


def replace_leader(ensemble):
    """Kill the leader, and write through its successor. Return the id of the killed server."""
    ensemble.kill(leader := ensemble.leader())
    ensemble.wait_serving()
    write_through(ensemble, ensemble.leader())
    return leader


@pytest.mark.long
def test_only_members_are_admitted_and_an_election_needs_no_kdc(kdc, tmp_path):
    strangers = {CLIENT: kdc.folder / "client.keytab", f"client@{TRUSTED}": kdc.folder / "trusted.keytab"}
    for name, principal in (("other-service", f"hbase/127.0.0.1@{REALM}"), ("other-host", name_principal(9))):
        strangers[principal] = kdc.add_keytab(name, principal)
    with KerberosEnsemble(kdc, tmp_path, OURS) as ensemble:
        ensemble.start().wait_serving()
        leader, follower = ensemble.leader(), ensemble.followers()[0]
        for port in PORTS:
            assert ensemble.is_admitted(ensemble.keytabs[follower], name_principal(follower), leader, port)
            for principal, keytab in strangers.items():
                assert not ensemble.is_admitted(keytab, principal, leader, port), (principal, port)
        flags = f"-D{JAAS_FILE}={ensemble.jaas_file}"
        run("backup", tmp_path / "backup", "--ensemble", ensemble.config_file(follower), SERVER_JVMFLAGS=flags)
        with kdc.frozen():
            replace_leader(ensemble)
    stored = [file for file in tmp_path.glob("server*/data/**/*") if file.is_file()]
    assert stored
    assert [file for file in stored if b"krbtgt" in file.read_bytes()] == []


@pytest.mark.nightly
@needs_zookeeper
@pytest.mark.timeout(280)
@with_and_without_tls
def test_three_rolling_restarts_turn_kerberos_on(kdc, tmp_path, has_tls):
    kinds = ("ours", "java-3.10", "ours")
    with KerberosEnsemble(kdc, tmp_path, kinds, ["fips-mode=true"], steps=0, has_tls=has_tls) as ensemble:
        ensemble.start().wait_serving()
        load = Load(ensemble, writers=1)
        with load, load.paced():
            for steps in (1, 2, 3):
                for i in ensemble.ids:
                    ensemble.restart(i, [*ensemble.lines, *SWITCHES[:steps]])
                    ensemble.wait_serving()
        ensemble.wait_equal()
        assert load.check(ensemble.trees()[0]) == []
        assert "Successfully completed the authentication using SASL" in ensemble.servers[2].output()


@pytest.mark.nightly
@needs_zookeeper
@pytest.mark.timeout(280)
@with_and_without_tls
def test_takeover_of_zookeeper_and_its_rollback(kdc, tmp_path, has_tls):
    with KerberosEnsemble(kdc, tmp_path, ("java-3.10",) * 3, has_tls=has_tls) as ensemble:
        ensemble.start().wait_serving()
        load = Load(ensemble, writers=1)
        with load, load.paced():
            assert sorted(ensemble.take_over("ours")) == ensemble.ids
            run("backup", tmp_path / "backup", "--ensemble", ensemble.config_file(1))
            assert sorted(ensemble.take_over("java-3.10")) == ensemble.ids
        ensemble.wait_equal()
        assert load.check(ensemble.trees()[0]) == []


@pytest.mark.nightly
@with_and_without_tls
def test_change_of_members_changes_the_admitted_principals(kdc, tmp_path, has_tls):
    lines = ["reconfigEnabled=true", "skipACL=yes"]
    with KerberosEnsemble(kdc, tmp_path, ("ours",) * 4, lines, has_tls=has_tls, joining=[4]) as ensemble:

        def count_refusals(i):
            return sum(
                each.output().count(f"'{name_principal(i)}' is not a member") for each in ensemble.servers.values()
            )

        ensemble.start(1, 2, 3).wait_serving()
        ensemble.start(4)
        wait_until("the new server is refused", lambda: count_refusals(4))
        assert ensemble.mode(4) is None
        leader, (stays, removed) = ensemble.leader(), ensemble.followers()
        run("members", "--add", ensemble.server_lines[4], "--ensemble", ensemble.host(leader))
        ensemble.wait_serving()
        run("members", "--remove", removed, "--ensemble", ensemble.host(leader))
        ensemble.stop(removed)
        ensemble.restart(stays, [*ensemble.lines, *SWITCHES])  # Its new zoo.cfg has the original members.
        ensemble.wait_serving()
        replace_leader(ensemble)
        ensemble.restart(removed, [*ensemble.lines, *SWITCHES])
        wait_until("the removed server is refused", lambda: count_refusals(removed))
        assert ensemble.mode(removed) is None


@pytest.mark.nightly
def test_single_voter_grows_by_a_restart_with_a_longer_list(kdc, tmp_path):
    with KerberosEnsemble(kdc, tmp_path, ("ours",) * 2, ["standaloneEnabled=false"], joining=[2]) as ensemble:
        ensemble.start(1).wait_serving()
        write_through(ensemble, 1)
        ensemble.start(2).restart(1, [*ensemble.lines, *SWITCHES, ensemble.server_lines[2]])
        ensemble.wait_serving()
        write_through(ensemble, 2)
        assert "/by1" in ensemble.trees()[1]


@pytest.mark.nightly
def test_backup_reaches_its_own_server_at_a_wildcard_address(kdc, tmp_path):
    with KerberosEnsemble(kdc, tmp_path, ["ours"], ["standaloneEnabled=false"]) as ensemble:
        ensemble.server_lines[1] = f"server.1=0.0.0.0:{ensemble.quorum_ports[1]}:{ensemble.election_ports[1]}"
        ensemble.become(1, "ours")
        ensemble.wait_serving()
        file = ensemble.config_file(1)
        flags = f"-D{JAAS_FILE}={ensemble.jaas_file}"
        assert "from tcp://0.0.0.0" in run("backup", tmp_path / "backup", "--ensemble", file, SERVER_JVMFLAGS=flags)


@pytest.mark.nightly
def test_observer_admits_only_members_and_follows_a_new_leader(kdc, tmp_path):
    with KerberosEnsemble(kdc, tmp_path, ("ours",) * 4, observers=[4]) as ensemble:
        assert ensemble.start().wait_serving()[4] == "observer"
        assert ensemble.is_admitted(ensemble.keytabs[1], name_principal(1), 4, "election")
        assert not ensemble.is_admitted(kdc.folder / "client.keytab", CLIENT, 4, "election")
        replace_leader(ensemble)


@pytest.mark.nightly
def test_server_responds_while_the_kdc_hangs_and_a_start_removes_abandoned_tickets(kdc, tmp_path):
    def list_ticket_directories():
        parent = SHARED_MEMORY if SHARED_MEMORY.is_dir() else Path(tempfile.gettempdir())
        return set(parent.glob(f"{PREFIX}*"))

    with KerberosEnsemble(kdc, tmp_path, OURS) as ensemble:
        ensemble.start().wait_serving()
        ensemble.kill(follower := ensemble.followers()[0])
        before = list_ticket_directories()
        with kdc.frozen():
            server = ensemble.start(follower).servers[follower]
            wait_until("a link times out", lambda: "the KDC does not respond" in server.output())
            assert "not currently serving" in four_letter(server.port, "srvr", 10), "too slow, or the loop is blocked"
            abandoned = list_ticket_directories() - before
            ensemble.kill(follower)
        assert any(map(Path.exists, abandoned))
        ensemble.start(follower).wait_serving()
        wait_until("the directory is removed", lambda: not any(map(Path.exists, abandoned)))


@pytest.mark.nightly
def test_outdated_keytab_is_tried_once_and_its_replacement_needs_no_restart(kdc, tmp_path, modify_principals):
    with KerberosEnsemble(kdc, tmp_path, OURS) as ensemble:
        modify_principals("+requires_preauth")  # Only then does the KDC see a wrong key.
        current = kdc.add_keytab(f"{tmp_path.name}-current", name_principal(3))
        failures = kdc.count_logins(name_principal(3), "PREAUTH_FAILED")
        ensemble.start(3)
        wait_until("the warning", lambda: "its key is outdated or wrong" in ensemble.servers[3].output())
        first_attempt = kdc.count_logins(name_principal(3), "PREAUTH_FAILED")
        assert failures < first_attempt <= failures + 2
        ensemble.start(1, 2).wait_serving(1, 2)
        time.sleep(2 * RETRY_INTERVAL_S)
        assert (kdc.count_logins(name_principal(3), "PREAUTH_FAILED"), ensemble.mode(3)) == (first_attempt, None)
        shutil.copyfile(current, ensemble.keytabs[3])
        ensemble.wait_serving()


@pytest.mark.nightly
def test_tickets_are_renewed_and_status_reports_a_failed_renewal(kdc, tmp_path, modify_principals):
    def reports_failure():
        status = CliRunner().invoke(app, ["status", "--ensemble", ensemble.hosts]).output
        return "cannot renew its Kerberos tickets" in status

    with KerberosEnsemble(kdc, tmp_path, OURS) as ensemble:
        modify_principals("-maxlife 12s")
        ensemble.start().wait_serving()
        modify_principals("-allow_tix")
        wait_until("status reports the failure", reports_failure)
        write_through(ensemble, ensemble.followers()[0])
        modify_principals("+allow_tix")
        wait_until("status no longer reports the failure", lambda: not reports_failure())
        wait_for_renewal(kdc, ensemble.ids)  # The first tickets have expired by now.
        replace_leader(ensemble)
