"""Ensembles of real processes whose peers use different transports and authenticate each other with secrets."""

import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pytest
import trustme
from kazoo.exceptions import ConnectionLoss

from tests.kit.certificates import peer_transports
from tests.kit.launcher import four_letter, wait_until
from tests.kit.processes import Ensemble
from tests.kit.samples import sample
from trioquorum.errors import ConfigError

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.timeout(180)]


def reached_by(ensemble: Ensemble, **schemes: str) -> None:
    """Set the transport of each named peer's quorum and election ports, as in ``peer1="ws"``."""
    text = ensemble.config.read_text()
    for name, scheme in schemes.items():
        peer = int(name.removeprefix("peer"))
        for port in (ensemble.quorum_ports[peer], ensemble.election_ports[peer]):
            text = text.replace(f"tcp://127.0.0.1:{port}", f"{scheme}://127.0.0.1:{port}")
    ensemble.config.write_text(text)


def works(ensemble: Ensemble, options: Sequence[str] = ()) -> None:
    """Check that the ensemble serves, and fails over when its leader is killed."""
    ensemble.wait_serving()
    client = ensemble.client()
    try:
        client.create("/a", b"1")
        first = ensemble.leader()
        ensemble.kill(first)
        second = ensemble.leader()
        assert second != first
        # This read waits while the connection is parked, and fails if that takes longer than one short tick.
        with suppress(ConnectionLoss):
            client.exists("/a")
        client.set("/a", b"2")
        ensemble.start(first, options=options)
        ensemble.wait_serving()
        ensemble.wait_equal()
        again = ensemble.client(first)
        assert again.get("/a")[0] == b"2"
        again.stop()
        again.close()
    finally:
        client.stop()
        client.close()


@pytest.mark.daily
@pytest.mark.parametrize(
    "by_websocket",
    [pytest.param((1,), marks=pytest.mark.nightly), pytest.param((3,), marks=pytest.mark.nightly), (1, 3)],
    ids=str,
)
def test_ensemble_with_tcp_and_websocket_peers(tmp_path: Path, by_websocket: tuple[int, ...]) -> None:
    with Ensemble(tmp_path) as ensemble:
        reached_by(ensemble, **{f"peer{peer}": "ws" for peer in by_websocket})
        ensemble.start()
        works(ensemble)


@pytest.mark.daily
def test_connection_is_kept_if_votes_use_websocket_and_the_new_leader_uses_tcp(tmp_path):
    with Ensemble(tmp_path, tick_time_ms=10_000) as ensemble:  # A connection waits one tick for the new leader.
        reached_by(ensemble, peer1="ws", peer3="ws")
        ensemble.start(1, 3).wait_serving()
        ensemble.start(2).wait_serving()
        client = ensemble.client(1, timeout_s=60)
        try:
            ensemble.wait_equal()
            ensemble.kill(3)
            (report,) = wait_until("peer 1 reports its connections", lambda: ensemble.events(1, "connections_kept"))
            assert (ensemble.leader(), report["kept"], report["closed"]) == (2, 1, {})
            client.create("/a")
        finally:
            client.stop()
            client.close()


@pytest.mark.daily
@pytest.mark.realtime
def test_peer_accepts_tcp_and_websocket_on_one_port(tmp_path: Path) -> None:
    with Ensemble(tmp_path) as ensemble:
        as_tcp = ensemble.config.read_text()
        # All listen for both. 2 and 3 dial peer 1, as peers do whose number is lower: one by each.
        for peer, others in ((1, "tcp+ws"), (2, "ws"), (3, "tcp")):
            ensemble.config.write_text(as_tcp)
            reached_by(ensemble, **{f"peer{i}": "tcp+ws" if i == peer else others for i in ensemble.ids})
            ensemble.start(peer)
            wait_until("it has read its file", lambda i=peer: four_letter(ensemble.ports[i], "ruok") == "imok")
        ensemble.wait_serving()
        came = {up["peer"]: up["address"] for up in ensemble.events(1, "link_up") if up["kind"] == "election"}
        assert came[2].startswith("ws://")
        assert came[3].startswith("tcp://")
        works(ensemble)


