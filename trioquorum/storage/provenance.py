"""The ``origin`` file: which ensemble wrote the history in a data directory (quorum-protocol §21).

An acknowledged write is on a quorum *of the list by which its leader counted*. Two things can take that
away while every single server follows the rules: another list, whose quorums need not meet those of the old one, and an
empty disk, whose server votes as if nothing had ever been written. Against both a server stores, next to its history:

``lists`` The lists of servers under which the history was written. With a list that is new in the operator's file
nothing is decided before quorums of the old lists agree as well, and until a leader is established under the new one
both count. That is what a reconfiguration does (§19.3); here the operator's files are the proposal. A leader is
established by a quorum of each list, and each server notes the new list before it acknowledges NEWLEADER. So of any
quorum of an old list at least one knows that list, has the newer epoch, and lets nobody lead without it.

``born`` The number of the history, which its first leader drew when it began with nothing; 0 if the history is older
than these numbers, or its first leader drew none. Two that differ have nothing in common, whatever their zxids are.

``epoch``, ``committed`` The last epoch in which this server served, and a transaction that was committed then, with all
before it. A leader that wants less to be kept leads another history, or one that was lost: it is not followed.

A server without the file (its data was written by ZooKeeper, by an earlier version, or restored) takes the operator's
list for the old one, or itself alone if the data is a standalone server's. Losing the file loses a guard, no data.

``Trust``, at the end, is what an operator vouches for when data is missing.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final, Self

import msgspec
import trio

from trioquorum.errors import ConfigError, StorageError
from trioquorum.storage.disk import Disk
from trioquorum.wire.zxid import counter_of, epoch_of
from trioquorum.zab.quorum import Member, QuorumConfig
from trioquorum.zab.reconfig import parse_config

ORIGIN: Final = "origin"
_NOWHERE: Final = "memory://nowhere"


class Origin:
    """The contents of the ``origin`` file. ``lists`` is empty if the history's server lists are unknown."""

    def __init__(
        self, disk: Disk, epoch: int = 0, committed: int = 0, lists: Sequence[QuorumConfig] = (), born: int = 0
    ) -> None:
        self.epoch = epoch
        self.committed = committed
        self.lists = tuple(lists)
        self.born = born
        self._disk = disk
        self._writing = trio.Lock()

    @classmethod
    async def load(cls, disk: Disk, my_id: int, last_zxid: int) -> Self:
        """Read the ``origin`` file of a database that ends at ``last_zxid``.

        Raises:
            StorageError: the file exists but cannot be parsed.
        """
        names = await disk.list()
        if f"{ORIGIN}.tmp" in names:
            await disk.remove(f"{ORIGIN}.tmp")
        if ORIGIN in names:
            try:
                file = msgspec.json.decode(await disk.read(ORIGIN), type=_File)
                lists = [alone(my_id)] * file.alone + [parse_config(text) for text in file.lists]
                # A standalone server is its own quorum, so everything it logged is committed.
                committed = last_zxid if file.alone and not file.lists else int(file.committed, 16)
                return cls(disk, file.epoch, committed, lists, file.born)
            except (msgspec.DecodeError, ConfigError, ValueError) as error:
                raise StorageError(
                    f"{ORIGIN} cannot be read: {error}; remove it if the list of servers has not changed since this "
                    "server last ran"
                ) from None
        if last_zxid and not epoch_of(last_zxid):
            # Only a standalone server writes in epoch 0, and all that it wrote is committed.
            return cls(disk, 0, last_zxid, [alone(my_id)])
        return cls(disk)

    async def join(self, config: QuorumConfig, written_under: tuple[QuorumConfig, ...]) -> None:
        """Durably add ``config``, the server list of a leader that is about to be established, to ``written_under``.

        Nothing is written if the list is unchanged.

        Raises:
            DiskFailed: the write failed, and the state on disk is unknown.
        """
        await trio.lowlevel.checkpoint()
        known = any(config.has_same_quorums(each) for each in written_under)
        if not config.version and not (known and self.lists):
            await self._write(self.epoch, self.committed, written_under if known else (*written_under, config))

    async def serve(self, epoch: int, committed: int, config: QuorumConfig, born: int = 0) -> None:
        """Durably record that a leader is established under ``config``, and drop the older server lists.

        After a reconfiguration the ensemble manages its membership, and no static list counts.

        Raises:
            DiskFailed: the write failed, and the state on disk is unknown.
        """
        self.born = born or self.born
        # The start of an epoch is not a transaction: a leader may report the last zxid before it.
        known = max(committed if counter_of(committed) else 0, self.committed)
        await self._write(epoch, known, () if config.version else (config,))

    async def _write(self, epoch: int, committed: int, lists: tuple[QuorumConfig, ...]) -> None:
        async with self._writing:
            # Update memory first: an interrupted peer is then only stricter, or agrees with a quorum's disks.
            self.epoch, self.committed, self.lists = epoch, committed, lists
            listed = [each.text() for each in lists if not _is_alone(each)]
            file = _File(epoch, f"{committed:x}", self.born, len(listed) < len(lists), listed)
            await self._disk.write_atomic(ORIGIN, msgspec.json.format(msgspec.json.encode(file), indent=1))


class _File(msgspec.Struct, frozen=True):
    """JSON schema of the ``origin`` file. ``committed`` is a hexadecimal zxid; ``alone`` marks standalone data."""

    epoch: int
    committed: str
    born: int = 0
    alone: bool = False
    lists: list[str] = []


def alone(my_id: int) -> QuorumConfig:
    """Return the one-member configuration of a standalone server, whose id may differ from its id in an ensemble."""
    return QuorumConfig([Member(my_id, _NOWHERE, _NOWHERE)])


def _is_alone(config: QuorumConfig) -> bool:
    return [member.quorum for member in config.members.values()] == [_NOWHERE]


# Trusting missing data (quorum-protocol §21; ZOOKEEPER-2325, -3056, -3644).
#
# A voter that lost its data must not vote as if nothing had been written: transactions that it helped to commit could
# be outvoted.

MARKER: Final = "initialize"


class Trust(msgspec.Struct, frozen=True, kw_only=True):
    """Operator settings: whether to treat an empty directory as new, and whether to accept a log without a snapshot."""

    empty: bool = True
    no_snapshot: bool = False


def move_initialize_marker(data_log_dir: Path, folder: Path) -> None:
    """Move the operator's ``initialize`` marker into the log directory, where ``Database.load`` consumes it.

    Raises:
        OSError: the marker exists but cannot be moved.
    """
    marker = data_log_dir / MARKER
    if marker.exists():
        marker.rename(folder / MARKER)
