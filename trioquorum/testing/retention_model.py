"""Which files of a peer a start needs: what rot does to them, and what may be removed."""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec

from trioquorum.errors import PeerProtocolError, StorageError
from trioquorum.invariants import invariant
from trioquorum.storage import database, provenance
from trioquorum.storage.epochs import NEXT
from trioquorum.storage.log_format import FRONT, HEADER, MAGIC, last_record, parse_records, previous_zxid
from trioquorum.storage.memory_disk import Files
from trioquorum.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid, zxid_of

_PASSING: Final = (NEXT, database.RESYNC_MARKER, provenance.MARKER)


class Damage(msgspec.Struct, frozen=True):
    """What rot hit: a bit of the byte at ``offset``, or all of ``file`` without an offset.

    ``needed`` is false where recovery does without: then everything is as before, or the peer refuses to start.
    """

    file: str
    offset: int | None
    needed: bool


def data_files(files: Files) -> list[str]:
    """Every snapshot and log."""
    return [name for prefix in (SNAPSHOT, LOG) for _, name in sorted_by_zxid(files, prefix)]


def is_needed(files: Files, name: str, rotten: Collection[str]) -> bool:
    """Whether recovery reads the file: it begins with the newest snapshot, or an older one if that is rotten."""
    snapshots = [found for found in sorted_by_zxid(files, SNAPSHOT) if found[1] not in rotten]
    if not snapshots:
        return True
    newest = snapshots[-1]
    if zxid_of(name, SNAPSHOT) is not None:
        return name == newest[1]
    logs = sorted_by_zxid(files, LOG)
    first = sum(1 for start, _ in logs[1:] if start <= newest[0])
    return name in [log for _, log in logs[first:]]


def damage_of(files: Files, name: str, offset: int | None, rotten: Collection[str]) -> Damage:
    """What rot does that hits a file here, where these are ``rotten`` already."""
    unread = offset is not None and zxid_of(name, LOG) is not None and is_unread(bytes(files[name]), offset)
    return Damage(name, offset, is_needed(files, name, rotten) and not unread)


def superfluous(files: Files, keep: int) -> list[str]:
    """What ``keep`` snapshots and the logs behind them do without, and what only stands there for a moment."""
    passing = [name for name in files if name in _PASSING or name.endswith(".tmp")]
    snapshots, logs = sorted_by_zxid(files, SNAPSHOT), sorted_by_zxid(files, LOG)
    old, kept = snapshots[:-keep], snapshots[-keep:]
    before = sum(1 for start, _ in logs[1:] if start <= kept[0][0])
    return [*(name for _, name in (*old, *logs[:before])), *passing]


def replayed(files: Files, committed: Sequence[int], since: int) -> int:
    """How many ``committed`` transactions that came after ``since`` a start would take from the log."""
    newest = max((zxid for zxid, _ in sorted_by_zxid(files, SNAPSHOT)), default=0)
    return len(committed) - bisect_right(committed, max(newest, since))


def can_start(files: Files, hit: Collection[str]) -> bool:
    """Whether a sound snapshot is there, and every log behind it, where rot ``hit`` these files or took them away."""
    logs = sorted_by_zxid({*files, *hit}, LOG)
    snapshots = sorted_by_zxid({*files, *hit}, SNAPSHOT)
    for zxid, name in snapshots:
        first = sum(1 for start, _ in logs[1:] if start <= zxid)
        behind = [log for _, log in logs[first:]]
        newer = {other for other, _ in snapshots if other > zxid}
        sound = name in files and not any(file in hit for file in (name, *behind))
        if sound and _leads_on(files, zxid, behind, newer):
            return True
    return False


def _leads_on(files: Files, zxid: int, logs: Iterable[str], newer: set[int]) -> bool:
    """Whether ``logs`` go on from ``zxid`` without a hole, and come by all ``newer`` snapshots.

    They do not where the peer took over a leader's snapshot: it never had what led there.
    """
    last = zxid
    held: set[int] = set()
    for log in logs:
        data = bytes(files[log])
        if previous_zxid(data) > last:
            return False
        try:
            held.update(each for each, _ in parse_records(data, len(HEADER), whole=True).records)
        except (StorageError, PeerProtocolError):
            return False
        last = max({last, *held})
    return newer <= held


def is_unread(data: bytes, offset: int) -> bool:
    """Whether no reader of a log looks at this byte: the header behind its magic, preallocated space."""
    if offset < len(FRONT):
        return offset >= len(MAGIC)
    try:
        return offset >= parse_records(data, len(HEADER), whole=True).at
    except (StorageError, PeerProtocolError):
        return False


def check_removal(files: Files, name: str) -> None:
    """A log in front of others goes only once every snapshot holds all of it.

    Raises:
        InvariantViolation: there would be a hole behind a snapshot, and no start from it.
    """
    logs = [log for _, log in sorted_by_zxid(files, LOG)]
    if name in logs[:-1]:
        last, _ = last_record(files[name])
        behind = [snapshot for zxid, snapshot in sorted_by_zxid(files, SNAPSHOT) if zxid < last]
        invariant(not behind, "every snapshot that stays has its log behind it", removed=name, last=last, needed=behind)


def check_purged(files: Files, purged: Sequence[str], keep: int, peer: int) -> None:
    """A snapshot is removed for its age only while ``keep`` newer ones stay: the newest may turn out to be damaged.

    Raises:
        InvariantViolation: ``peer``, which has these ``files`` now, has fewer.
    """
    if any(zxid_of(name, SNAPSHOT) is not None for name in purged):
        left = [name for _, name in sorted_by_zxid(files, SNAPSHOT)]
        rule = "as many snapshots stay as are wanted"
        invariant(len(left) >= keep, rule, peer=peer, wanted=keep, left=left, removed=list(purged))
