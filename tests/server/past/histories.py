"""Random server histories, with the files that a server would write and the tree after each transaction."""

import os
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

from tests.server.storage.kit import seen_tree
from trioquorum.server.storage.log_format import encode_records, header
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.node import data_and_acl_versions, data_version
from trioquorum.tree.paths import SYSTEM
from trioquorum.wire.jute import Record
from trioquorum.wire.records import Acl, Op
from trioquorum.wire.txn import (
    CloseSessionTxn,
    CreateContainerTxn,
    CreateTxn,
    DeleteTxn,
    MultiTxn,
    SetAclTxn,
    SetDataTxn,
    SubTxn,
    Txn,
    TxnHeader,
)

BEGAN_MS = 1_700_000_000_000
STEP_MS = 10_000
FIRST = 0x1_0000_0001
NAMES = "abc"
DEPTH = 3


class RandomWrites:
    """Draws transactions that are valid for ``tree``."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.tree = DataTree()
        self.zxid = FIRST - 1

    def draw(self, session: int) -> tuple[int, Record]:
        """Return the type and record of a transaction by ``session``."""
        return self._multi(session) if self.rng.random() < 0.15 else self._record(session)

    def _record(self, session: int) -> tuple[int, Record]:
        rng, nodes = self.rng, self.tree.nodes
        path = "".join(f"/{rng.choice(NAMES)}" for _ in range(rng.randint(1, DEPTH)))
        while (above := path[: path.rfind("/")] or "/") not in nodes:
            path = above
        node = nodes.get(path)
        data = rng.choice([None, b"", b"text %d" % self.zxid, bytes([0xFF, self.zxid & 0xFF])])
        if node is None:
            parent = nodes[above]
            if parent.owner:
                return Op.ERROR, _error()
            acl = rng.choice([None, [Acl(31, "digest", "bob:x")], [Acl(1, "world", "anyone")]])
            if rng.random() < 0.1:
                return Op.CREATE_CONTAINER, CreateContainerTxn(path, data, acl, parent.cversion + 1)
            return Op.CREATE, CreateTxn(path, data, acl, rng.random() < 0.3, parent.cversion + 1)
        if rng.random() < 0.1:
            # As before 3.6, no paths are listed; or they are.
            listed = sorted(self.tree.ephemerals.get(session, ())) if rng.random() < 0.5 else None
            return Op.CLOSE_SESSION, CloseSessionTxn(listed)
        if rng.random() < 0.4 and not node.children:
            return Op.DELETE, DeleteTxn(path)
        if rng.random() < 0.3:
            acl = [Acl(rng.randrange(1, 32), "digest", "ann:x")]
            return Op.SET_ACL, SetAclTxn(path, acl, data_and_acl_versions(node)[1] + 1)
        return Op.SET_DATA, SetDataTxn(path, data, data_version(node) + 1)

    def _multi(self, session: int) -> tuple[int, Record]:
        """Generate a multi whose parts are independent, because they are below different znodes."""
        parts: dict[str, SubTxn] = {}
        for _ in range(5):
            kind, record = self._record(session)
            path = getattr(record, "path", None)
            if kind in (Op.CREATE, Op.SET_DATA, Op.DELETE) and path and not any(_touch(path, each) for each in parts):
                parts[path] = SubTxn(int(kind), record.encode())
        return Op.MULTI, MultiTxn(list(parts.values()))


class RandomHistory(RandomWrites):
    """A random server history: ``txns`` are its transactions, and ``trees`` has the tree after each zxid.

    Snapshots are fuzzy: transactions are applied while they are written.
    """

    def __init__(self, seed: int, folder: Path, length: int = 60) -> None:
        super().__init__(Random(seed))
        self.folder = folder / "version-2"
        self.folder.mkdir(parents=True)
        self.trees: dict[int, dict[str, Any]] = {0: seen_tree(self.tree)}
        self.txns: list[Txn] = []
        self._waiting: list[bytes] = []
        self._log = FIRST
        self._write_snapshot(0)
        for _ in range(length):
            if self.rng.random() < 0.08:
                self._write_snapshot(self.rng.randrange(6))
            self.step()
        self.flush()

    def step(self) -> None:
        if self.rng.random() < 0.03:
            self.zxid = ((self.zxid >> 32) + 1) << 32
        self.zxid += 1
        session = self.rng.randrange(1, 4)
        kind, record = self.draw(session)
        header = TxnHeader(session, 0, self.zxid, self.time_ms(self.zxid), kind)
        txn = Txn(header, record)
        apply_txn(self.tree, txn)
        self.trees[self.zxid] = seen_tree(self.tree)
        self.txns.append(txn)
        self._waiting.append(txn.encode())

    def time_ms(self, zxid: int) -> int:
        """Return a transaction's timestamp: one every ten seconds, with a gap between epochs."""
        return BEGAN_MS + ((zxid >> 32) * 1000 + (zxid & 0xFFFFFFFF)) * STEP_MS

    def _write_snapshot(self, meanwhile: int) -> None:
        """Roll the log, then write a snapshot while ``meanwhile`` transactions are applied, as a server does."""
        self.flush()
        self._log = self.zxid + 1
        zxid = self.tree.last_zxid
        chunks: Iterator[bytes] = snapshot_chunks(self.tree, zxid, 64)
        written = []
        for chunk in chunks:
            written.append(chunk)
            if meanwhile and self.rng.random() < 0.5:
                meanwhile -= 1
                self.step()
        file = self.folder / f"snapshot.{zxid:x}"
        file.write_bytes(b"".join(written))
        moment = self.time_ms(self.zxid) / 1000
        os.utime(file, (moment, moment))

    def flush(self) -> None:
        """Write the pending transactions to the current log."""
        if not self._waiting:
            return
        file = self.folder / f"log.{self._log:x}"
        if not file.exists():
            file.write_bytes(header(self._log - 1 if self._log > FIRST else 0))
        with file.open("ab") as opened:
            opened.write(encode_records(self._waiting))
        self._waiting.clear()


def _touch(path: str, other: str) -> bool:
    return (
        path.rpartition("/")[0] == other.rpartition("/")[0]
        or f"{path}/".startswith(f"{other}/")
        or (f"{other}/".startswith(f"{path}/"))
    )


def _error() -> Record:
    from trioquorum.wire.txn import ErrorTxn

    return ErrorTxn(-110)


def shown(tree: dict[str, Any], top: str) -> dict[str, Any]:
    """Return the subtree at ``top``, without the server's system znodes."""
    return {
        path: node
        for path, node in tree.items()
        if (path == top or path.startswith(top.rstrip("/") + "/")) and not path.startswith(SYSTEM)
    }
