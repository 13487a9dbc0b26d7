"""The facts about a data directory on which the verdict at startup rests (disk-format §5). Pure.

``storage/recovery.py`` gathers them, and ``storage/verdict.py`` judges them. No field is itself a judgement, so tests
and the model checker can enumerate them without any files.
"""

from enum import Enum, auto

import msgspec

from trioquorum.errors import StorageError
from trioquorum.server.storage.advice import Diagnosis
from trioquorum.zab.losses import Loss


class Trust(msgspec.Struct, frozen=True, kw_only=True):
    """How to load doubtful data (quorum-protocol §21; ZOOKEEPER-2325, -3056, -3644).

    ``empty`` treats an empty directory as new, and ``no_snapshot`` accepts a log without a snapshot. ``copied_in``
    means that an operator has replaced all snapshots and logs since the server last ran. With ``repair``, damaged data
    is not an error, because other servers have a copy.
    """

    empty: bool = True
    no_snapshot: bool = False
    copied_in: bool = False
    repair: bool = False


class OriginFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of the ``origin`` file (``storage/provenance.py``). The defaults stand for a missing file."""

    epoch: int = 0
    committed: int = 0
    cluster_id: int = 0
    tracked: bool = False
    rolled_back: bool = False
    is_standalone: bool = False
    is_sole_copy: bool = False


class MarkerFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of the ``complete`` file (``storage/completeness.py``). The defaults stand for a missing file."""

    exists: bool = False
    zxid: int = 0
    loss: Loss | None = None
    fuzzy: bool = False
    truncated_to: int = 0
    cluster_id: int = 0
    announced: int = 0


class Trial(Enum):
    """The result of replaying the whole log over a snapshot that is older than the newest one."""

    NONE = auto()  # It was not tried, or the log does not continue such a snapshot.
    SAME_DIGEST = auto()  # The resulting tree has the digest of the newest snapshot.
    OTHER_DIGEST = auto()


class SnapshotFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The newest loadable snapshot, which is named after ``zxid`` and reflects transactions up to ``end``.

    ``differs_from_last_record`` means that its digest is not the one in the log's last record.
    ``contradicts_witness`` means that the log before it has another transaction than ``origin`` describes.
    ``is_in_log`` means that the log has the transaction ``zxid``. That and the ``trial`` are costly, and are determined
    only for a snapshot that the side files do not account for.
    """

    zxid: int
    end: int = 0
    differs_from_last_record: bool = False
    contradicts_witness: bool = False
    is_in_log: bool = False
    trial: Trial = Trial.NONE


class Failure(msgspec.Struct, frozen=True):
    """A reason why the files cannot be loaded, and the type of the exception that reports it."""

    error: type[StorageError]
    diagnosis: Diagnosis


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that is known about a replica's directories at startup.

    ``snapshots`` and ``logs`` are the zxids in the file names, in ascending order. The readable log ends at
    ``last_logged``, and the loaded tree at ``last_zxid``. ``failure`` is the error that stopped the reading; the log
    may then go on beyond ``last_logged``, unless ``is_log_end_certain``.
    """

    trust: Trust = Trust()
    origin: OriginFacts = OriginFacts()
    marker: MarkerFacts = MarkerFacts()
    current_epoch: int = 0
    has_resync_marker: bool = False
    has_initialize_marker: bool = False
    snapshots: tuple[int, ...] = ()
    logs: tuple[int, ...] = ()
    snapshot: SnapshotFacts | None = None
    last_logged: int = 0
    last_zxid: int = 0
    failure: Failure | None = None
    is_log_end_certain: bool = True

    @property
    def has_data(self) -> bool:
        """True if there is a snapshot or a logged transaction."""
        return self.snapshot is not None or bool(self.last_logged)
