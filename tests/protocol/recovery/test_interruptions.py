"""A crash or a broken link at each step of a synchronization, an import, a restore or a recovery loses nothing."""

import os
import shutil
from contextlib import suppress
from functools import partial
from itertools import count

import pytest
import trio

from tests.protocol.recovery.countdown import Countdown, CountingDisk
from tests.protocol.recovery.disks import WRITES, directory_with, disk_states, unchecked_ensemble, without
from trioquorum.config import Settings
from trioquorum.errors import TrioquorumError
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.set_aside import finish_set_aside
from trioquorum.server.storage.snapshot_format import body_chunks
from trioquorum.testing.network import QUORUM_PORT
from trioquorum.testing.seeded import run
from trioquorum.tools.backup import importing, restoring
from trioquorum.tools.backup.create import back_up_directory
from trioquorum.tools.backup.directory import load_directory

VICTIM, BEHIND, CURRENT = 1, 2, 3


def holds_everything(peer):
    return all(path in peer.database.tree.nodes for path in WRITES)


async def _interrupt_sync(state, by_crash, steps, snapshots):
    """The only up-to-date server synchronizes the victim, and disappears when that is interrupted.

    The victim and a server that is behind must then not serve less than everything. Returns False after the last step.
    """
    disks = disk_states()
    settings = Settings(force_snapshot_sync=snapshots, read_only_enabled=True)
    async with unchecked_ensemble(settings=settings) as ensemble:
        peers, interrupted = ensemble.peers, trio.Event()
        peers[VICTIM].disk = CountingDisk(disks[state].files)
        peers[CURRENT].disk = MemoryDisk(disks["current"].files)

        def interrupt():
            ensemble.partition([VICTIM], [BEHIND], [CURRENT])
            ensemble.network.break_links(peers[VICTIM].node, peers[CURRENT].node)
            if by_crash:
                ensemble.power_off(VICTIM)
            interrupted.set()

        countdown = Countdown(steps, interrupt)

        def count_frame(nodes, port, *_):
            if port == QUORUM_PORT and nodes[0] == peers[VICTIM].node and peers[VICTIM].established is None:
                countdown.step()

        await ensemble.start(VICTIM)
        was_incomplete = peers[VICTIM].database.completeness.loss
        if by_crash:
            peers[VICTIM].disk.countdown = countdown
        else:
            ensemble._tap = count_frame
        # The server that is behind makes the quorum complete, but never receives the missing writes.
        peers[BEHIND].disk = RefusesTransactions(disks["behind"].files)
        await ensemble.start(CURRENT)
        await trio.sleep(1)
        await ensemble.start(BEHIND)
        with trio.move_on_after(5):
            await interrupted.wait()
        if not interrupted.is_set():
            await ensemble.crash()
            return False
        await ensemble.crash()
        await ensemble.wait_down(VICTIM)
        ensemble.heal()
        await ensemble.start(VICTIM, BEHIND)
        if was_incomplete and peers[VICTIM].disk.files["currentEpoch"] == disks[state].files["currentEpoch"]:
            assert peers[VICTIM].database.completeness.loss, "complete without a finished synchronization"
        with suppress(trio.TooSlowError):
            leader = await ensemble.wait_serving(VICTIM, BEHIND, within_s=2)
            assert holds_everything(peers[leader])
        await ensemble.start(CURRENT)
        await ensemble.wait_serving()
        assert all(map(holds_everything, peers.values()))
        assert len({peer.database.tree.digest for peer in peers.values()}) == 1
        return True


class RefusesTransactions(MemoryDisk):
    """A disk that hangs, until the peer crashes, on the first flush of a transaction or snapshot."""

    async def flush(self, name, size):
        while name.startswith(("log.", "snapshot.")) and size and not self.crashed:
            await trio.sleep(0.5)
        await super().flush(name, size)


@pytest.mark.slow
@pytest.mark.parametrize("by_crash", [True, False], ids=["crash", "broken link"])
@pytest.mark.parametrize(
    ("state", "snapshots"),
    [
        ("newest log lost", False),
        pytest.param("newest log lost", True, marks=pytest.mark.long),
        pytest.param("empty", False, marks=pytest.mark.long),
        pytest.param("log directory lost", False, marks=pytest.mark.long),
        pytest.param("logs and snapshots removed", False, marks=pytest.mark.long),
        pytest.param("truncated", False, marks=pytest.mark.long),
    ],
)
def test_synchronization_interrupted_at_each_step(state, snapshots, by_crash):
    disk_states()
    steps = next(step for step in count(1) if not run(step, _interrupt_sync, state, by_crash, step, snapshots))
    assert steps > 5


