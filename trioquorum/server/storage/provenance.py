"""The ``origin`` file: which ensemble wrote the history in a data directory (quorum-protocol §21.2).

``lists`` The server lists under which the history was written. An acknowledged write is on a quorum of the list by
which its leader counted, and the quorums of another list need not intersect it. So after the operator's file changes,
both lists count until a leader is established under the new one, as in a reconfiguration (§19.3). Each server records
the new list before it acknowledges NEWLEADER, so any quorum of an old list has a member that knows the new one.

``file_epoch`` The epoch in which the configuration file took over, or 0 if a reconfiguration has followed. Earlier
reconfigurations were given up (``zab/membership.py``). It is the first epoch that this server served under the file,
or the restore epoch of restored data. The last such epoch would not do: a server that has lost its disk, and leads by a
stale file, must still yield to the real membership.

``born`` The cluster id, drawn by the first leader or derived from a backup; 0 if unknown. Histories with different ids
have nothing in common, whatever their zxids are.

``epoch``, ``committed`` The last epoch in which this server served, and a recent transaction that was committed and in
its log. It does not follow a leader that lacks it, and it is incomplete if it lacks it itself.

``gaps`` See ``zab/gaps.py``. ``rolled_back`` means that the next leader's gap is a rollback. ``rollbacks`` keeps such
gaps for the history commands after they have left ``gaps``.

``fence`` The restore epoch, which is set in restored data until it has served; see ``zab/restores.py``.

``witness`` The zxid and a checksum of a recent committed transaction. It ties this file to the logs beside it.

``voters_reached`` A committed zxid that each other voter has reported. If it later has less, it was rolled back.

``server`` The id under which these files last served in an ensemble, or -1. Under another id, they are a copy.

``tracked`` The log directory has a ``complete`` file (``storage/completeness.py``).

A server without the file (its data was written by ZooKeeper or an early version) takes the operator's list for the old
one, or itself alone if the data is a standalone server's. Losing the file loses a safeguard, but no data.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Self
from zlib import crc32

import msgspec
import trio

from trioquorum.errors import ConfigError, StorageError
from trioquorum.server.storage.advice import Diagnosis, Remedy
from trioquorum.server.storage.completeness import COMPLETE_FILE
from trioquorum.server.storage.disk import RealDisk
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.evidence import OriginFacts
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, parse_file_zxid
from trioquorum.system.platforms.paths import exists
from trioquorum.wire.zxid import zxid_counter, zxid_epoch
from trioquorum.zab.gaps import Gap, fork_zxid, with_rollbacks
from trioquorum.zab.membership import is_given_up, outranks
from trioquorum.zab.quorum import Member, QuorumConfig
from trioquorum.zab.reconfig import parse_config

ORIGIN_FILE: Final = "origin"

IMPORTED_CLUSTER_ID: Final = 1
STANDALONE_CLUSTER_ID: Final = 2
RESTORED_CLUSTER_IDS: Final = 1 << 62
"""The lowest cluster id of restored data. Ids between the two above and this one begin with a timestamp."""

_TXN_HEADER_BYTES: Final = 32
_PLACEHOLDER_ADDRESS: Final = "memory://nowhere"


class Origin:
    """The contents of the ``origin`` file. Changes to the attributes are written by ``save``."""

    def __init__(
        self, disk: Disk, epoch: int = 0, committed: int = 0, lists: Sequence[QuorumConfig] = (), cluster_id: int = 0
    ) -> None:
        self.epoch = epoch
        self.committed = committed
        self.lists = tuple(lists)
        self.cluster_id = cluster_id
        self.gaps: tuple[Gap, ...] = ()
        self.rollbacks: tuple[Gap, ...] = ()
        self.rolled_back = False
        self.restore_epoch = 0
        self.file_epoch = 0
        self.tracked = False
        self.witness: tuple[int, int] | None = None
        self.voters_reached: dict[int, int] = {}
        self.server = -1
        self._disk = disk
        self._stored = self._file()
        self._writing = trio.Lock()

    @classmethod
    async def load(cls, disk: Disk, my_id: int, last_zxid: int) -> Self:
        """Read the ``origin`` file of a database that ends at ``last_zxid``.

        Raises:
            StorageError: the file exists but cannot be parsed.
        """
        names = await disk.list()
        if f"{ORIGIN_FILE}.tmp" in names:
            await disk.remove(f"{ORIGIN_FILE}.tmp")
        try:
            file = (
                msgspec.json.decode(await disk.read(ORIGIN_FILE), type=_File) if ORIGIN_FILE in names else _File(0, "0")
            )
            lists = [alone(my_id)] * file.alone + [parse_config(text) for text in file.lists]
            origin = cls(disk, file.epoch, int(file.committed, 16), lists, file.cluster_id)
        except (msgspec.DecodeError, ConfigError, ValueError) as error:
            raise StorageError(Diagnosis(f"{ORIGIN_FILE} cannot be read: {error}", Remedy.REMOVE_ORIGIN)) from None
        origin.rolled_back, origin.tracked, origin._stored = file.rolled_back, file.tracked, file
        origin.rollbacks, origin.restore_epoch = file.rollbacks, file.restore_epoch
        origin.witness, origin.server, origin.voters_reached = file.witness, file.server, dict(file.voters_reached)
        origin.file_epoch = file.file_epoch or _infer_file_epoch(file, lists)
        # Newer files that were copied in may have filled a gap.
        origin.gaps = tuple(gap for gap in file.gaps if fork_zxid([gap], last_zxid) is None)
        if ORIGIN_FILE not in names and last_zxid and not zxid_epoch(last_zxid):
            origin.lists, origin.cluster_id = (alone(my_id),), STANDALONE_CLUSTER_ID  # No ensemble writes in epoch 0.
        if origin.is_standalone:
            # A standalone server is its own quorum, so everything it logged is committed.
            origin.committed = max(origin.committed, last_zxid if zxid_counter(last_zxid) else 0)
        return origin

    @property
    def is_standalone(self) -> bool:
        """True if the history was written by a standalone server."""
        return bool(self.lists) and all(map(_is_standalone, self.lists))

    @property
    def is_sole_copy(self) -> bool:
        """True if the history was written by a standalone server or a single voter."""
        return bool(self.lists) and all(len(each.voters) == 1 for each in self.lists)

    def facts(self) -> OriginFacts:
        """Return the part of the contents on which the verdict at startup depends."""
        return OriginFacts(
            epoch=self.epoch,
            committed=self.committed,
            cluster_id=self.cluster_id,
            tracked=self.tracked,
            rolled_back=self.rolled_back,
            is_standalone=self.is_standalone,
            is_sole_copy=self.is_sole_copy,
        )

    async def join(self, config: QuorumConfig | None, written_under: tuple[QuorumConfig, ...]) -> None:
        """Durably add ``config``, the server list of a leader that is about to be established, to ``written_under``.

        ``config`` is None if the membership files record it. Nothing is written if the lists, the cluster id and the
        server are unchanged.

        Raises:
            DiskFailed: the write failed, and the state on disk is unknown.
        """
        if config is not None:
            known = any(config.has_same_quorums(each) for each in written_under)
            if not (known and self.lists):
                self.lists = written_under if known else (*written_under, config)
        file, stored = self._file(), self._stored
        was_copy = stored.server not in (-1, file.server)
        if was_copy or (file.cluster_id, file.tracked, file.lists) != (stored.cluster_id, stored.tracked, stored.lists):
            await self.save()

    async def serve(self, epoch: int, committed: int, *lists: QuorumConfig) -> None:
        """Durably record that a leader is established under the server ``lists``, and drop the older ones.

        There is no list if the membership files record it.

        Raises:
            DiskFailed: the write failed, and the state on disk is unknown.
        """
        self.epoch, self.rolled_back, self.restore_epoch = epoch, False, 0
        self.rollbacks = with_rollbacks(self.rollbacks, self.gaps)
        self.lists = lists
        if _are_from_files(lists):
            self.file_epoch = min(self.file_epoch or epoch, epoch)
        self.note_committed(committed)
        await self.save()

    def note_membership(self, version: int) -> None:
        """Note, for the next ``save``, that the list with ``version`` is committed, which may end the file's turn."""
        if outranks(version) and not is_given_up(version, self.file_epoch):
            self.file_epoch = 0

    def note_committed(self, zxid: int) -> None:
        """Note, for the next ``save``, that ``zxid`` is committed and in the local log."""
        # The start of an epoch is not a transaction: a leader may report the last zxid before it.
        self.committed = max(zxid if zxid_counter(zxid) else 0, self.committed)

    async def save(self) -> None:
        """Write the file, if anything has changed.

        Memory is ahead meanwhile: an interrupted peer is then only stricter, or agrees with a quorum's disks.

        Raises:
            DiskFailed: the write failed, and the state on disk is unknown.
        """
        async with self._writing:
            if (file := self._file()) != self._stored:
                await self._disk.write_atomic(ORIGIN_FILE, msgspec.json.encode(file))
                self._stored = file

    async def rewrite(self) -> None:
        """Write the file even if nothing has changed, because it was lost. Raises ``DiskFailed``."""
        async with self._writing:
            await self._disk.write_atomic(ORIGIN_FILE, msgspec.json.encode(self._stored))

    def _file(self) -> "_File":
        listed = [each.text() for each in self.lists if not _is_standalone(each)]
        is_alone = len(listed) < len(self.lists)
        committed = f"{self.committed:x}"
        return _File(
            self.epoch,
            committed,
            self.cluster_id,
            is_alone,
            listed,
            self.gaps,
            self.rolled_back,
            self.tracked,
            self.restore_epoch,
            self.rollbacks,
            self.witness,
            self.file_epoch,
            dict(self.voters_reached),
            self.server,
        )


