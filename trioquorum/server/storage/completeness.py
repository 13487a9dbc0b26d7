"""The ``complete`` file: whether a replica still holds everything that it acknowledged (quorum-protocol §21.1).

Zab is safe only if no voter forgets a transaction. The file, kept next to the log, names a zxid that the data must
reach. It is raised before anything in a new log file is acknowledged, and before a snapshot allows older files to go,
so the loss of any file at the end of the history is noticed. A replica is **incomplete** if

- the file is missing although ``origin`` says that it was written: the log directory was lost or is not mounted;
- the data ends before the zxid in the file, or before one that ``origin`` or the newest snapshot shows to be committed;
- the file says so, because the replica was found incomplete earlier and has changed since.

Only a synchronization with a leader, an accepted rollback of all voters, or ``restore``, ``import`` and ``recover``
make it complete again. Data written by ZooKeeper or an earlier version has no such file, and gets one at its first
start. ``storage/verdict.py`` makes these decisions.
"""

import re
from typing import Final, Self

import msgspec
import trio

from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.evidence import MarkerFacts
from trioquorum.zab.losses import UNKNOWN_SOURCE_TEXT, Loss, LossKind, worst_loss

COMPLETE_FILE: Final = "complete"


class Completeness:
    """One replica's ``complete`` file.

    ``loss`` says why the replica is incomplete, and is None if it is complete.
    ``fuzzy`` is true between receiving a leader's snapshot and the transactions that make it exact.
    ``truncated_to`` is the last transaction that ``log truncate`` kept; only the loss of later ones is accepted.
    ``cluster_id`` ties the file to ``origin``, and is 0 if unknown. ``announced`` is the zxid up to which
    this server may have written a snapshot, even if its data need not reach it (``storage/snapshot_source.py``).
    ``force_sync`` is false while the log may end in appends that were not flushed (``storage/torn_flush.py``).
    """

    def __init__(self, disk: Disk, stored: "_File | None") -> None:
        self.loss = None if stored is None else _decode_loss(stored)
        self.fuzzy = stored is not None and stored.fuzzy
        self.truncated_to = 0 if stored is None else stored.truncated_to
        self.cluster_id = 0 if stored is None else stored.cluster_id
        self.announced = 0 if stored is None else stored.announced
        self.force_sync = stored is None or stored.force_sync
        self._disk = disk
        self._stored = stored
        self._zxid = 0 if stored is None else int(stored.zxid, 16)
        self._writing = trio.Lock()

    @classmethod
    async def load(cls, disk: Disk) -> Self:
        """Read the file from the log directory. One that cannot be parsed makes the replica incomplete."""
        names = await disk.list()
        if f"{COMPLETE_FILE}.tmp" in names:
            await disk.remove(f"{COMPLETE_FILE}.tmp")
        try:
            return cls(
                disk,
                msgspec.json.decode(await disk.read(COMPLETE_FILE), type=_File) if COMPLETE_FILE in names else None,
            )
        except msgspec.DecodeError, ValueError:
            return cls(disk, _File(loss=f"the file {COMPLETE_FILE} is corrupt", kind=LossKind.CORRUPT_MARKER.value))

    @property
    def exists(self) -> bool:
        """True if the file is on disk."""
        return self._stored is not None

    @property
    def zxid(self) -> int:
        """The zxid that the data must reach."""
        return self._zxid

    @property
    def usable(self) -> bool:
        """False if the data must not be served even when no voter has more: no operator has accepted its loss."""
        return self.loss is None or self.loss.usable

    def facts(self) -> MarkerFacts:
        """Return the contents, for the verdict at startup."""
        return MarkerFacts(
            exists=self.exists,
            zxid=self._zxid,
            loss=self.loss,
            fuzzy=self.fuzzy,
            truncated_to=self.truncated_to,
            cluster_id=self.cluster_id,
            announced=self.announced,
        )

    def lose(self, loss: Loss) -> None:
        """Mark the replica as incomplete, in memory only: putting the files back and restarting undoes it."""
        self.loss = worst_loss(self.loss, loss)

    async def require(self, zxid: int) -> None:
        """Record that damaged files reached ``zxid``. Unlike a recorded loss, intact files can satisfy that."""
        stored = self._stored or _File()
        if zxid > self._zxid:
            self._zxid, self._stored = zxid, msgspec.structs.replace(stored, zxid=f"{zxid:x}")
            await self._disk.write_atomic(COMPLETE_FILE, msgspec.json.encode(self._stored))

    async def persist_loss(self) -> None:
        """Record a loss on disk. Call before changing the data, which might hide the evidence."""
        if self.loss:
            await self._write()

    async def record_force_sync(self, *, force_sync: bool) -> None:
        """Record whether appends to the log are flushed from now on. Call before the first of them."""
        if force_sync != self.force_sync:
            self.force_sync = force_sync
            if self.exists:
                await self._write()

    async def create(self, zxid: int) -> None:
        """Start tracking a complete replica whose data reaches ``zxid``, unless it is tracked already."""
        if not self.exists and not self.loss:
            self._zxid = zxid
            await self._write()

    async def extend(self, zxid: int) -> None:
        """Record that everything up to ``zxid`` is durable, if the replica is tracked and complete."""
        if self.exists and not self.loss and zxid > self._zxid:
            self._zxid = zxid
            await self._write()

    async def release_cluster_id(self, new: int) -> None:
        """Durably forget the cluster id if it differs from ``new``. Call before ``origin`` records ``new``."""
        if self.cluster_id not in (0, new):
            self.cluster_id = 0
            await self._write()

    async def announce(self, zxid: int) -> None:
        """Record that this server is about to write a snapshot of ``zxid`` that no log leads to."""
        self.announced = zxid
        if self.exists:
            await self._write()

    async def retract(self, zxid: int, *, fuzzy: bool = False) -> None:
        """Prepare for a truncation or a snapshot transfer, during which the data may reach only ``zxid``."""
        self.announced = max(self.announced, self._zxid)
        self._zxid, self.truncated_to = min(self._zxid, zxid), min(self.truncated_to, zxid)
        self.fuzzy = self.fuzzy or fuzzy
        if self.exists or self.loss:
            await self._write()

    async def synchronized(self, zxid: int) -> None:
        """Record that the replica holds a leader's whole history, up to ``zxid``, which makes it complete."""
        if self.loss or self.fuzzy:
            self.loss, self.fuzzy, self._zxid = None, False, zxid
            self.truncated_to = 0
            await self._write()

    async def rewrite(self) -> None:
        """Write the file even if nothing has changed, because it was lost. Raises ``DiskFailed``."""
        async with self._writing:
            if self._stored is not None:
                await self._disk.write_atomic(COMPLETE_FILE, msgspec.json.encode(self._stored))

    async def _write(self) -> None:
        # Shielded: memory must not stay ahead of the disk when a role is cancelled.
        with trio.CancelScope(shield=True):
            async with self._writing:
                file = _File(
                    zxid=f"{self._zxid:x}",
                    loss=self.loss.reason if self.loss else "",
                    usable=self.usable,
                    fuzzy=self.fuzzy,
                    truncated_to=self.truncated_to,
                    cluster_id=self.cluster_id,
                    announced=self.announced if self.announced > self._zxid else 0,
                    kind=self.loss.kind.value if self.loss else "",
                    force_sync=self.force_sync,
                )
                if file != self._stored:
                    await self._disk.write_atomic(COMPLETE_FILE, msgspec.json.encode(file))
                    self._stored = file


