"""Reads a subtree for ``deploy``, ``diff`` and ``export``: live, past, or from an export, a directory or a backup."""

from pathlib import Path
from typing import Literal

import msgspec

from trioquorum.bulk.export_format import decode_export
from trioquorum.bulk.operations import target_from_history, without_ephemerals
from trioquorum.bulk.reads import read_subtree
from trioquorum.bulk.types import TargetZnode
from trioquorum.cli.command_context import CommandContext, run_with_client
from trioquorum.cli.connection import ConnectionOptions
from trioquorum.cli.directory_format import read_directory
from trioquorum.cli.interrupts import deferring_interrupts
from trioquorum.cli.past import PastSource, fetch_subtree, resolve_moment
from trioquorum.cli.request_errors import ClientExit, exit_with, explain_error
from trioquorum.cli.znode_types import count_unknown_types, read_lock_types, read_types
from trioquorum.errors import Code, ConfigError, RequestFailed
from trioquorum.server.storage.contents import BACKUP_MANIFEST, Kind, inspect_directory
from trioquorum.system.printable import printable
from trioquorum.tree.json_format import Json, is_below
from trioquorum.tree.paths import SYSTEM, validate_path


class Source(msgspec.Struct, frozen=True):
    """The location of a subtree: the ``local`` file or directory, or else the ensemble, now or at the moment ``at``.

    ``path`` selects the subtree of an ensemble or a backup. The znodes of a directory or an export are placed there.
    """

    options: ConnectionOptions
    path: str
    local: Path | None = None
    at: str | None = None
    data_dir: Path | None = None
    log_dir: Path | None = None


class Subtree(msgspec.Struct):
    """The readable ``znodes`` of a source, parents first, with the ephemerals. An ACL is None or empty if unknown.

    A history query reveals only the number of its unreadable znodes, which is ``hidden``.
    """

    znodes: dict[str, TargetZnode]
    unreadable: set[str] = set()
    hidden: int = 0
    unknown_types: int = 0

    def require_readable(self) -> None:
        """End the command unless the whole subtree was read."""
        if self.unreadable or self.hidden:
            name = printable(min(self.unreadable, default="a part of the past subtree"))
            exit_with(*explain_error(Code.NOAUTH, name))


def find_local_kind(local: Path) -> Literal["export", "directory", "backup"]:
    """Return what a local path holds.

    Raises:
        ConfigError: it does not exist.
    """
    if not local.exists():
        raise ConfigError(f"{local} does not exist")
    if not local.is_dir():
        return "export"
    is_backup = (local / BACKUP_MANIFEST).exists() and inspect_directory(local).kind is Kind.BACKUP
    return "backup" if is_backup else "directory"


def read_source(source: Source, *, acls: bool = False, types: bool = False, locks: bool = False) -> Subtree:
    """Read a subtree. Live ``acls`` and ``types`` cost a request for each znode, and so are read only on demand.

    With ``locks``, only the types that identify idle locks are read.

    Call it outside of Trio, within ``reporting_history_errors``. A subtree that does not exist is an error.
    """
    path, local = source.path, source.local
    if not validate_path(path):
        raise ConfigError(f"{path!r} is not a znode path; expected a value like /app/name")
    if source.at is None and (source.data_dir or source.log_dir):
        raise ConfigError("--data-dir reads history; specify the time with --at")
    if local is None:
        if source.at is not None:
            return _read_past(source, source.at)
        return _read_live(source, acls=acls, types=types, locks=locks)
    if source.at is not None:
        raise ConfigError(f"{local} has no history; omit --at")
    match find_local_kind(local):
        case "backup":
            return _read_backup(source, local)
        case "export":
            return Subtree(decode_export(local.read_bytes(), path)[1])
        case "directory":
            if acls:
                raise ConfigError(f"{local} is a directory, which has no ACLs to compare")
            return Subtree(read_directory(local, path))


def _read_live(source: Source, *, acls: bool, types: bool, locks: bool) -> Subtree:
    subtree = Subtree({})

    async def read(context: CommandContext) -> None:
        client = context.client
        with deferring_interrupts():
            await client.sync()
            found = await read_subtree(client, source.path, subtree.unreadable, acls=acls)
            if not found and not subtree.unreadable:
                raise RequestFailed(Code.NONODE, client.chroot + source.path)
            if types and (persistent := without_ephemerals(found)):
                typed = await read_types(client, persistent)
                subtree.unknown_types = count_unknown_types(typed)
                found = typed | {path: node for path, node in found.items() if path not in persistent}
            elif locks:
                found = await read_lock_types(client, found)
            subtree.znodes = {path: node.as_target() for path, node in found.items()}

    run_with_client(source.options, read)
    return subtree


def _read_past(source: Source, at: str) -> Subtree:
    past, hidden = PastSource(source.options, source.data_dir, source.log_dir), list[int]()
    nodes = fetch_subtree(past, resolve_moment(at), hidden, source.path, None)
    return Subtree(_decode_znodes(nodes, past.options.chroot, source.path), hidden=sum(hidden))


def _read_backup(source: Source, folder: Path) -> Subtree:
    from trioquorum.server.storage.offline.snapshots import DumpFilter, dump
    from trioquorum.tools.backup import archive

    chroot = source.options.with_environment_chroot().chroot
    top = (chroot + source.path).rstrip("/") or "/"
    dumped = dump(archive.read(folder)[1], DumpFilter(path=top))
    nodes = [node | {"path": node["path"].removeprefix(chroot) or "/"} for node in dumped]
    if not nodes:
        exit_with(ClientExit.NO_ZNODE, printable(f"the backup {folder} has no znode {top}"))
    return Subtree(_decode_znodes(nodes, chroot, source.path))


def _decode_znodes(nodes: list[Json], chroot: str, top: str) -> dict[str, TargetZnode]:
    """Convert znodes that are described as JSON. Like ``read_subtree``, omit the servers' own below the root."""
    is_root = chroot + top == "/"
    own = [node for node in nodes if not (is_root and is_below(node["path"], SYSTEM))]
    return {node["path"]: target_from_history(node) for node in sorted(own, key=lambda node: node["path"])}
