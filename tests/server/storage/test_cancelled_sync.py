"""A role may end at any point of a TRUNC or SNAP. The next vote comes from memory, which must then match the disk."""

from itertools import count

import pytest
import trio

from tests.server.storage.kit import E1, E2, E3, append, commit, content, directory, forget_base, load, stream, tree_of
from trioquorum.server.storage import database
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.tree.data_tree import DataTree

SYNCS = {
    "TRUNC before the snapshot": lambda db: forget_base(db).truncate(E1 + 1),
    "TRUNC to the snapshot": lambda db: db.truncate(E1 + 2),
    "SNAP backwards": lambda db: db.replace(stream(tree_of(E1 + 1)), E1 + 1),
    "SNAP forwards": lambda db: db.replace(stream(tree_of(E1 + 1, E2 + 5)), E2 + 5, E1 + 1),
}


async def cancel_after(steps, scope):
    for _ in range(steps):
        await trio.lowlevel.checkpoint()
    scope.cancel()


@pytest.mark.sampled(4)
@pytest.mark.slow
@pytest.mark.parametrize("cancelled", ["role", "peer"])
@pytest.mark.parametrize("large", [False, True])
@pytest.mark.parametrize("sync", SYNCS)
async def test_memory_matches_the_disk_after_cancellation(sync, large, cancelled, monkeypatch):
    if large:
        monkeypatch.setattr(database, "LARGE_TREE_BYTES", 0)
        monkeypatch.setattr(database.gc, "collect", lambda: 0)  # Takes longer than all the rest.
    for steps in count():
        disk = MemoryDisk(directory({0: DataTree(), E1 + 2: tree_of(E1 + 1, E1 + 2)}, [E1 + 1, E1 + 2, E1 + 3]))
        db, role = await load(disk), trio.CancelScope()
        async with trio.open_nursery() as peer:
            await peer.start(db.log_writer.run)
            scope, interrupted = role if cancelled == "role" else peer.cancel_scope, True
            peer.start_soon(cancel_after, steps, scope)
            with role:
                await SYNCS[sync](db)
                interrupted = scope.cancel_called
            if cancelled == "role":
                append(db, E3 + 1)
                await db.log_writer.drained()
                commit(db, E3 + 1)
            peer.cancel_scope.cancel()
        stored = await load(disk)
        assert (db.last_zxid, content(db.tree)) == (stored.last_zxid, content(stored.tree)), steps
        if not interrupted:
            break
    assert steps > 5