class _File(msgspec.Struct, frozen=True, omit_defaults=True):
    """JSON schema of the ``complete`` file; ``zxid`` is hexadecimal.

    ``loss``, ``usable`` and ``kind`` are the fields of a ``Loss``. Earlier versions neither read nor write ``kind``
    and ``force_sync``.
    """

    zxid: str = "0"
    loss: str = ""
    usable: bool = True
    fuzzy: bool = False
    truncated_to: int = 0
    cluster_id: int = 0
    announced: int = 0
    kind: str = ""
    force_sync: bool = True


def _decode_loss(file: _File) -> Loss | None:
    """Return the loss that ``file`` records. If an earlier version wrote it, the kind is inferred from the text."""
    if not file.loss:
        return None
    if file.kind in set(LossKind):
        kind = LossKind(file.kind)
    elif UNKNOWN_SOURCE_TEXT in file.loss:
        kind = LossKind.UNKNOWN_SOURCE
    elif re.fullmatch("the log was truncated to 0x[0-9a-f]+ by an operator", file.loss):
        kind = LossKind.TRUNCATED
    elif file.loss.startswith("all snapshots and logs are gone"):
        kind = LossKind.DATA_REMOVED
    else:
        kind = LossKind.UNSPECIFIED
    return Loss(kind, file.loss, file.usable)


def encode_complete(zxid: int, loss: Loss | None = None, truncated_to: int = 0) -> bytes:
    """Return the ``complete`` file for data up to ``zxid`` that an operator's command wrote, which makes it usable."""
    reason, kind = (loss.reason, loss.kind.value) if loss else ("", "")
    return msgspec.json.encode(_File(f"{zxid:x}", reason, truncated_to=truncated_to, kind=kind))
