"""A reference model of which files recovery needs: the effect of corrupting one, and which may be purged."""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec

from trioquorum.errors import PeerProtocolError, StorageError
from trioquorum.invariants import invariant
from trioquorum.server.storage import provenance
from trioquorum.server.storage.epochs import NEXT_MEMBERSHIP_FILE
from trioquorum.server.storage.log_format import (
    HEADER,
    RECORD_OVERHEAD_BYTES,
    last_record,
    parse_records,
    previous_zxid,
)
from trioquorum.server.storage.memory_disk import Files
from trioquorum.server.storage.set_aside import RESYNC_MARKER
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, parse_file_zxid, sorted_by_zxid

_TRANSIENT: Final = (NEXT_MEMBERSHIP_FILE, RESYNC_MARKER, provenance.INITIALIZE_MARKER)


class Damage(msgspec.Struct, frozen=True):
    """An injected corruption: one bit of the byte at ``offset``, or the loss of ``file`` if ``offset`` is None.

    ``needed`` is false if recovery can do without the data; the peer must then recover fully or refuse to start.
    """

    file: str
    offset: int | None
    needed: bool


def data_files(files: Files) -> list[str]:
    """Return the names of all snapshots and logs."""
    return [name for prefix in (SNAPSHOT, LOG) for _, name in sorted_by_zxid(files, prefix)]


def is_needed(files: Files, name: str, corrupted: Collection[str]) -> bool:
    """Return True if recovery reads the file, starting from the newest snapshot that is not corrupt."""
    snapshots = [found for found in sorted_by_zxid(files, SNAPSHOT) if found[1] not in corrupted]
    if not snapshots:
        return True
    newest = snapshots[-1]
    if parse_file_zxid(name, SNAPSHOT) is not None:
        return name == newest[1]
    logs = sorted_by_zxid(files, LOG)
    first = sum(1 for start, _ in logs[1:] if start <= newest[0])
    return name in [log for _, log in logs[first:]]


def describe_damage(files: Files, name: str, offset: int | None, corrupted: Collection[str]) -> Damage:
    """Describe the corruption of ``name`` at ``offset``, given the files that are already corrupt."""
    unread = (
        offset is not None and parse_file_zxid(name, LOG) is not None and is_ignored_byte(bytes(files[name]), offset)
    )
    return Damage(name, offset, is_needed(files, name, corrupted) and not unread)


def purgeable_files(files: Files, keep: int) -> list[str]:
    """Return the temporary files, and those not needed for recovery from the newest ``keep`` snapshots."""
    passing = [name for name in files if name in _TRANSIENT or name.endswith(".tmp")]
    snapshots, logs = sorted_by_zxid(files, SNAPSHOT), sorted_by_zxid(files, LOG)
    old, kept = snapshots[:-keep], snapshots[-keep:]
    before = sum(1 for start, _ in logs[1:] if start <= kept[0][0])
    return [*(name for _, name in (*old, *logs[:before])), *passing]


def replayed(files: Files, committed: Sequence[int], since: int) -> int:
    """Count the ``committed`` transactions after ``since`` that a restart would replay from the log."""
    newest = max((zxid for zxid, _ in sorted_by_zxid(files, SNAPSHOT)), default=0)
    return len(committed) - bisect_right(committed, max(newest, since))


def can_start(files: Files, hit: Collection[str]) -> bool:
    """Return True if an intact snapshot and all logs after it remain, given the corrupt or lost files in ``hit``."""
    logs = sorted_by_zxid({*files, *hit}, LOG)
    snapshots = sorted_by_zxid({*files, *hit}, SNAPSHOT)
    for zxid, name in snapshots:
        first = sum(1 for start, _ in logs[1:] if start <= zxid)
        behind = [log for _, log in logs[first:]]
        newer = {other for other, _ in snapshots if other > zxid}
        sound = name in files and not any(file in hit for file in (name, *behind))
        if sound and _is_contiguous(files, zxid, behind, newer):
            return True
    return False


def _is_contiguous(files: Files, zxid: int, logs: Iterable[str], newer: set[int]) -> bool:
    """Return True if ``logs`` continue from ``zxid`` without a gap and include the zxids of all ``newer`` snapshots.

    They do not if the peer received a leader's snapshot, because it never logged the transactions before that.
    """
    last = zxid
    held: set[int] = set()
    for log in logs:
        data = bytes(files[log])
        if previous_zxid(data) > last:
            return False
        try:
            held.update(each for each, _ in parse_records(data, len(HEADER), whole=True).records)
        except StorageError, PeerProtocolError:
            return False
        last = max({last, *held})
    return newer <= held


def is_ignored_byte(data: bytes, offset: int) -> bool:
    """Return True if log readers ignore the byte at ``offset``: it is in the preallocated space."""
    try:
        return offset >= parse_records(data, len(HEADER), whole=True).at
    except StorageError, PeerProtocolError:
        return False


def last_intact_offset(name: str, data: bytes) -> int:
    """Return the offset of a log's last record, or the size of a snapshot; 0 for a log that is empty or corrupt."""
    if parse_file_zxid(name, LOG) is None:
        return len(data)
    try:
        parsed = parse_records(data, len(HEADER), whole=True)
    except StorageError, PeerProtocolError:
        return 0
    return parsed.at - len(parsed.records[-1][1]) - RECORD_OVERHEAD_BYTES if parsed.records else 0


def check_removal(files: Files, name: str) -> None:
    """Check that a log other than the newest is removed only when every snapshot includes all its transactions.

    Raises:
        InvariantViolation: the removal would leave a gap after a snapshot.
    """
    logs = [log for _, log in sorted_by_zxid(files, LOG)]
    if name in logs[:-1]:
        last, _ = last_record(files[name])
        behind = [snapshot for zxid, snapshot in sorted_by_zxid(files, SNAPSHOT) if zxid < last]
        invariant(not behind, "every snapshot that stays has its log behind it", removed=name, last=last, needed=behind)


def check_purged(files: Files, purged: Sequence[str], keep: int, peer: int) -> None:
    """Check that a purge left ``keep`` snapshots, in case the newest one turns out to be corrupt.

    Raises:
        InvariantViolation: ``peer`` has fewer snapshots among its remaining ``files``.
    """
    if any(parse_file_zxid(name, SNAPSHOT) is not None for name in purged):
        left = [name for _, name in sorted_by_zxid(files, SNAPSHOT)]
        rule = "as many snapshots stay as are wanted"
        invariant(len(left) >= keep, rule, peer=peer, wanted=keep, left=left, removed=list(purged))
