"""Real peers are killed and restarted: no acknowledged write is lost, whichever way they synchronize."""

import random
import shutil
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.compatibility.interop.crash_points import ANY_MOMENT, WAITING, crash, some
from tests.compatibility.interop.crashes import check_all, leave_an_uncommitted_tail, progress, restart, trees
from tests.kit.launcher import WITHIN_S, wait_until
from tests.kit.load import Load
from tests.kit.processes import Ensemble
from tests.kit.samples import sample

pytestmark = [pytest.mark.realtime, pytest.mark.interop, pytest.mark.slow]

# ----------------------------------------------------------------------------------------------------------------------
# kill -9 under load: every acknowledged write is there afterwards, on every peer, and all trees are equal.


@pytest.mark.parametrize("kills", [4, pytest.param(20, marks=pytest.mark.nightly)])
def test_no_write_lost_across_repeated_leader_kills(fresh: Ensemble, kills: int) -> None:
    rng = random.Random(20)
    fresh.start().wait_serving()
    with Load(fresh) as load:
        for _ in range(kills):
            progress(load, 100)
            killed = fresh.leader()
            fresh.kill(killed)
            wait_until("another leader", lambda: any(mode == "leader" for mode in fresh.modes().values()))
            progress(load, 5)
            restart(fresh, load, killed)
            if rng.random() < 0.3:
                progress(load, 100)
                other = rng.choice(fresh.followers())
                fresh.kill(other)
                progress(load, 5)
                restart(fresh, load, other)
    check_all(fresh, load)
    assert all(writer.session_losses == 0 for writer in load.writers)


@pytest.mark.nightly
def test_no_write_lost_when_all_peers_are_killed(fresh: Ensemble) -> None:
    fresh.start().wait_serving()
    with Load(fresh) as load:
        for _ in range(3):
            progress(load, 200)
            for i in fresh.ids:
                fresh.kill(i)
            time.sleep(0.05)
            fresh.start().wait_serving()
    check_all(fresh, load)


@pytest.mark.nightly
def test_graceful_restart_under_load(fresh: Ensemble) -> None:
    """SIGTERM ends a peer within five seconds, exit code 0, and loses nothing either."""
    fresh.start().wait_serving()
    with Load(fresh) as load:
        for i in fresh.ids:
            progress(load)
            assert fresh.stop(i, timeout_s=5) == 0
            fresh.start(i)
            fresh.wait_serving()
    check_all(fresh, load)


@pytest.mark.nightly
def test_leader_failover_over_websocket(tmp_path: Path) -> None:
    with Ensemble(tmp_path, observers=1, scheme="ws").start() as ensemble:
        ensemble.wait_serving()
        with Load(ensemble) as load:
            for _ in range(3):
                progress(load)
                killed = ensemble.leader()
                ensemble.kill(killed)
                wait_until("another leader", lambda: any(mode == "leader" for mode in ensemble.modes().values()))
                progress(load)
                ensemble.start(killed).wait_serving()
        check_all(ensemble, load)
        assert all(event["address"].startswith("ws://") for event in ensemble.events(1, "link_up"))
        assert ensemble.events(1, "link_up")


# ----------------------------------------------------------------------------------------------------------------------
# A few of the kills of ``crash_points``: at each kind of point, and at a random moment.

SEED = 20


def test_no_acknowledged_write_lost_at_any_crash_point(tmp_path: Path) -> None:
    points = list(some(random.Random(SEED)))
    report = crash(tmp_path, iter(points), random.Random(SEED))
    assert report.problems == []
    assert report.checks == len(points)
    assert report.checked > 0
    died = Counter({point: count for point, count in report.kills.items() if point != WAITING})
    # Who dies at its start, or in an election, had another kill in front of it.
    named = Counter(point for point in points if point != ANY_MOMENT)
    assert died - Counter({ANY_MOMENT: died[ANY_MOMENT]}) == named
    assert died[ANY_MOMENT] >= 4
    assert report.kills[WAITING] == 3


# ----------------------------------------------------------------------------------------------------------------------
# How a peer that comes back is brought up to date, read from its events: SNAP, DIFF, TRUNC.


