"""What a peer has promised, on disk: two epochs, and who the members are (quorum-protocol §19, §21).

``Epochs`` are two numbers. **acceptedEpoch** is the newest epoch that this peer has promised to follow: it never joins
a leader of an older one. **currentEpoch** is the newest epoch whose leader's history it has on disk; votes are compared
by it first. During a change of leader they differ: a peer accepts the epoch, takes over the history, and only then is
the epoch current.

``Membership`` is the configuration that says who votes: the committed one, and a newer one that was proposed and that
others may already know to be committed. What the operator wrote is never rewritten; of it and the stored one the higher
version counts.

``peer/leading.py`` and ``peer/following.py`` set the epochs, ``peer/members.py`` the configurations. Every method that
changes something returns when it is durable, and nothing may be sent to other peers before:

- acceptedEpoch is written before ACKEPOCH leaves. A peer that forgot it could help two leaders into the same epoch;
- currentEpoch is written after the history is flushed, and before NEWLEADER is acknowledged. Written earlier, it would
  let a peer win an election with a history that it does not have.

To keep both numbers in one file would save a flush, but ZooKeeper has two, and a data directory has to work with both.
Instead ``expect_next`` prepares the next files while nothing waits for them.
"""

from typing import Final, Self

import trio

from trioquorum.errors import ConfigError, StorageError
from trioquorum.invariants import invariant
from trioquorum.storage.disk import Disk, PreparedDisk
from trioquorum.wire.zxid import epoch_of
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.reconfig import parse_config

ACCEPTED: Final = "acceptedEpoch"
CURRENT: Final = "currentEpoch"
CURRENT_UNFINISHED: Final = "currentEpoch.tmp"


class Epochs:
    """The last epoch that was accepted and the last one whose history was taken over; both survive a crash."""

    def __init__(self, disk: Disk, accepted: int, current: int) -> None:
        self.accepted = accepted
        self.current = current
        self._disk = disk
        self._noted = accepted  # in the file of ``accepted``, which may be ahead of it
        self._noting = trio.Lock()
        self._preparing = trio.Lock()

    @classmethod
    async def load(cls, disk: Disk, last_zxid: int) -> Self:
        """Read both files, and make those that are missing, for a database whose last zxid is ``last_zxid``.

        Raises:
            StorageError: they contradict each other or the database.
        """
        names = await disk.list()
        epoch = epoch_of(last_zxid)
        current = await _read_number(disk, CURRENT) if CURRENT in names else epoch
        accepted = await _read_number(disk, ACCEPTED) if ACCEPTED in names else epoch
        if epoch > current:
            unfinished = await disk.read(CURRENT_UNFINISHED) if CURRENT_UNFINISHED in names else b""
            current = _current_epoch(unfinished, epoch, current, accepted)
        if current > accepted:
            raise StorageError(
                f"{ACCEPTED} is {accepted} but {CURRENT} is {current}: one of them was lost; move this peer's data "
                "away and let it take everything from the others"
            )
        if ACCEPTED not in names:
            await disk.write_atomic(ACCEPTED, b"%d" % accepted)
        if CURRENT not in names or current != await _read_number(disk, CURRENT):
            await disk.write_atomic(CURRENT, b"%d" % current)
        return cls(disk, accepted, current)

    async def expect_next(self) -> None:
        """A new leader's epoch is nearly always one higher: have the disk prepared for it.

        Writes pause while a new leader and its followers write these files one after the other.
        """
        if isinstance(self._disk, PreparedDisk):
            async with self._preparing:
                for name in (ACCEPTED, CURRENT):
                    await self._disk.prepare_write(name, b"%d" % (self.accepted + 1))
        await trio.lowlevel.checkpoint()

    async def prove_disk(self) -> None:
        """Return once the disk has written and flushed something; what it holds stays the same.

        Raises:
            DiskFailed: it did not.
        """
        if isinstance(self._disk, PreparedDisk):
            await self.expect_next()
        else:
            await self._disk.write_atomic(CURRENT, b"%d" % self.current)

    async def accept_next(self) -> None:
        """Write the next epoch as accepted before its leader asks: the one of ``accepted`` is over for good.

        Were its leader still there, a restart would keep this peer from following it. Until the new leader has asked,
        it is sent to no peer; after a crash this peer has promised the epoch, and no leader counts that promise.

        Raises:
            DiskFailed: it is unknown whether that was noted.
        """
        await self._write_accepted(self.accepted + 1)

    async def _write_accepted(self, epoch: int) -> None:
        async with self._noting:
            if epoch > self._noted:
                await self._disk.write_atomic(ACCEPTED, b"%d" % epoch)
                self._noted = epoch

    async def set_accepted(self, epoch: int) -> None:
        """Promise to follow no leader of an older epoch; durable when it returns.

        Raises:
            DiskFailed: the promise cannot be kept.
        """
        invariant(epoch >= self.accepted, "acceptedEpoch never decreases", new=epoch, old=self.accepted)
        await self._write_accepted(epoch)
        self.accepted = epoch

    async def set_current(self, epoch: int) -> None:
        """The history of this epoch's leader is on disk; durable when it returns.

        Raises:
            DiskFailed: it is unknown whether that was noted.
        """
        invariant(epoch >= self.current, "currentEpoch never decreases", new=epoch, old=self.current)
        invariant(epoch <= self.accepted, "currentEpoch is an accepted one", new=epoch, accepted=self.accepted)
        if epoch > self.current:
            await self._disk.write_atomic(CURRENT, b"%d" % epoch)
            self.current = epoch
        else:
            await trio.lowlevel.checkpoint()