def secrets(folder: Path) -> list[str]:
    """Return the ``serve`` options for a token, a loopback certificate and its CA."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(folder / "authority.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "peer.pem")
    (folder / "token").write_text("a secret of this ensemble\n")
    return [
        "--link-token-file", str(folder / "token"),
        "--link-certificate", str(folder / "peer.pem"),
        "--link-authority", str(folder / "authority.pem"),
    ]  # fmt: skip


@pytest.mark.long
def test_peers_authenticate_by_token_and_certificate(tmp_path: Path) -> None:
    options = secrets(tmp_path)
    with Ensemble(tmp_path) as ensemble:
        reached_by(ensemble, peer1="wss", peer2="wss", peer3="ws")
        ensemble.start(options=options)
        works(ensemble, options)
        for known, code in ((options, 0), ([], 1)):
            copy = tmp_path / f"copy-{code}"
            command = [sys.executable, "-m", "trioquorum", "backup", copy, "--peers", ensemble.config, *known]
            done = subprocess.run([*map(str, command), "--patience", "1"], capture_output=True, text=True, check=False)
            assert done.returncode == code, done.stderr
            assert ("also pass their configuration file and their --link" in done.stderr) == bool(code)


@pytest.mark.long
@pytest.mark.parametrize("scheme", sample(["ws", "wss"], long=["wss"]))
def test_peer_with_wrong_credentials_cannot_join(tmp_path: Path, scheme: str) -> None:
    stranger = tmp_path / "stranger"
    stranger.mkdir()
    options = secrets(tmp_path)
    other = secrets(stranger)
    with Ensemble(tmp_path) as ensemble:
        reached_by(ensemble, peer1=scheme, peer2=scheme, peer3=scheme)
        if scheme == "ws":
            (stranger / "token").write_text("another secret")
        ensemble.start(1, 2, options=options)
        ensemble.wait_serving()
        ensemble.start(3, options=other)
        leader = ensemble.leader()
        ensemble.kill(leader)
        # With the stranger there would be a quorum.
        with pytest.raises(AssertionError, match="a leader"):
            ensemble.leader(20)
        assert ensemble.events(3, "link_up") == []


@pytest.mark.daily
def test_log_status_and_backup_name_the_option_of_a_missing_token(tmp_path):
    def run(*arguments):
        command = [sys.executable, "-m", "trioquorum", *arguments, "--peers", ensemble.config]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=90)
        return done.stdout + done.stderr

    with Ensemble(tmp_path) as ensemble:
        reached_by(ensemble, peer1="ws", peer2="ws", peer3="ws")
        ensemble.start(1, 3, options=secrets(tmp_path)[:2])
        ensemble.wait_serving()
        ensemble.start(2)
        denied, *_ = wait_until("peer 2 is refused", lambda: ensemble.events(2, "link_denied"))
        assert "--link-token-file" in denied["reason"]
        wait_until("status names the option", lambda: "--link-token-file" in run("status"))
        assert "--link-token-file" in run("backup", tmp_path / "copy", "--patience", "3600")


def test_unusable_certificate_files_are_reported(tmp_path: Path) -> None:
    authority = trustme.CA()
    certificate, key = tmp_path / "a.pem", tmp_path / "k.pem"
    authority.cert_pem.write_to_path(certificate)
    for options in (
        {"certificate": tmp_path / "none.pem"},
        {"certificate": certificate},
        {"authority": tmp_path / "none.pem"},
        {"key": key},
    ):
        with pytest.raises(ConfigError, match=r"\.pem: "):
            peer_transports(**options)
    assert peer_transports(authority=certificate)["tcp"] is not None
