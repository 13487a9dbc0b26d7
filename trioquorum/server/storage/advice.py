"""The remedies that a server or a command suggests for damaged, lost or foreign data.

A storage error keeps its problem and its remedy apart in a ``Diagnosis``, because the right remedy depends on the
caller: a member copies its data from a leader, a server without peers needs a backup, and a command has its own advice.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, unique
from typing import Final, Self

from trioquorum.errors import StorageError

_FOR_A_MEMBER: Final = {
    "replace_data": "start this peer with --resync, which fetches all data from the leader",
    "replace_epochs": "move this peer's data away so that it fetches all data from the leader",
}
_FOR_A_SOLE_COPY: Final = {
    "replace_data": "restore a backup",
    "replace_epochs": "remove both epoch files, which are then derived from the data",
}
TORN_FLUSH_TEXT: Final = "a power failure during a flush can cause this"
_TRUST_EMPTY: Final = "start once with snapshot.trust.empty=true (trust_missing_snapshot in peers.toml)"


@unique
class Remedy(Enum):
    """A step for the operator. Each value is a template that ``text`` fills in."""

    # The files cannot be loaded.
    RESTORE_FILES = "restore {files}, or {replace_data}"
    TRUNCATE_TORN_FLUSH = (
        "if the power or the disk failed during a write, run `trioquorum log truncate DATA_DIR --to {zxid:#x}`, which "
        "then loses no acknowledged write; otherwise restore the file, or {replace_data}"
    )
    RENAME_FILE = "if it is a copy, move it out of the directory, otherwise rename {renaming}"
    REMOVE_RETURNED_FILES = "remove any log or snapshot that was put back, or restore the files, or {replace_data}"
    ACCEPT_COPIED_LOGS = (
        "if the logs were copied from another server on purpose, remove origin; otherwise restore the files, or "
        "{replace_data}"
    )
    DISABLE_DIGESTS = (
        "restore the files, or {replace_data}; to accept the data as it is, start with digest.enabled=false "
        "(tree_digests in peers.toml)"
    )
    REMOVE_FOREIGN_FILES = (
        "move files that came from another server out of the directory, or remove origin if they are meant to "
        "replace the data or if ZooKeeper has run on this directory"
    )
    TRUST_COMPLETE_LOG = f"the log is complete, so {_TRUST_EMPTY}"
    RESTORE_SNAPSHOTS_OR_TRUST_LOG = (
        f"restore the snapshots, or {{replace_data}}; if ZooKeeper 3.4 never wrote one, {_TRUST_EMPTY}"
    )
    MOVE_OLD_LOGS = "move the version-2 directory in data_log_dir away"
    CORRECT_DIRECTORIES = "were data_dir and data_log_dir swapped or changed?"
    MOVE_LOGS = (
        "data_log_dir has no logs, so move all logs, and the file complete if it exists, from version-2 in data_dir "
        "to version-2 in data_log_dir; or set data_log_dir (dataLogDir) to the data directory"
    )
    SEPARATE_LOGS = (
        "data_log_dir has logs too, so back up both directories first, and never overwrite one log with another. If a "
        "server ran without its data_log_dir (dataLogDir) by mistake, move the file origin and the logs and snapshots "
        "of that run out of version-2 in data_dir. If the logs were being moved to data_log_dir, finish that move, "
        "including the file complete"
    )
    SPECIFY_DATA_DIR = "specify the data directory"
    ADD_LOG_OR_RECOVER = "add the missing log, or run `trioquorum recover {arguments}`"

    # A side file cannot be loaded.
    REMOVE_ORIGIN = "remove it if the list of servers has not changed since this server last ran"
    RESTORE_EPOCH_FILE = "restore the file, or {replace_epochs}"
    REPLACE_EPOCHS = "{replace_epochs}"
    COPY_MEMBERSHIP = "copy the file of another peer of this ensemble, which must be stopped"

    # A member is incomplete.
    START_OTHERS = (
        "start the other servers, from which this one copies the data; or put the missing files back and restart it. "
        "`trioquorum status` shows what the ensemble is waiting for"
    )
    START_OTHERS_OR_REMOVE_FOREIGN_FILES = (
        f"start all other servers; if no leader is established, stop this one and {REMOVE_FOREIGN_FILES}"
    )
    START_OTHERS_OR_START_EMPTY = (
        "start the other servers, from which this one copies the data; or put the missing files back and restart it. "
        "To start the whole ensemble afresh, stop all servers, remove version-2/origin on each, and start them again"
    )
    KEEP_OTHERS_RUNNING = "keep the other servers running: this one copies the data from leader {leader}"
    RECOVER_BEST_REPLICA = (
        "put the missing files back on server {peer} and restart it; if they are lost, stop it, run "
        "`trioquorum recover DATA_DIR` there, and start it again"
    )
    RESTORE_OR_START_EMPTY = (
        "stop the server and put its files back (--resync moved them to version-2.aside-N; start without that option), "
        "or run `trioquorum restore` with a backup; to begin with an empty tree instead, remove its version-2 "
        "directories"
    )

    # A standalone server refuses its data.
    LEAVE_ENSEMBLE = "add the server list, or leave that ensemble for good by running `trioquorum recover {arguments}`"
    RECOVER_ALONE = "put the missing files back, or continue without them by running `trioquorum recover {arguments}`"
    RESTORE_OR_START_EMPTY_ALONE = (
        f"{RESTORE_OR_START_EMPTY}, or run `trioquorum recover {{arguments}}` if a snapshot is left"
    )

    def text(self, *, is_sole_copy: bool = False, **details: object) -> str:
        """Return the remedy in words. With ``is_sole_copy`` it needs no other server."""
        return self.value.format_map(details | (_FOR_A_SOLE_COPY if is_sole_copy else _FOR_A_MEMBER))


class Diagnosis(str):  # noqa: SLOT000  (a subclass of str cannot have slots with values)
    """The message of a ``StorageError``, which keeps its parts: the ``problem``, and the ``remedy`` if there is one."""

    problem: str
    remedy: Remedy | None
    _details: dict[str, object]

    def __new__(
        cls, problem: str, remedy: Remedy | None = None, *, is_sole_copy: bool = False, **details: object
    ) -> Self:
        """Build the message. ``is_sole_copy`` and ``details`` are passed to ``Remedy.text``."""
        text = problem if remedy is None else f"{problem}; {remedy.text(is_sole_copy=is_sole_copy, **details)}"
        diagnosis = super().__new__(cls, text)
        diagnosis.problem, diagnosis.remedy, diagnosis._details = problem, remedy, details
        return diagnosis

    @property
    def gap(self) -> range | None:
        """The zxids that the log skips, if that is the problem."""
        gap = self._details.get("gap")
        return gap if isinstance(gap, range) else None

    def adapt(self, *, is_sole_copy: bool) -> "Diagnosis":
        """Return the same diagnosis, worded for a server that has the only copy of its data or for a member."""
        return Diagnosis(self.problem, self.remedy, is_sole_copy=is_sole_copy, **self._details)


def diagnose(error: Exception) -> Diagnosis:
    """Return the message of ``error`` as a ``Diagnosis``. A plain message is a problem without a remedy."""
    return error.args[0] if error.args and isinstance(error.args[0], Diagnosis) else Diagnosis(str(error))


@contextmanager
def adapt_remedies(*, is_sole_copy: bool) -> Iterator[None]:
    """Give a ``StorageError`` that the block raises a remedy that needs no other server, if none has the data."""
    try:
        yield
    except StorageError as error:
        if is_sole_copy:
            error.args = (diagnose(error).adapt(is_sole_copy=True),)
        raise