def last_sync(ensemble: Ensemble, i: int) -> dict[str, object]:
    return ensemble.events(i, "sync_received")[-1]


def assert_all_equal(ensemble: Ensemble) -> dict[str, object]:
    found = trees(ensemble)
    first = next(iter(found.values()))
    assert all(tree == first for tree in found.values())
    return first


@pytest.mark.daily
def test_empty_peer_syncs_by_snapshot(fresh: Ensemble) -> None:
    fresh.start(1, 2).wait_serving()
    client = fresh.client()
    client.create("/a", b"x" * 100_000)
    for call in [client.create_async(f"/a/{i}", bytes([i % 256]) * 1000) for i in range(1000)]:
        call.get(WITHIN_S)
    client.create("/e", ephemeral=True)
    fresh.start(3).wait_serving()
    assert last_sync(fresh, 3)["mode"] == "SNAP"
    found = assert_all_equal(fresh)
    assert len([path for path in found if path.startswith("/a/")]) == 1000
    # What it was given is on its own disk: the others go, it starts from there.
    client.stop()
    client.close()
    assert list((fresh.data_dir(3) / "version-2").glob("snapshot.*"))


def test_slightly_lagging_peer_syncs_by_diff(fresh: Ensemble) -> None:
    fresh.start().wait_serving()
    client = fresh.client(fresh.leader())
    client.create("/a")
    fresh.wait_equal()
    late = fresh.followers()[0]
    fresh.kill(late)
    for call in [client.set_async("/a", str(i).encode()) for i in range(100)]:
        call.get(WITHIN_S)
    fresh.start(late).wait_serving()
    sync = last_sync(fresh, late)
    assert (sync["mode"], sync["proposals"]) == ("DIFF", 100)
    assert assert_all_equal(fresh)["/a"][0] == b"99"  # type: ignore[index]
    client.stop()
    client.close()


@pytest.mark.daily
def test_far_lagging_peer_syncs_by_snapshot(fresh: Ensemble) -> None:
    """The peer is behind the in-memory commit log, and the log on disk is too large for a DIFF (snapshotSizeFactor)."""
    fresh.start().wait_serving()
    client = fresh.client(fresh.leader())
    client.create("/a")
    fresh.wait_equal()
    late = fresh.followers()[0]
    fresh.kill(late)
    for call in [client.set_async("/a", str(i).encode()) for i in range(1200)]:
        call.get(WITHIN_S)
    fresh.start(late).wait_serving()
    assert last_sync(fresh, late)["mode"] == "SNAP"
    assert assert_all_equal(fresh)["/a"][0] == b"1199"  # type: ignore[index]
    client.stop()
    client.close()


@pytest.fixture
def patient(tmp_path):  # type: ignore[no-untyped-def]
    """Yield three voters whose sessions last long enough that none expires during a test."""
    with Ensemble(tmp_path, tick_time_ms=1000) as made:
        yield made


@pytest.mark.daily
def test_uncommitted_tail_is_truncated(patient: Ensemble) -> None:
    old = leave_an_uncommitted_tail(patient)
    patient.start(old).wait_serving()
    assert last_sync(patient, old)["mode"] == "TRUNC"
    assert patient.events(old, "log_truncated")
    found = assert_all_equal(patient)
    assert found["/kept"][0] == b"1"  # type: ignore[index]
    assert "/lost" not in found
    # It stays gone after a restart from disk.
    patient.kill(old)
    patient.start(old).wait_serving()
    assert "/lost" not in assert_all_equal(patient)


@pytest.mark.daily
def test_tail_of_older_epoch_is_replaced_by_snapshot(patient: Ensemble) -> None:
    old = leave_an_uncommitted_tail(patient)
    client = patient.client(patient.leader())
    client.set("/kept", b"2")
    patient.start(old).wait_serving()
    assert last_sync(patient, old)["mode"] == "SNAP"
    found = assert_all_equal(patient)
    assert found["/kept"][0] == b"2"  # type: ignore[index]
    assert "/lost" not in found
    client.stop()
    client.close()
    patient.kill(old)
    patient.start(old).wait_serving()
    assert "/lost" not in assert_all_equal(patient)


