"""A reference model of the holes that a power failure can leave in a log, and of those that recovery must accept."""

import json
from random import Random

from trioquorum.server.storage.completeness import COMPLETE_FILE
from trioquorum.server.storage.log_format import HEADER, RECORD_HEADER_BYTES, SECTOR_BYTES, last_record
from trioquorum.server.storage.memory_disk import Files
from trioquorum.server.storage.provenance import ORIGIN_FILE
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, parse_file_zxid, sorted_by_zxid


def drop_sectors(data: bytes, at: int, rng: Random, *, drops_first: bool) -> bytes:
    """Return ``data``, which is written at file offset ``at``, with zeros in a random subset of its sectors."""
    kept, share = bytearray(data), rng.choice((0.1, 0.5))
    for sector in range(-(at % SECTOR_BYTES), len(data), SECTOR_BYTES):
        if rng.random() < share or (drops_first and sector <= 0):
            start, end = max(sector, 0), min(sector + SECTOR_BYTES, len(data))
            kept[start:end] = bytes(end - start)
    return bytes(kept)


def can_prove_unfinished(files: Files, name: str, at: int) -> bool:
    """Return True if recovery must recognize a flush at offset ``at`` of a log by the lack of its first sector."""
    recorded = [zxid for zxid, _ in sorted_by_zxid(files, SNAPSHOT)]
    if not recorded or not {COMPLETE_FILE, ORIGIN_FILE} <= files.keys() or -at % SECTOR_BYTES < RECORD_HEADER_BYTES:
        return False
    marked = int(json.loads(files[COMPLETE_FILE]).get("zxid", "0"), 16)
    committed = int(json.loads(files[ORIGIN_FILE])["committed"], 16)
    if files[name].startswith(HEADER) and marked < (parse_file_zxid(name, LOG) or 0):
        return False  # ZooKeeper may have written this log.
    return last_record(files[name][:at])[0] >= max(*recorded, marked, committed)


def find_stale_sector(log: bytearray, before: int) -> int | None:
    """Return the end of the last record up to offset ``before``, if the rest of its sector looks unwritten."""
    at = last_record(log[:before])[1]
    rest = log[at : at + -at % SECTOR_BYTES]
    return at if at > len(HEADER) and len(rest) >= RECORD_HEADER_BYTES and not any(rest) else None
