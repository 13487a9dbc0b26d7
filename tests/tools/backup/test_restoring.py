"""``trioquorum recover`` and ``purge``, and repeated backups."""

import json
import shutil
from pathlib import Path

import pytest

from tests.kit.command_line import run
from tests.kit.processes import Ensemble, tree_of
from tests.tools.backup.directories import lay_out, listing, loaded
from tests.tools.backup.kit import tree_state
from trioquorum import Server
from trioquorum.client.blocking import Client
from trioquorum.tools.backup.archive import MANIFEST

NEWEST, OLDER = "ens-leader-loss-s3", "ens-restart-snap-s1"


def test_recover_dry_run_changes_nothing(tmp_path: Path) -> None:
    newest, older = lay_out(NEWEST, tmp_path / "a"), lay_out(OLDER, tmp_path / "b")
    before = {**listing(newest), **listing(older)}
    code, out, _ = run("recover", older, newest, tmp_path / "new", "--dry-run")
    assert code == 0
    assert f"{tmp_path / 'new'}: empty" in out
    assert f"from {newest}, in epoch " in out
    changed = {name: data for name, data in {**listing(newest), **listing(older)}.items() if before.get(name) != data}
    assert {Path(name).name for name in changed} <= {"trioquorum.lock"}


def test_declined_recover_changes_nothing(tmp_path: Path) -> None:
    newest = lay_out(NEWEST, tmp_path / "a")
    code, _, _ = run("recover", newest)
    assert code == 1
    assert [folder.name for folder in newest.iterdir()] == ["version-2"]


def test_recover_installs_newest_history_and_keeps_old_files(tmp_path: Path) -> None:
    newest, older = lay_out(NEWEST, tmp_path / "a"), lay_out(OLDER, tmp_path / "b")
    wanted, before = tree_state(loaded(newest)), listing(newest / "version-2")
    code, out, err = run("recover", older, newest, tmp_path / "new", "--yes")
    assert (code, err) == (0, "")
    for folder in (newest, older, tmp_path / "new"):
        assert tree_state(loaded(folder)) == wanted
        assert f"in epoch {(folder / 'version-2' / 'currentEpoch').read_text()}." in out
    kept = newest / "version-2.before-recovery-1"
    assert str(kept) in out
    assert before.items() <= listing(kept).items()


def test_recover_reports_corrupt_directory(tmp_path: Path) -> None:
    newest, damaged = lay_out(NEWEST, tmp_path / "a"), lay_out("damaged/flip-middle-txn", tmp_path / "b")
    code, _, err = run("recover", newest, damaged, "--dry-run")
    assert (code, f"{damaged} cannot be used, omit it: log." in err) == (10, True)


def test_recover_rejects_duplicate_directory(tmp_path: Path) -> None:
    newest = lay_out(NEWEST, tmp_path / "a")
    (tmp_path / "same").symlink_to(newest)
    code, _, err = run("recover", newest, tmp_path / "same", "--yes")
    assert (code, "same: is specified twice" in err) == (2, True)
    assert [folder.name for folder in newest.iterdir()] == ["version-2"]


@pytest.mark.realtime
@pytest.mark.long
def test_recovered_ensemble_serves_again(tmp_path: Path) -> None:
    with Ensemble(tmp_path) as ensemble:
        ensemble.start().wait_serving()
        client = ensemble.client()
        for number in range(20):
            client.create(f"/node{number}", b"kept")
        ensemble.wait_equal()
        before = tree_of(client)
        client.stop()
        client.close()
        for i in ensemble.ids:
            ensemble.kill(i)
        for i in (2, 3):
            shutil.rmtree(ensemble.data_dir(i))
        code, _, err = run("recover", *map(ensemble.data_dir, ensemble.ids), "--yes")
        assert (code, err) == (0, "")
        ensemble.start().wait_serving()
        client = ensemble.client(3)
        assert tree_of(client) == before
        client.create("/after")
        client.stop()
        client.close()


def test_purge_removes_old_snapshots(tmp_path: Path) -> None:
    source = lay_out(OLDER, tmp_path / "a")
    folder = source / "version-2"
    newest = max(folder.glob("snapshot.*"))
    for zxid in range(1, 6):
        shutil.copy(newest, folder / f"snapshot.{zxid:x}")
    code, out, _ = run("purge", source, "--keep", 3)
    assert (code, out.splitlines()[0]) == (0, "removed:")
    assert len(list(folder.glob("snapshot.*"))) == 3
    assert newest.exists()
    assert run("purge", source)[1] == "nothing to remove\n"


@pytest.mark.slow
def test_rotation_keeps_newest_backups_and_unrelated_files(tmp_path: Path) -> None:
    source, shelf = lay_out(OLDER, tmp_path / "a"), tmp_path / "backups"
    (shelf / "mine").mkdir(parents=True)
    made = []
    for _ in range(4):
        code, out, _ = run("backup", shelf, "--data-dir", source, "--keep", 2, "--json")
        assert (code, json.loads(out)["format"]) == (0, 1)
        made.append(max(folder.name for folder in shelf.iterdir() if folder.name != "mine"))
    assert sorted(folder.name for folder in shelf.iterdir()) == [*made[-2:], "mine"]
    assert all((shelf / name / MANIFEST).is_file() for name in made[-2:])