class _File(msgspec.Struct, frozen=True):
    """JSON schema of the ``origin`` file. ``committed`` is a hexadecimal zxid; ``alone`` marks standalone data."""

    epoch: int
    committed: str
    cluster_id: int = msgspec.field(default=0, name="born")
    alone: bool = False
    lists: list[str] = []
    gaps: tuple[Gap, ...] = ()
    rolled_back: bool = False
    tracked: bool = False
    restore_epoch: int = msgspec.field(default=0, name="fence")
    rollbacks: tuple[Gap, ...] = ()
    witness: tuple[int, int] | None = None
    file_epoch: int = 0
    voters_reached: dict[int, int] = {}
    server: int = -1


def fingerprint(record: tuple[int, bytes]) -> tuple[int, int]:
    """Return the zxid of a log record and a checksum of its header, which has the session and the time."""
    return record[0], crc32(record[1][:_TXN_HEADER_BYTES])


def encode_origin(epoch: int, committed: int, cluster_id: int, *, rolled_back: bool, restore_epoch: int = 0) -> bytes:
    """Return the ``origin`` file for data that an operator's command wrote, which any list of servers may use."""
    zxid = f"{committed if zxid_counter(committed) else 0:x}"
    return msgspec.json.encode(_File(epoch, zxid, cluster_id, rolled_back=rolled_back, restore_epoch=restore_epoch))


