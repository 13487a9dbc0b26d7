"""No tool presents a snapshot that contains a later change as the tree of an earlier zxid."""

import os
from itertools import product

import pytest
import trio

from tests.server.storage.kit import E1, E2
from trioquorum.errors import StorageError
from trioquorum.server.past.log_cursor import Files
from trioquorum.server.past.replay import Replay, Subtree
from trioquorum.server.past.timeline import HistoryUnavailable
from trioquorum.server.storage.completeness import COMPLETE_FILE, encode_complete
from trioquorum.server.storage.layout import find_layout
from trioquorum.server.storage.log_format import encode_records, header
from trioquorum.server.storage.offline.logs import truncate
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.tools.backup.create import back_up_directory
from trioquorum.tools.backup.directory import find_startup_problem, load_directory
from trioquorum.tools.backup.restoring import plan_recovery
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.node import data_and_acl_versions
from trioquorum.tree.paths import SPECIAL
from trioquorum.wire.records import Acl, Op
from trioquorum.wire.txn import (
    CloseSessionTxn,
    CreateSessionTxn,
    CreateTxn,
    DeleteTxn,
    MultiTxn,
    SetAclTxn,
    SetDataTxn,
    SubTxn,
    Txn,
    TxnHeader,
)

OPEN = [Acl(31, "world", "anyone")]
BEGAN_S = 1_700_000_000
TAKEN, TARGET, LATER = E1 + 3, E1 + 4, E1 + 5
"""The snapshot's zxid, the zxid of the requested tree, and that of the change which the snapshot may contain."""

HISTORY = [
    (Op.CREATE_SESSION, CreateSessionTxn(10_000)),
    (Op.CREATE, CreateTxn("/a", b"", OPEN, False, 1)),
    (Op.CREATE, CreateTxn("/e", b"", OPEN, True, 2)),
    (Op.SET_DATA, SetDataTxn("/a", b"new", 1)),
]
EXPECTED = {"/a": (b"new", (1, 0), BEGAN_S * 1000 + 20_000), "/e": (b"", (0, 0), BEGAN_S * 1000 + 30_000)}
HIDDEN_CHANGES = {
    "delete": (Op.DELETE, DeleteTxn("/e")),
    "delete after a data change": (Op.DELETE, DeleteTxn("/a")),
    "multi": (Op.MULTI, MultiTxn([SubTxn(Op.DELETE, DeleteTxn("/e").encode())])),
    "close": (Op.CLOSE_SESSION, CloseSessionTxn(["/e"])),
    "close before 3.6": (Op.CLOSE_SESSION, CloseSessionTxn(None)),
    "ACL": (Op.SET_ACL, SetAclTxn("/e", [Acl(1, "world", "anyone")], 1)),
}
"""Changes that leave no zxid in a snapshot whose root has already been written."""


def write_directory(top, change="delete", *, is_fuzzy=True, has_older=False, log_end=LATER, marker=LATER):
    """Write a snapshot of ``TAKEN`` without a digest, and the log. A transaction follows every ten seconds."""
    folder = top / "version-2"
    folder.mkdir(parents=True)
    txns = [
        Txn(TxnHeader(7, 0, E1 + number, (BEGAN_S + 10 * number) * 1000, kind), record)
        for number, (kind, record) in enumerate([*HISTORY, HIDDEN_CHANGES[change]], 1)
    ]
    tree = DataTree(keeps_digest=False)
    if has_older:
        (folder / "snapshot.0").write_bytes(b"".join(snapshot_chunks(tree, 0, 1)))
    for txn in txns[:3]:
        apply_txn(tree, txn)
    written = b""
    for chunk in snapshot_chunks(tree, TAKEN, 1):
        written += chunk
        if is_fuzzy and tree.last_zxid == TAKEN and chunk.startswith(bytes(8)) and len(chunk) > 60:  # the root
            apply_txn(tree, txns[3])
            apply_txn(tree, txns[4])
    assert (tree.last_zxid == LATER) == is_fuzzy
    (folder / f"snapshot.{TAKEN:x}").write_bytes(written)
    logged = [txn.encode() for txn in txns if txn.header.zxid <= log_end]
    (folder / f"log.{E1 + 1:x}").write_bytes(header(0) + encode_records(logged))
    if marker is not None:
        (folder / COMPLETE_FILE).write_bytes(INTERRUPTED if marker == "interrupted" else encode_complete(marker))
    return folder


INTERRUPTED = b'{"fuzzy":true}'
"""The ``complete`` file of a server that has received a snapshot, but not yet the transactions after it."""


