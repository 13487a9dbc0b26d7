"""A TRUNC after a SNAP must not rebuild the tree from older logs that lack writes or have discarded ones."""

import pytest

from tests.server.storage.kit import E1, E2, E3, append, commit, content, directory, load, stream, tree_of
from trioquorum.errors import RoleEnded
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.tree.data_tree import DataTree

HISTORY = [E1 + 1, E1 + 2, E1 + 3, E2 + 1, E2 + 2, E3 + 1, E3 + 2]
OWN_LOGS = {"empty": [], "behind": HISTORY[:1], "equal": HISTORY[:3], "discarded write": [*HISTORY[:3], E1 + 4]}


def tree_at(zxid):
    return tree_of(*(each for each in HISTORY if each <= zxid), last=zxid)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("logs_more", [False, True])
@pytest.mark.parametrize("received", [E2, E2 + 2, E3, E3 + 1], ids=hex)
@pytest.mark.parametrize("own_log", OWN_LOGS)
async def test_truncation_gives_the_leaders_tree_or_changes_nothing(own_log, received, logs_more, restarts, nursery):
    own = OWN_LOGS[own_log]
    later = [zxid for zxid in HISTORY if zxid > received and logs_more]
    last = max([received, *later])
    for target in (zxid for zxid in [*HISTORY, E2, E3] if zxid < last):
        disk = MemoryDisk(directory({0: DataTree()}, *([own] if own else [])))
        db = await load(disk)
        await nursery.start(db.log_writer.run)
        await db.replace(stream(tree_at(received)), received)
        if later:
            append(db, *later)
            await db.log_writer.drained()
            commit(db, *later)
        if restarts:
            db = await load(disk)

        if target >= received:
            await db.truncate(target)
            expected = tree_at(target)
        else:
            with pytest.raises(RoleEnded, match="cannot truncate to"):
                await db.truncate(target)
            expected = tree_at(last)
        assert content(db.tree) == content(expected)
        assert (await load(disk)).tree.nodes.keys() == expected.nodes.keys()
