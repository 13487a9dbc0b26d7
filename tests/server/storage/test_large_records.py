"""Records allowed by a raised ``client_frame_bytes_max`` can be read back from the log, a snapshot and a leader."""

import msgspec
import pytest

from tests.kit.costs import bounded_cost
from tests.server.storage.kit import Heard, create, load
from trioquorum.config import standalone
from trioquorum.config.checks import check
from trioquorum.errors import ConfigError
from trioquorum.limits import REQUEST_BYTES_MAX, Limits
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_format import SnapshotParser, body_chunks
from trioquorum.server.storage.txn_log import TxnLog
from trioquorum.tree.data_tree import DataTree

MIB = 1 << 20
LARGE = bytes(range(256)) * 4096 * 65  # 65 MiB


@pytest.mark.long
@pytest.mark.slow
async def test_large_value_survives_restart_and_snapshot() -> None:
    disk = MemoryDisk()
    await load(disk)
    log = TxnLog(disk, Heard().events)
    await log.append([create(1, "/before"), create(2, "/large", LARGE), create(3, "/after")])
    db = await load(disk)
    assert (db.last_zxid, db.tree.nodes["/large"].data) == (3, LARGE)
    await db.take_snapshot()
    for name in [name for name in disk.files if name.startswith("log.")]:
        del disk.files[name]
    again: Database = await load(disk)
    assert (again.last_zxid, again.tree.nodes["/large"].data, "/after" in again.tree.nodes) == (3, LARGE, True)


@pytest.mark.slow
def test_large_value_is_parsed_in_linear_time(is_timed: bool) -> None:
    """Parsing time is proportional to the value's size, however small the chunks are."""
    tree = DataTree()
    tree.create("/large", LARGE, None, 0, 1, 1, 1)
    body = b"".join(body_chunks(tree, MIB))
    found = DataTree()
    parser = SnapshotParser(found, body=True)
    with bounded_cost(is_timed, allocated_bytes=10 * len(body), cpu_s=5) as end_step:
        for at in range(0, len(body), 8192):
            parser.feed(body[at : at + 8192])
            end_step()
        parser.finish()
    assert found.nodes["/large"].data == LARGE


def test_frame_limit_above_storage_maximum_is_rejected() -> None:
    config = standalone()
    most = Limits(client_frame_bytes_max=REQUEST_BYTES_MAX)
    check(msgspec.structs.replace(config, limits=most), "here")
    more = Limits(client_frame_bytes_max=REQUEST_BYTES_MAX + 1)
    with pytest.raises(ConfigError, match=r"jute\.maxbuffer"):
        check(msgspec.structs.replace(config, limits=more), "here")
