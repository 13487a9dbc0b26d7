"""A peer's durable protocol state: its two epochs and the membership (quorum-protocol §19, §21).

``Epochs`` are two numbers. **acceptedEpoch** is the newest epoch that this peer has promised to follow: it never joins
a leader of an older one. **currentEpoch** is the newest epoch whose leader's history it has on disk; votes are compared
by it first. During a change of leader they differ: a peer accepts the epoch, takes over the history, and only then is
the epoch current.

``Membership`` is the configuration that says who votes: the committed one, and a newer one that was proposed and that
others may already know to be committed. What the operator wrote is never rewritten; of it and the stored one the higher
version counts. ``zab/membership.py`` decides how the two configurations change.

``peer/leader/leading.py`` and ``peer/learner/following.py`` set the epochs, ``peer/membership/members.py`` the
configurations. Every method that changes something returns when it is durable, and nothing may be sent to other peers
before:

- acceptedEpoch is written before ACKEPOCH leaves. A peer that forgot it could help two leaders into the same epoch;
- currentEpoch is written after the history is flushed, and before NEWLEADER is acknowledged. Written earlier, it would
  let a peer win an election with a history that it does not have.

To keep both numbers in one file would save a flush, but ZooKeeper has two, and a data directory has to work with both.
Instead ``prepare_next`` prepares the next files while nothing waits for them.
"""

from typing import Final, Self

import trio

from trioquorum.errors import ConfigError, StorageError
from trioquorum.invariants import invariant
from trioquorum.server.storage.advice import Diagnosis, Remedy
from trioquorum.server.storage.disk_interface import Disk, PreparedDisk
from trioquorum.tree.paths import CONFIG
from trioquorum.wire.zxid import zxid_epoch
from trioquorum.zab.handshake import recovered_epoch
from trioquorum.zab.membership import MembershipState, is_given_up, is_initial_version
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.reconfig import parse_config

ACCEPTED_EPOCH_FILE: Final = "acceptedEpoch"
CURRENT: Final = "currentEpoch"
CURRENT_EPOCH_TMP_FILE: Final = "currentEpoch.tmp"


class Epochs:
    """The acceptedEpoch and currentEpoch of a peer, kept in ZooKeeper's files."""

    def __init__(self, disk: Disk, accepted: int, current: int) -> None:
        self.accepted = accepted
        self.current = current
        self._disk = disk
        self._accepted_on_disk = accepted  # the value on disk, which may be ahead of ``accepted``
        self._write_lock = trio.Lock()
        self._preparing = trio.Lock()

    @classmethod
    async def load(cls, disk: Disk, last_zxid: int) -> Self:
        """Read both epoch files, creating missing ones from the database's ``last_zxid``.

        Raises:
            StorageError: the epochs contradict each other or the database.
        """
        names = await disk.list()
        epoch = zxid_epoch(last_zxid)
        current = await _read_number(disk, CURRENT) if CURRENT in names else epoch
        accepted = await _read_number(disk, ACCEPTED_EPOCH_FILE) if ACCEPTED_EPOCH_FILE in names else epoch
        interrupted = epoch > current and CURRENT_EPOCH_TMP_FILE in names
        unfinished = _parse_number(await disk.read(CURRENT_EPOCH_TMP_FILE)) if interrupted else -1
        if epoch > max(current, accepted):
            problem = (
                f"the database is at epoch {epoch}, but {CURRENT} is {current} and {ACCEPTED_EPOCH_FILE} {accepted}: "
                "they were lost or come from another server"
            )
            raise StorageError(Diagnosis(problem, Remedy.REPLACE_EPOCHS))
        current = recovered_epoch(last_zxid, current=current, accepted=accepted, unfinished=unfinished)
        if current > accepted:
            problem = f"{ACCEPTED_EPOCH_FILE} is {accepted} but {CURRENT} is {current}: one of them was lost"
            raise StorageError(Diagnosis(problem, Remedy.REPLACE_EPOCHS))
        if ACCEPTED_EPOCH_FILE not in names:
            await disk.write_atomic(ACCEPTED_EPOCH_FILE, b"%d" % accepted)
        if CURRENT not in names or current != await _read_number(disk, CURRENT):
            await disk.write_atomic(CURRENT, b"%d" % current)
        return cls(disk, accepted, current)

    async def prepare_next(self) -> None:
        """Pre-write the files for the next epoch, which is nearly always the accepted one plus one.

        This shortens failover: client writes pause while a new leader and its followers write these files in turn.
        """
        if isinstance(self._disk, PreparedDisk):
            async with self._preparing:
                for name in (ACCEPTED_EPOCH_FILE, CURRENT):
                    await self._disk.prepare_write(name, b"%d" % (self.accepted + 1))
        await trio.lowlevel.checkpoint()

    async def probe_disk(self) -> None:
        """Probe the disk with a write and a flush that leave its contents unchanged.

        Raises:
            DiskFailed: the probe failed.
        """
        if isinstance(self._disk, PreparedDisk):
            await self.prepare_next()
        else:
            await self._disk.write_atomic(CURRENT, b"%d" % self.current)

    async def rewrite(self) -> None:
        """Write both files again, because they were lost. Raises ``DiskFailed``."""
        async with self._write_lock:
            await self._disk.write_atomic(ACCEPTED_EPOCH_FILE, b"%d" % self._accepted_on_disk)
        await self._disk.write_atomic(CURRENT, b"%d" % self.current)

    async def accept_next(self) -> None:
        """Write the next epoch as accepted before its leader proposes it. The ``accepted`` epoch must have ended.

        If its leader were still active, a restart would keep this peer from following it. The value is sent to no peer
        until the new leader proposes it; after a crash this peer has promised the epoch, but no leader counts that
        promise.

        Raises:
            DiskFailed: the write failed, and the value on disk is unknown.
        """
        await self._write_accepted(self.accepted + 1)

    async def _write_accepted(self, epoch: int) -> None:
        async with self._write_lock:
            if epoch > self._accepted_on_disk:
                await self._disk.write_atomic(ACCEPTED_EPOCH_FILE, b"%d" % epoch)
                self._accepted_on_disk = epoch

    async def set_accepted(self, epoch: int) -> None:
        """Durably promise to follow no leader of an epoch older than ``epoch``.

        Raises:
            DiskFailed: the write failed.
        """
        invariant(epoch >= self.accepted, "acceptedEpoch never decreases", new=epoch, old=self.accepted)
        await self._write_accepted(epoch)
        self.accepted = epoch

    async def set_current(self, epoch: int) -> None:
        """Durably record that the history of the leader of ``epoch`` is on disk.

        Raises:
            DiskFailed: the write failed, and the value on disk is unknown.
        """
        invariant(epoch >= self.current, "currentEpoch never decreases", new=epoch, old=self.current)
        invariant(epoch <= self.accepted, "currentEpoch is an accepted one", new=epoch, accepted=self.accepted)
        if epoch > self.current:
            await self._disk.write_atomic(CURRENT, b"%d" % epoch)
            self.current = epoch
        else:
            await trio.lowlevel.checkpoint()