def test_observer_replicates_and_forwards_writes(tmp_path) -> None:
    with Ensemble(tmp_path, observers=1) as ensemble:
        modes = ensemble.start().wait_serving()
        assert modes[4] == "observer"
        through, direct = ensemble.client(4), ensemble.client(1)
        through.create("/a", b"1")
        direct.sync("/a")
        direct.set("/a", b"2")
        through.sync("/a")
        assert through.get("/a")[0] == b"2"
        # It counts for nothing: with two voters gone there is no quorum, whatever the observer says.
        assert_all_equal(ensemble)
        for client in (through, direct):
            client.stop()
            client.close()
        ensemble.kill(4)
        shutil.rmtree(ensemble.data_dir(4))
        ensemble.start(4).wait_serving()
        assert last_sync(ensemble, 4)["mode"] == "SNAP"
        leader = ensemble.leader()
        for i in [i for i in (1, 2, 3) if i != leader]:
            ensemble.kill(i)
        wait_until("nobody serves without a quorum of voters", lambda: set(ensemble.modes().values()) == {None})


# ----------------------------------------------------------------------------------------------------------------------
# A peer whose log is damaged copies everything from the others, by itself or after --resync.


def damage(folder: Path) -> None:
    """Flip one bit in the middle of the log."""
    log = max(folder.glob("log.*"), key=lambda file: int(file.name.partition(".")[2], 16))
    content = bytearray(log.read_bytes())
    end = len(content.rstrip(b"\0"))
    content[end // 2] ^= 4
    log.write_bytes(content)


@pytest.mark.daily
@pytest.mark.parametrize("resync", sample([False, True], long=[False]))
def test_corrupt_peer_recovers(fresh: Ensemble, resync: bool) -> None:
    fresh.start().wait_serving()
    with Load(fresh) as load:
        progress(load, 300)
        peer = fresh.followers()[0]
        fresh.kill(peer)
        folder = fresh.data_dir(peer) / "version-2"
        damage(folder)
        promised = (folder / "acceptedEpoch").read_text()

        with load.paced():
            checked = subprocess.run(
                [sys.executable, "-m", "trioquorum", "log", "verify", str(fresh.data_dir(peer))],
                check=False,
                capture_output=True,
                text=True,
                timeout=WITHIN_S,
            )
            assert checked.returncode == 10
            assert any(word in checked.stdout for word in ("checksum", "length", "unterminated"))

            fresh.start(peer, options=["--resync"] * resync)
            wait_until("the peer serves", lambda: fresh.modes()[peer] == "follower")
        progress(load, 50)
    aside = fresh.data_dir(peer) / "version-2.aside-1" if resync else folder / "quarantine"
    assert sorted(file.name for file in aside.glob("log.*"))
    assert int((folder / "acceptedEpoch").read_text()) >= int(promised)
    assert not (folder / "resync").exists()
    assert fresh.events(peer, "sync_received")[-1]["mode"] == "SNAP"
    check_all(fresh, load)


def test_resyncing_peer_does_not_vote_before_sync(fresh: Ensemble) -> None:
    fresh.start().wait_serving()
    client = fresh.client()
    client.create("/kept", b"value")
    client.stop()
    client.close()
    peer, other = fresh.followers()
    for i in fresh.ids:
        fresh.kill(i)
    fresh.start(peer, options=["--resync"])
    wait_until("it says that it waits", lambda: fresh.events(peer, "data_untrusted"))
    fresh.kill(peer)
    # Restarted without the option it still must not elect somebody who knows nothing.
    fresh.start(peer)
    wait_until("it says so again", lambda: len(fresh.events(peer, "data_untrusted")) == 2)
    fresh.start(*(i for i in fresh.ids if i != peer)).wait_serving()
    client = fresh.client(peer)
    assert client.get("/kept")[0] == b"value"
    assert fresh.modes()[other] in ("leader", "follower")
    client.stop()
    client.close()


def test_standalone_server_rejects_resync(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "trioquorum", "serve", "--data-dir", str(tmp_path), "--resync"]
    refused = subprocess.run(command, check=False, capture_output=True, text=True, timeout=WITHIN_S)
    assert refused.returncode == 2
    assert "standalone" in refused.stderr