async def _read_number(disk: Disk, name: str) -> int:
    text = (await disk.read(name)).strip()
    # int() would also take signs, underscores and other digits.
    if not (text.isascii() and text.isdigit()):
        raise StorageError(
            f"{name} holds {text[:20]!r} and no number; restore it, or move this peer's data away and let it take "
            "everything from the others"
        )
    return int(text)


def _current_epoch(unfinished: bytes, epoch: int, current: int, accepted: int) -> int:
    """The current epoch of a database that is newer than currentEpoch says.

    A crash came between a write of the history and the end of the write of currentEpoch. Its unfinished file has
    the value; without one the accepted epoch counts, because what came with it was durable before.
    """
    text = unfinished.strip()
    if text.isascii() and text.isdigit() and epoch <= int(text) <= accepted:
        return int(text)
    if accepted >= epoch:
        return epoch
    raise StorageError(
        f"the database is of epoch {epoch}, but {CURRENT} is {current} and {ACCEPTED} {accepted}: they were lost or "
        "come from another peer; move this peer's data away and let it take everything from the others"
    )


# The configuration

COMMITTED: Final = "membership"
NEXT: Final = "membership.next"
"""One that was proposed, and perhaps committed elsewhere."""


class Membership:
    """``committed`` decides, and ``last_seen`` with it while that is newer; else they are the same."""

    def __init__(self, disk: Disk, committed: QuorumConfig) -> None:
        self.committed = committed
        self.last_seen = committed
        self._disk = disk
        self._next_on_disk: int | None = None

    @classmethod
    async def load(cls, disk: Disk, written: QuorumConfig) -> Self:
        """Read both files; ``written`` is what the operator's file says.

        A proposal that is not newer than what is committed was left by a crash, as were unfinished files: they go.

        Raises:
            StorageError: a file is there and cannot be read; nothing is guessed about which peers may decide.
        """
        names = await disk.list()
        membership = cls(disk, written)
        for unfinished in (f"{COMMITTED}.tmp", f"{NEXT}.tmp"):
            if unfinished in names:
                await disk.remove(unfinished)
        if COMMITTED in names:
            stored = await _read_config(disk, COMMITTED)
            if stored.version >= written.version:
                membership.committed = membership.last_seen = stored
        if NEXT in names:
            proposed = await _read_config(disk, NEXT)
            membership._next_on_disk = proposed.version
            if proposed.version > membership.committed.version:
                membership.last_seen = proposed
            else:
                await membership._remove_next()
        return membership

    async def propose(self, config: QuorumConfig) -> None:
        """A newer configuration was proposed; older ones, which histories hold, change nothing. Durable on return.

        Raises:
            DiskFailed: it is unknown whether that was noted.
        """
        if config.version >= self.last_seen.version:
            await self._set_last_seen(config)
        else:
            await trio.lowlevel.checkpoint()

    async def adopt(self, config: QuorumConfig) -> None:
        """An established leader sees ``config`` last: what else was proposed is void. Durable on return.

        Raises:
            DiskFailed: it is unknown whether that was noted.
        """
        await self._set_last_seen(config if config.version > self.committed.version else self.committed)

    def correct(self, written: QuorumConfig) -> None:
        """``written`` is what the operator's file should have said; without effect once there is a decided one."""
        if self.committed.version == written.version == 0:
            self.committed = written
            if self.last_seen.version == 0:
                self.last_seen = written

    async def forget_unlogged(self, last_logged: int) -> None:
        """What was proposed in a transaction that a crash kept out of the log here was never acknowledged here.

        A leader elected without it owes that to a quorum of the committed configuration of which none has it, so it
        is not committed and never will be. One that stayed would ask for the votes of peers that know more.

        Raises:
            DiskFailed: it is unknown whether it is gone.
        """
        if self.last_seen.version > max(last_logged, self.committed.version):
            self.last_seen = self.committed
            await self._remove_next()
        else:
            await trio.lowlevel.checkpoint()

    async def _set_last_seen(self, config: QuorumConfig) -> None:
        # Memory first: a peer that is interrupted here behaves as one that has seen it.
        self.last_seen = config
        if config.version <= self.committed.version:
            self.last_seen = self.committed
            await self._remove_next()
        elif config.version != self._next_on_disk:
            await self._disk.write_atomic(NEXT, config.text().encode())
            self._next_on_disk = config.version
        else:
            await trio.lowlevel.checkpoint()

    async def activate(self, config: QuorumConfig) -> bool:
        """``config`` is committed. Whether it is newer than what was; then it is durable on return.

        Raises:
            DiskFailed: it is unknown whether that was noted.
        """
        if config.version <= self.committed.version:
            await trio.lowlevel.checkpoint()
            return False
        await self._disk.write_atomic(COMMITTED, config.text().encode())
        if self.last_seen.version <= config.version:
            await self._remove_next()
        # Memory last, in one step with the caller's own: no other task sees it before.
        self.committed = config
        if self.last_seen.version <= config.version:
            self.last_seen = config
        return True

    async def _remove_next(self) -> None:
        if self._next_on_disk is not None:
            await self._disk.remove(NEXT)
            self._next_on_disk = None
        else:
            await trio.lowlevel.checkpoint()


async def _read_config(disk: Disk, name: str) -> QuorumConfig:
    try:
        return parse_config((await disk.read(name)).decode())
    except (ConfigError, UnicodeDecodeError) as error:
        raise StorageError(
            f"{name} cannot be read: {error}; copy the file of another peer of this ensemble, which must be stopped"
        ) from None