async def read_current_epoch(disk: Disk) -> int:
    """Return the number in the currentEpoch file, or 0 if it has none; ``Epochs.load`` reports a corrupt file."""
    return max(_parse_number(await disk.read(CURRENT)), 0) if CURRENT in await disk.list() else 0


async def _read_number(disk: Disk, name: str) -> int:
    text = (await disk.read(name)).strip()
    if (number := _parse_number(text)) < 0:
        problem = f"{name} contains {text[:20]!r}, which is not a number"
        raise StorageError(Diagnosis(problem, Remedy.RESTORE_EPOCH_FILE))
    return number


def _parse_number(data: bytes) -> int:
    """Return the number in an epoch file, or −1 if it has none."""
    text = data.strip()
    # int() would also take signs, underscores and other digits.
    return int(text) if text.isascii() and text.isdigit() else -1


# The configuration

MEMBERSHIP_FILE: Final = "membership"
NEXT_MEMBERSHIP_FILE: Final = "membership.next"
"""File with a proposed configuration, which other peers may already have committed."""


class Membership:
    """The stored configurations: ``committed`` is in force, and ``last_seen`` counts too while it is newer.

    ``initial_lists`` has the lists that were found with an initial version (``zab/membership.py``), by the name of
    their file or znode. They are not the membership, but history may have been written under them.
    """

    def __init__(self, disk: Disk, committed: QuorumConfig) -> None:
        self.committed = committed
        self.last_seen = committed
        self.initial_lists: dict[str, QuorumConfig] = {}
        self._disk = disk
        self._next_on_disk: int | None = None

    @property
    def state(self) -> MembershipState:
        """Both configurations, as an immutable value."""
        return MembershipState(self.committed, self.last_seen)

    @classmethod
    async def load(cls, disk: Disk, written: QuorumConfig) -> Self:
        """Read both membership files; ``written`` is the configuration from the operator's file.

        Crash leftovers are removed: temporary files, and a proposal that is not newer than the committed configuration.

        Raises:
            StorageError: a file exists but cannot be read. The set of voters is never guessed.
        """
        names = await disk.list()
        membership = cls(disk, written)
        for unfinished in (f"{MEMBERSHIP_FILE}.tmp", f"{NEXT_MEMBERSHIP_FILE}.tmp"):
            if unfinished in names:
                await disk.remove(unfinished)
        if MEMBERSHIP_FILE in names:
            stored = await _read_config(disk, MEMBERSHIP_FILE)
            if is_initial_version(stored.version):
                membership.initial_lists[MEMBERSHIP_FILE] = stored
            elif stored.version >= written.version:
                membership.committed = membership.last_seen = stored
        if NEXT_MEMBERSHIP_FILE in names:
            proposed = await _read_config(disk, NEXT_MEMBERSHIP_FILE)
            membership._next_on_disk = proposed.version
            if is_initial_version(proposed.version):
                membership.initial_lists[NEXT_MEMBERSHIP_FILE] = proposed
            elif membership.state.supersedes_committed(proposed):
                membership.last_seen = proposed
            else:
                await membership._remove_next()
        return membership

    async def remove_initial_lists(self) -> None:
        """Remove the files of ``initial_lists``, which stored data may have, and whose lists outrank no other.

        Raises:
            DiskFailed: a removal failed.
        """
        if MEMBERSHIP_FILE in self.initial_lists:
            await self._disk.remove(MEMBERSHIP_FILE)
        if NEXT_MEMBERSHIP_FILE in self.initial_lists and not self.state.pending:
            await self._remove_next()
        self.initial_lists = {}
        await trio.lowlevel.checkpoint()

    async def propose(self, config: QuorumConfig) -> None:
        """Durably record a proposed configuration. Older versions, as found in replayed history, are ignored.

        Raises:
            DiskFailed: the write failed, and the state on disk is unknown.
        """
        if self.state.accepts_proposal(config):
            await self._set_last_seen(config)
        else:
            await trio.lowlevel.checkpoint()

    async def adopt(self, config: QuorumConfig) -> None:
        """Durably adopt an established leader's last seen configuration, discarding any other proposal.

        Raises:
            DiskFailed: the write failed, and the state on disk is unknown.
        """
        await self._set_last_seen(config)

    def correct(self, written: QuorumConfig) -> None:
        """Replace the static configuration with ``written``. Has no effect after a reconfiguration."""
        if self.committed.version == written.version == 0:
            self.committed = written
            if self.last_seen.version == 0:
                self.last_seen = written

    async def discard_unlogged(self, last_logged: int) -> None:
        """Drop a proposed configuration whose transaction never reached the local log, and so was never acknowledged.

        Raises:
            DiskFailed: the removal failed, and the state on disk is unknown.
        """
        if self.state.has_unlogged_proposal(last_logged):
            self.last_seen = self.committed
            await self._remove_next()
        else:
            await trio.lowlevel.checkpoint()

    async def reconcile(self, znode: bytes, *, has_lists: bool = False, file_epoch: int = 0) -> None:
        """Compare the stored configurations with the data of ``/zookeeper/config``, which came from the log.

        A newer configuration there means that its file was lost. It may not be committed, so it becomes the proposed
        one, and the quorums of both count. One from before ``file_epoch`` was given up, and is ignored. An initial list
        there is kept unless the ``origin`` file ``has_lists``.

        Raises:
            StorageError: the same version has different voters in the file.
        """
        try:
            logged = parse_config(znode.decode())
        except ConfigError, UnicodeDecodeError:
            await trio.lowlevel.checkpoint()
            return  # The data was restored, or has never had a leader.
        if is_initial_version(logged.version) and not (has_lists or self.initial_lists):
            self.initial_lists[CONFIG] = logged
        for name, stored in ((MEMBERSHIP_FILE, self.committed), (NEXT_MEMBERSHIP_FILE, self.last_seen)):
            contradicts = 0 < logged.version == stored.version and not logged.has_same_quorums(stored)
            if contradicts and name in await self._disk.list():
                problem = f"{name} has other voters than version {logged.version:x} of /zookeeper/config"
                raise StorageError(Diagnosis(problem, Remedy.COPY_MEMBERSHIP))
        is_newer = self.state.supersedes_last_seen(logged) and not is_given_up(logged.version, file_epoch)
        if is_newer and not logged.has_same_quorums(self.last_seen):
            await self._set_last_seen(logged)

    async def _set_last_seen(self, config: QuorumConfig) -> None:
        # Update memory first: if interrupted here, the peer behaves as if it had seen the proposal.
        self.last_seen = self.state.with_last_seen(config).last_seen
        if not self.state.pending:
            await self._remove_next()
        elif config.version != self._next_on_disk:
            await self._disk.write_atomic(NEXT_MEMBERSHIP_FILE, config.text().encode())
            self._next_on_disk = config.version
        else:
            await trio.lowlevel.checkpoint()

    async def activate(self, config: QuorumConfig) -> bool:
        """Durably record ``config`` as committed. Return False if it is not newer than the current one.

        Raises:
            DiskFailed: the write failed, and the state on disk is unknown.
        """
        if not self.state.supersedes_committed(config):
            await trio.lowlevel.checkpoint()
            return False
        await self._disk.write_atomic(MEMBERSHIP_FILE, config.text().encode())
        if not self.state.with_committed(config).pending:
            await self._remove_next()
        # Update memory last, atomically with the caller's own update, so that no other task sees it early.
        self.committed, self.last_seen = self.state.with_committed(config)
        return True

    async def _remove_next(self) -> None:
        if self._next_on_disk is not None:
            await self._disk.remove(NEXT_MEMBERSHIP_FILE)
            self._next_on_disk = None
        else:
            await trio.lowlevel.checkpoint()


async def _read_config(disk: Disk, name: str) -> QuorumConfig:
    try:
        text = (await disk.read(name)).decode()
        if not text.rstrip().rpartition("\n")[2].startswith("version="):
            raise ConfigError("it is truncated: the last line must give the version")
        return parse_config(text)
    except (ConfigError, UnicodeDecodeError) as error:
        raise StorageError(Diagnosis(f"{name} cannot be read: {error}", Remedy.COPY_MEMBERSHIP)) from None