@pytest.mark.slow
def test_rotation_does_not_count_damaged_backups(tmp_path: Path) -> None:
    source, shelf = lay_out(NEWEST, tmp_path / "a"), tmp_path / "backups"
    for _ in range(2):
        assert run("backup", shelf, "--data-dir", source, "--keep", 2)[0] == 0
    good, damaged = sorted(shelf.iterdir())
    next(damaged.glob("snapshot.*")).write_bytes(b"")
    code, _, err = run("backup", shelf, "--data-dir", source, "--keep", 2)
    assert (code, f"{damaged}: checksum mismatch" in err, good.exists()) == (0, True, True)


@pytest.mark.slow
def test_rotation_keeps_backups_with_later_transactions(tmp_path: Path) -> None:
    shelf = tmp_path / "backups"
    assert run("backup", shelf, "--data-dir", lay_out(NEWEST, tmp_path / "a"), "--keep", 1)[0] == 0
    code, _, err = run("backup", shelf, "--data-dir", lay_out(OLDER, tmp_path / "b"), "--keep", 1)
    assert (code, "no backup was removed" in err, len(list(shelf.iterdir()))) == (3, True, 2)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize("has_cluster_id", [True, False], ids=["current manifest", "manifest of 0.1.0"])
def test_rotation_keeps_the_backups_from_before_a_data_loss(tmp_path: Path, has_cluster_id: bool) -> None:
    """The server that started empty has already passed the zxid of the lost data."""

    def write_and_back_up(data_dir: Path, writes: int) -> str:
        with Server(data_dir, "127.0.0.1:0") as server, Client(server.hosts) as client:
            for _ in range(writes):
                client.set("/", b"")
        code, _, err = run("backup", shelf, "--data-dir", data_dir, "--keep", 2)
        assert code == 0, err
        return err

    shelf = tmp_path / "backups"
    write_and_back_up(tmp_path / "lost", 1)
    (precious,) = shelf.iterdir()
    if not has_cluster_id:
        manifest = json.loads((precious / MANIFEST).read_text())
        manifest.pop("source_cluster_id", None)
        (precious / MANIFEST).write_text(json.dumps(manifest))
    warnings = [write_and_back_up(tmp_path / "new", 5) for _ in range(3)]
    assert (precious.exists(), len(list(shelf.iterdir()))) == (True, 3)
    assert all(precious.name in each for each in warnings)


@pytest.mark.slow
@pytest.mark.realtime
def test_rotation_removes_backups_of_the_same_ensemble_that_record_no_cluster_id(tmp_path: Path) -> None:
    data_dir, shelf = tmp_path / "data", tmp_path / "backups"
    with Server(data_dir, "127.0.0.1:0") as server, Client(server.hosts):
        pass
    assert run("backup", shelf, "--data-dir", data_dir, "--keep", 1)[0] == 0
    (older,) = shelf.glob(f"*/{MANIFEST}")
    manifest = json.loads(older.read_text())
    del manifest["source_cluster_id"]
    older.write_text(json.dumps(manifest))
    assert run("backup", shelf, "--data-dir", data_dir, "--keep", 1)[::2] == (0, "")
    assert not older.exists()


@pytest.mark.slow
@pytest.mark.parametrize("keep", [1, 2])
def test_backup_from_the_future_displaces_no_other(tmp_path: Path, keep: int) -> None:
    source, shelf = lay_out(NEWEST, tmp_path / "a"), tmp_path / "backups"
    assert run("backup", shelf / "29990101T000000.000Z", "--data-dir", source)[0] == 0
    for _ in range(3):
        code, _, err = run("backup", shelf, "--data-dir", source, "--keep", keep)
        assert (code, "dated in the future" in err) == (0, True)
    assert [folder.name < "2999" for folder in sorted(shelf.iterdir())] == [True] * keep + [False]


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize("has_lost_writes", [True, False])
def test_rotation_keeps_the_last_backup_before_each_rollback(tmp_path: Path, has_lost_writes: bool) -> None:
    data_dir, shelf = tmp_path / "data", tmp_path / "backups"

    def write() -> int:
        with Server(data_dir, "127.0.0.1:0") as server, Client(server.hosts) as client:
            return client.set("/", b"").mzxid

    def back_up() -> Path:
        code, _, err = run("backup", shelf, "--data-dir", data_dir, "--keep", 1)
        assert code == 0, err
        return max(shelf.iterdir())

    precious = []
    for _ in range(2):
        earlier = write()
        precious.append(back_up())
        later = write()
        write()
        assert run("log", "truncate", data_dir, "--to", hex(earlier if has_lost_writes else later))[0] == 0
        write()
        back_up()
    newest = back_up()
    assert sorted(shelf.iterdir()) == [*precious, newest]
