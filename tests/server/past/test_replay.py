"""Past trees and changes replayed from a server's files equal the copies taken at the time."""

import os
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.server.past.histories import RandomHistory, shown
from tests.server.storage.kit import create, seen_tree, set_data
from trioquorum.server.past.replay import Change, Files, Replay, Subtree
from trioquorum.server.past.timeline import HistoryUnavailable
from trioquorum.server.storage.log_format import HEADER, encode_records
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.txn import decode_txn

TOPS = ("/", "/a", "/b", "/a/b", "/c/c/c")


def tree_at(folder: Path, part: Subtree, zxid: int) -> tuple[dict[str, Any], list[str]]:
    """Replay the files up to ``zxid``; return the tree and the replay's notes."""
    replay = Replay(Files(folder), part)
    trio.run(partial(replay.begin_at, zxid))
    above = [path for path in replay.tree.nodes if not part.covers(path)]  # of which only the paths are wanted
    for path in above:
        replay.tree.set_acl(path, None, 0)
    return {path: node for path, node in seen_tree(replay.tree).items() if path not in above}, replay.notes


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_replay_reproduces_tree_at_any_zxid(seed: int, tmp_path: Path) -> None:
    life = RandomHistory(seed, tmp_path)
    for zxid in life.rng.sample(sorted(life.trees), 12):
        top = life.rng.choice(TOPS)
        found, notes = tree_at(tmp_path, Subtree(top), zxid)
        assert notes == []
        assert shown(found, top) == shown(life.trees[zxid], top), f"{top} at {zxid:#x}"
        found, _ = tree_at(tmp_path, Subtree(top, 1), zxid)
        assert found.get(top) == life.trees[zxid].get(top)


def test_truncated_transactions_are_not_reported(tmp_path: Path) -> None:
    """A peer that follows a new leader truncates its log, and continues in the same file."""
    file = tmp_path / "log.1"
    common, lost = [create(1, "/a"), create(2, "/a/b")], [create(3, "/a/lost"), create(4, "/a/lost/too")]
    file.write_bytes(HEADER + encode_records(common + lost))
    found: list[Change] = []
    replay = Replay(Files(tmp_path), Subtree("/a"), found.append)

    async def run() -> None:
        await replay.load_snapshot(-1)
        await replay.apply_until(2)
        assert replay.zxid == 2
        file.write_bytes(HEADER + encode_records([*common, create(0x1_0000_0001, "/a/new")]))
        await replay.apply_until(0x1_0000_0001)

    trio.run(run)
    assert [change.path for change in found] == ["/a", "/a/b", "/a/new"]
    assert replay.notes == []


def test_replay_follows_log_rollover(tmp_path: Path) -> None:
    (tmp_path / "log.1").write_bytes(HEADER + encode_records([create(1, "/a")]) + bytes(100))
    found: list[Change] = []
    replay = Replay(Files(tmp_path), Subtree("/a"), found.append)

    async def run() -> None:
        await replay.load_snapshot(-1)
        await replay.apply_until()
        (tmp_path / "log.1").write_bytes(HEADER + encode_records([create(1, "/a"), create(2, "/a/b")]))
        (tmp_path / "log.3").write_bytes(HEADER + encode_records([create(3, "/a/c")]))
        await replay.apply_until()
        await replay.apply_until()

    trio.run(run)
    assert [change.path for change in found] == ["/a", "/a/b", "/a/c"]


def test_changes_across_snap_sync_are_derived_from_snapshot(tmp_path: Path) -> None:
    """Between the end of the log and the snapshot, the individual transactions and their authors are unknown."""
    tree = DataTree()
    for payload in (create(1, "/a", b"1"), create(2, "/a/gone")):
        apply_txn(tree, decode_txn(payload))
    (tmp_path / "log.1").write_bytes(HEADER + encode_records([create(1, "/a", b"1"), create(2, "/a/gone")]))
    for payload in (set_data(5, "/a", b"2"), create(6, "/a/new")):
        apply_txn(tree, decode_txn(payload))
    tree.delete("/a/gone", 7)
    (tmp_path / "snapshot.9").write_bytes(b"".join(snapshot_chunks(tree, 9, 9999)))
    (tmp_path / "log.a").write_bytes(HEADER + encode_records([set_data(10, "/a", b"3", 2)]))
    found: list[Change] = []
    replay = Replay(Files(tmp_path), Subtree("/a"), found.append)

    async def run() -> None:
        await replay.load_snapshot(-1)
        await replay.apply_until()

    trio.run(run)
    assert [(change.zxid, change.path, change.what, change.request) for change in found] == [
        (1, "/a", "created", "create"),
        (2, "/a/gone", "created", "create"),
        (5, "/a", "changed", ""),
        (6, "/a/new", "created", ""),
        (9, "/a/gone", "deleted", ""),
        (10, "/a", "changed", "set_data"),
    ]
    assert found[-1].before is not None
    assert found[-1].before.data == b"2"
    assert replay.notes == []


def test_a_restore_is_shown_as_one_transaction_with_its_time(tmp_path: Path) -> None:
    (tmp_path / "log.1").write_bytes(HEADER + encode_records([create(1, "/a"), create(2, "/a/undone")]))
    tree = DataTree()
    apply_txn(tree, decode_txn(create(1, "/a")))
    (tmp_path / "snapshot.3").write_bytes(b"".join(snapshot_chunks(tree, 3, 9999)))
    os.utime(tmp_path / "snapshot.3", (1_800_000_000, 1_800_000_000))
    found: list[Change] = []
    replay = Replay(Files(tmp_path), Subtree("/a"), found.append)

    async def run() -> None:
        await replay.load_snapshot(-1)
        await replay.apply_until()

    trio.run(run)
    last = found[-1]
    assert (last.zxid, last.time_ms, last.what, last.request) == (3, 1_800_000_000_000, "deleted", "restore")
    assert replay.gaps == []


def test_a_moment_before_the_oldest_snapshot_is_refused_with_the_earliest_known_time(tmp_path: Path) -> None:
    history = RandomHistory(3, tmp_path, 80)
    files = Files(tmp_path)
    kept = files.snapshots()[-1][0]
    for zxid, file in (*files.snapshots(), *files.logs()[:1]):
        if zxid < kept:
            file.unlink()
    with pytest.raises(HistoryUnavailable, match=r"the past is known from 2023-.* UTC \(0x\w+\) on") as refused:
        tree_at(tmp_path, Subtree("/"), 0)
    named = int(str(refused.value).partition("(")[2].partition(")")[0], 16)
    assert shown(tree_at(tmp_path, Subtree("/"), named)[0], "/") == shown(history.trees[named], "/")


def test_replay_with_reader_ends_after_a_change_outside_the_subtree(tmp_path: Path) -> None:
    (tmp_path / "log.1").write_bytes(HEADER + encode_records([create(1, "/a"), set_data(2, "/a", b"new", 1)]))
    replay = Replay(Files(tmp_path), Subtree("/zookeeper/quota"), reader=[])
    trio.run(partial(replay.begin_at, 2))
    assert replay.zxid == 2