async def _restart_after(change):
    """Restart a complete replica right after ``change`` to its database, and return its ``Completeness``."""
    async with unchecked_ensemble() as ensemble:
        ensemble.peers[1].disk = MemoryDisk(disk_states()["just crashed"].files)
        await ensemble.start(1)
        await change(ensemble.peers[1].database)
        await ensemble.crash()
        await ensemble.start(1)
        return ensemble.peers[1].database.completeness


def test_replica_stays_complete_after_a_truncation():
    """The truncation removes the newest log file, which must not look like its loss."""
    disk_states()
    assert run(0, _restart_after, lambda db: db.truncate(db.last_zxid - 1)).loss is None, (
        "incomplete after a truncation"
    )


def test_replica_is_fuzzy_after_a_snapshot_without_the_following_transactions():
    async def frames(db):  # noqa: ASYNC900
        for chunk in body_chunks(db.tree, 1000):
            yield chunk

    disk_states()
    completeness = run(0, _restart_after, lambda db: db.replace(frames(db), db.last_zxid, None))
    assert completeness.fuzzy, "read-only clients could see part of a transaction"


def crash_images(monkeypatch, top, command):
    """Run ``command``, and return a copy of the directory ``top`` as it was before each flush and each rename."""
    images = []

    def copying(call, *arguments, **options):
        images.append(shutil.copytree(top, top.with_name(f"image{len(images)}")))
        return call(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", partial(copying, lambda fd: None))
        patch.setattr(os, "rename", partial(copying, os.rename))
        command(top)
    assert len(images) > 5
    return images


def state_of(data_dir):
    """Return what a server would start with, or None for an empty directory."""
    finish_set_aside(data_dir / "version-2")
    if not (data_dir / "version-2").exists():
        return None
    loaded = trio.run(load_directory, data_dir)
    return loaded.zxid, sorted(loaded.tree.nodes), loaded.origin.cluster_id, loaded.loss


@pytest.fixture
def source():
    with directory_with(disk_states()["current"].files) as data_dir:
        yield data_dir


@pytest.mark.slow
def test_restore_interrupted_at_each_step_can_be_repeated(source, tmp_path, monkeypatch):
    trio.run(back_up_directory, tmp_path / "backup", source)
    (tmp_path / "top").mkdir()

    def restore(top):
        restoring.restore(tmp_path / "backup", [top / "a", top / "b"])

    images = crash_images(monkeypatch, tmp_path / "top", restore)
    restored = state_of(tmp_path / "top/a")
    for image in images:
        assert {state_of(image / name) in (None, restored) for name in "ab"} == {True}
        restore(image)
        assert state_of(image / "a") == state_of(image / "b") == restored


@pytest.mark.slow
def test_import_interrupted_at_each_step_can_be_repeated(tmp_path, monkeypatch):
    (tmp_path / "top").mkdir()
    with directory_with(without(disk_states()["current"].files, "origin", "complete")) as source:
        report = trio.run(importing.inspect, source)

        def take_over(top):
            trio.run(importing.take_over, report, source, top / "a")

        images = crash_images(monkeypatch, tmp_path / "top", take_over)
        imported = state_of(tmp_path / "top/a")
        for image in images:
            if state_of(image / "a") is None:
                take_over(image)
            assert state_of(image / "a") == imported


def test_recovery_interrupted_at_each_step_never_leaves_an_empty_directory(source, tmp_path, monkeypatch):
    shutil.copytree(source, tmp_path / "top/a")
    before = state_of(tmp_path / "top/a")

    async def recover(top):
        await restoring.recover(await restoring.plan_recovery([top / "a"]))

    for image in crash_images(monkeypatch, tmp_path / "top", partial(trio.run, recover)):
        assert state_of(image / "a") == before


def test_restore_is_not_undone_by_logs_left_in_the_log_directory(source, tmp_path):
    with directory_with(disk_states()["behind"].files) as older:
        trio.run(back_up_directory, tmp_path / "backup", older)
    restoring.restore(tmp_path / "backup", [tmp_path / "data"])
    for snapshot in (source / "version-2").glob("snapshot.*"):
        snapshot.unlink()
    with pytest.raises(TrioquorumError, match="log directory still has the old logs"):
        trio.run(load_directory, tmp_path / "data", source)
