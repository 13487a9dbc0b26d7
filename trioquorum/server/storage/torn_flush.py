"""Tells an unfinished flush from damage, when the newest log has a hole with data after it (disk-format §2).

A disk may write the sectors of one flush in any order, so a power failure can leave any subset of them. Nothing in that
flush was acknowledged, and the log may be cut at the first hole. But a disk that loses a flushed block also leaves
zeros, and cutting there would drop acknowledged writes. The log format does not mark where a flush begins.

So the log is cut only if no other file refers to a transaction after the hole, and one of these holds:

- The hole begins between two records, inside a 512-byte sector, and fills at least its last 12 bytes. That sector still
  has its content from before the flush, whereas a lost sector is zero from its first byte.
- The ``complete`` file says that the log was written with ``force_sync`` off, so its end was never flushed.

Any other hole counts as damage. If a power failure can explain it, the remedy is ``log truncate``, because a restore
would lose more. ``TxnLog.recover`` is the only caller, both in the server and in the offline commands.

A sector of zeros in a stored value looks like a hole too, so other damage to that record is judged by the same rules.
With ``force_sync`` off, this can cut records that no file reports as flushed. The quarantine keeps a copy of them.
"""

from enum import Enum, auto

from trioquorum.server.storage.completeness import Completeness
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.log_format import (
    HEADER,
    RECORD_HEADER_BYTES,
    SECTOR_BYTES,
    claimed_record_bytes,
    has_empty_sector,
)
from trioquorum.server.storage.provenance import ORIGIN_FILE, Origin
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, parse_file_zxid, sorted_by_zxid


class Cause(Enum):
    """The reason why a log cannot be read to its end."""

    UNFINISHED_FLUSH = auto()
    DAMAGE = auto()
    UNKNOWN = auto()  # An unfinished flush and a lost block would leave the same bytes.


async def find_cause(
    data_disk: Disk, log_disk: Disk, marker: Completeness, name: str, tail: range, last_zxid: int, flush_bytes_max: int
) -> Cause:
    """Judge the unreadable ``tail`` of the newest log ``name``: the offsets of the data after ``last_zxid``.

    Raises:
        StorageError: a file cannot be read.
    """
    at = tail.start
    start = await log_disk.read_at(name, at, -at % SECTOR_BYTES + SECTOR_BYTES)
    size = claimed_record_bytes(start) if at else SECTOR_BYTES
    size = min(size + -(at + size) % SECTOR_BYTES, len(tail))  # The preallocated zeros are not a hole.
    if not has_empty_sector(await log_disk.read_at(name, at, size), at):
        return Cause.DAMAGE
    snapshots = [zxid for zxid, _ in sorted_by_zxid(await data_disk.list(), SNAPSHOT)]
    origin = await Origin.load(data_disk, 0, 0)
    # A member that has started with this log has raised the marker beyond the hole, so its marker proves no damage.
    flushed = max(origin.committed, marker.zxid if origin.is_sole_copy else 0, *snapshots)
    if last_zxid < flushed or (len(tail) > flush_bytes_max and marker.force_sync):
        return Cause.DAMAGE
    if last_zxid < marker.zxid or not (snapshots and await _is_tracked(data_disk, log_disk, marker, name)):
        return Cause.UNKNOWN
    # A record begins with zeros, so a few of them at the end of a sector are no evidence. The file's header is
    # written together with the first record, so no earlier content of a sector ends there.
    rest_of_sector = start[: -at % SECTOR_BYTES]
    is_stale_sector = at > len(HEADER) and len(rest_of_sector) >= RECORD_HEADER_BYTES and not any(rest_of_sector)
    return Cause.UNFINISHED_FLUSH if is_stale_sector or not marker.force_sync else Cause.UNKNOWN


async def _is_tracked(data_disk: Disk, log_disk: Disk, marker: Completeness, name: str) -> bool:
    """Return True if the side files describe the log ``name``. They do not if ZooKeeper has written it since."""
    is_unrecorded = marker.zxid < (parse_file_zxid(name, LOG) or 0)
    is_from_zookeeper = is_unrecorded and await log_disk.read_at(name, 0, len(HEADER)) == HEADER
    return marker.exists and ORIGIN_FILE in await data_disk.list() and not is_from_zookeeper