def new_cluster_id(now_ms: int, server_id: int) -> int:
    """Return the id of an ensemble that ``server_id`` founds at ``now_ms``, or of a term that it begins then."""
    return now_ms << 8 | server_id & 0xFF


def founded_ms(cluster_id: int) -> int:
    """Return the time at which an ensemble was founded, or 0 if its cluster id does not say."""
    return cluster_id >> 8 if cluster_id < RESTORED_CLUSTER_IDS else 0


def alone(my_id: int) -> QuorumConfig:
    """Return the one-member configuration of a standalone server, whose id may differ from its id in an ensemble."""
    return QuorumConfig([Member(my_id, _PLACEHOLDER_ADDRESS, _PLACEHOLDER_ADDRESS)])


def _infer_file_epoch(file: _File, lists: Sequence[QuorumConfig]) -> int:
    """Return ``file_epoch`` for data that was restored or recovered, or that an earlier version wrote."""
    if file.restore_epoch:
        return max(file.restore_epoch, file.epoch + 1)
    return file.epoch if _are_from_files(lists) else 0


def _are_from_files(lists: Sequence[QuorumConfig]) -> bool:
    return bool(lists) and not any(each.version for each in lists)


def _is_standalone(config: QuorumConfig) -> bool:
    return [member.quorum for member in config.members.values()] == [_PLACEHOLDER_ADDRESS]


# Signs of an operator's intent

INITIALIZE_MARKER: Final = "initialize"
COPY_MARGIN_NS: Final = 10_000_000
"""Files whose change times differ by less were probably copied together, as a whole directory."""


def were_copied_in(disks: Sequence[Disk]) -> bool:
    """Return True if every snapshot and log was put in place after the server last wrote its side files.

    That tells a restore by copying files, after which older data is expected, from the loss of the newest files.
    """
    data, side = [], []
    for disk in disks:
        if not isinstance(disk, RealDisk):
            return bool(getattr(disk, "copied_in", False))
        for file in disk.path.iterdir():
            with suppress(OSError):  # Loading reports an unreadable file.
                if file.name in (ORIGIN_FILE, COMPLETE_FILE):
                    side.append(file.stat().st_ctime_ns)
                elif any(parse_file_zxid(file.name, prefix) is not None for prefix in (LOG, SNAPSHOT)):
                    data.append(file.stat().st_ctime_ns)
    return bool(data and side) and min(data) > max(side) + COPY_MARGIN_NS


def move_initialize_marker(data_log_dir: Path, folder: Path) -> None:
    """Move the operator's ``initialize`` marker into the log directory, where ``Recovery`` consumes it.

    Raises:
        OSError: the marker exists but cannot be moved.
    """
    marker = data_log_dir / INITIALIZE_MARKER
    if exists(marker):
        marker.rename(folder / INITIALIZE_MARKER)