def describe(tree):
    nodes = {path: node for path, node in tree.nodes.items() if path not in SPECIAL}
    return {path: (it.data, data_and_acl_versions(it), int.from_bytes(it.stat[16:24])) for path, it in nodes.items()}


async def truncated_tree(folder, zxid=TARGET):
    await truncate(folder.parent, zxid)
    return (await load_directory(folder.parent)).tree


async def past_tree(folder, zxid=TARGET):
    replay = Replay(Files(folder), Subtree("/"))
    await replay.begin_at(zxid)
    return replay.tree


def assert_refused(tool, folder, *arguments):
    before = {file.name: file.read_bytes() for file in folder.glob("*.*") if not file.name.startswith(".")}
    with pytest.raises((StorageError, HistoryUnavailable), match=r"may contain later changes|no snapshot is as old"):
        trio.run(tool, folder, *arguments)
    assert {name: (folder / name).read_bytes() for name in before} == before


pytestmark = pytest.mark.realtime  # A truncation copies the files in a thread.
each_tool = pytest.mark.parametrize("tool", [truncated_tree, past_tree])
each_change = pytest.mark.parametrize("change", HIDDEN_CHANGES)
INCOMPLETE_LOGS = {"lost": {"log_end": TARGET}, "not received": {"log_end": TARGET, "marker": "interrupted"}}
LOGS = {"complete": {}, "ZooKeeper's": {"marker": None}, **INCOMPLETE_LOGS}


@pytest.mark.sampled(6)
@each_tool
@each_change
@pytest.mark.parametrize("log", LOGS)
def test_snapshot_with_later_change_is_replaced_by_an_older_one_or_refused(tmp_path, tool, change, log):
    folder = write_directory(tmp_path / "two", change, has_older=True, **LOGS[log])
    assert describe(trio.run(tool, folder)) == EXPECTED
    assert_refused(tool, write_directory(tmp_path / "one", change, **LOGS[log]))


@each_tool
@pytest.mark.parametrize(("change", "marker"), list(product(["delete", "close", "ACL"], [TAKEN, LATER, None])))
def test_exact_snapshot_is_used_if_the_log_is_complete(tmp_path, tool, change, marker):
    folder = write_directory(tmp_path / "data", change, is_fuzzy=False, marker=marker)
    assert describe(trio.run(tool, folder)) == EXPECTED


@each_tool
@pytest.mark.parametrize("log", INCOMPLETE_LOGS)
def test_exact_snapshot_with_incomplete_log_needs_a_transaction_newer_than_its_file(tmp_path, tool, log):
    folder = write_directory(tmp_path / "data", is_fuzzy=False, **INCOMPLETE_LOGS[log])
    assert_refused(tool, folder)
    os.utime(folder / f"snapshot.{TAKEN:x}", (BEGAN_S + 31, BEGAN_S + 31))
    assert describe(trio.run(tool, folder)) == EXPECTED


def test_truncation_does_not_replay_across_a_gap_that_zookeepers_logs_hide(tmp_path):
    """The log lacks ``TAKEN``, because the server received that snapshot. The next log begins an epoch."""
    folder = write_directory(tmp_path / "data", "delete", has_older=True, log_end=TAKEN - 1, marker=None)
    records = [(Op.CREATE_SESSION, CreateSessionTxn(10_000)), HIDDEN_CHANGES["delete"]]
    txns = [Txn(TxnHeader(8, 0, E2 + at, 0, kind), record) for at, (kind, record) in enumerate(records, 1)]
    (folder / f"log.{E2 + 1:x}").write_bytes(header(0) + encode_records([txn.encode() for txn in txns]))
    assert_refused(truncated_tree, folder, E2 + 1)


def test_interrupted_synchronization_is_not_backed_up(tmp_path):
    write_directory(tmp_path / "data", **INCOMPLETE_LOGS["not received"])
    with pytest.raises(StorageError, match="no backup was made: its synchronization with a leader has not finished"):
        trio.run(back_up_directory, tmp_path / "backup", tmp_path / "data")
    assert trio.run(find_startup_problem, find_layout(tmp_path / "data", None)) is None, "a server starts from it"


def test_recovery_reports_an_interrupted_synchronization_and_prefers_an_exact_tree(tmp_path):
    fuzzy = write_directory(tmp_path / "fuzzy", **INCOMPLETE_LOGS["not received"]).parent
    exact = write_directory(tmp_path / "exact", is_fuzzy=False, log_end=TARGET, marker=TARGET).parent
    plan = trio.run(plan_recovery, [fuzzy, exact])
    assert plan.chosen.data_dir == exact
    assert "may contain changes that its log lacks" in str(plan.found[0].loss)
