"""The commands ``export`` and ``import``: a subtree as a JSON file. ``import`` also takes a data directory."""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

from trioquorum.cli import backup, znodes
from trioquorum.cli.connection import ConnectionOptions
from trioquorum.cli.past import warn
from trioquorum.cli.plans import ListAll, NoSequences, PlanRunner, exit_code_for, identify_caller
from trioquorum.cli.shared import DryRun, counted
from trioquorum.client.export_format import decode_export, encode_export
from trioquorum.client.undo import SYSTEM, TargetZnode, make_plan, read_subtree, read_znodes, with_parent
from trioquorum.errors import Code, ConfigError, RequestFailed
from trioquorum.offline.json_format import is_below
from trioquorum.tree.paths import parent_of

SNIFFED_BYTES: Final = 64


async def export(
    context: znodes.CommandContext,
    path: znodes.ZnodePath,
    file: Annotated[Path | None, typer.Argument(help="The file to create [default: standard output].")] = None,
) -> None:
    """Write a znode and its descendants, with data and ACLs, as JSON. Ephemerals are left out.

    `trioquorum import` and the web page read the file. It is not a point-in-time copy while clients write.
    """
    if file is not None and file.exists():
        raise ConfigError(f"{file} already exists; choose a different name")
    await context.client.sync()
    found = await read_subtree(context.client, path)
    if path not in found:
        raise RequestFailed(Code.NONODE)
    nodes = {}
    for each, node in found.items():
        if any(entry.scheme == "digest" and (entry.id or "").endswith(":x") for entry in node.acl):
            reason = f"{each}: exporting its ACL needs the ADMIN permission; --auth-file gives your identity"
            znodes.exit_with(znodes.ClientExit.NOT_ALLOWED, reason)
        if not node.stat.ephemeral_owner and (each == path or parent_of(each) in nodes):
            nodes[each] = node
    if not nodes:
        raise ConfigError(f"{path} is ephemeral: it belongs to a session")
    if file is None:
        sys.stdout.writelines(encode_export(path, nodes))
    else:
        with file.open("x", encoding="utf-8") as opened:
            opened.writelines(encode_export(path, nodes))
        typer.echo(f"exported {counted(len(nodes), 'znode')} to {file}")
    if len(nodes) < len(found):
        warn(f"left out: {counted(len(found) - len(nodes), 'ephemeral znode')}")


def import_(
    options: ConnectionOptions,
    source: Annotated[
        Path,
        typer.Argument(help="A file from `export` (- is standard input), or ZooKeeper's dataDir or its zoo.cfg."),
    ],
    to: Annotated[
        str | None,
        typer.Option(help="For an export: the znode to create [default: the original]. Else: an empty data directory."),
    ] = None,
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Replace the data and ACL of existing znodes.")
    ] = False,
    dry_run: DryRun = False,
    everything: ListAll = False,
    no_sequences: NoSequences = False,
    as_json: znodes.AsJson = False,
    log_dir: Annotated[Path | None, typer.Option(help="ZooKeeper's dataLogDir, if it has one.")] = None,
) -> None:
    """Create the znodes of an exported file, or copy a ZooKeeper data directory.

    Importing an export never deletes a znode, and changes existing ones only with --overwrite.

    Importing a data directory verifies every file, and exits with 10 if a server could not start from it. Stop its
    server first. The original is not modified.
    """
    with znodes.reporting_request_errors(options, to):
        data = _read_export(source)
        if data is None:
            if overwrite or options.is_explicit:
                raise ConfigError(f"{source} is not an export of znodes, so it cannot be imported into an ensemble")
        else:
            top, wanted = decode_export(data, to)
            runner = partial(PlanRunner, as_json=as_json, everything=everything)
            work = partial(_import_znodes, options, top, wanted, runner, overwrite, dry_run, not no_sequences)
            znodes.run_with_client(options, work)
            return
    backup.import_(source, log_dir=log_dir, to=None if to is None else Path(to), dry_run=dry_run, as_json=as_json)


def _read_export(source: Path) -> bytes | None:
    """Return the contents of ``source`` if it is JSON, and None if it is a directory or a ``zoo.cfg``."""
    if str(source) == znodes.STANDARD_INPUT:
        return sys.stdin.buffer.read()
    if source.suffix != ".json" and (source.is_dir() or not source.exists()):
        return None
    data = source.read_bytes()
    return data if source.suffix == ".json" or data[:SNIFFED_BYTES].lstrip(b"\xef\xbb\xbf \t\r\n")[:1] == b"{" else None


async def _import_znodes(
    options: ConnectionOptions,
    top: str,
    wanted: dict[str, TargetZnode],
    new_runner: Callable[..., PlanRunner],
    overwrite: bool,
    dry_run: bool,
    sequences: bool,
    context: znodes.CommandContext,
) -> None:
    client = context.client
    if any(is_below(client.chroot + path, SYSTEM) for path in wanted):
        raise ConfigError(f"{SYSTEM} belongs to the servers; choose a different target with --to")
    await client.sync()
    found = await read_znodes(client, list(wanted))
    if top not in found and await client.exists(parent_of(top)) is None:
        znodes.exit_with(znodes.ClientExit.NO_ZNODE, f"there is no znode {parent_of(top)}; create it first")
    kept = [
        path
        for path, node in found.items()
        if not overwrite and (node.data or b"", node.acl) != (wanted[path].data or b"", wanted[path].acl)
    ]
    for path in kept:
        wanted[path] = msgspec.structs.replace(wanted[path], data=found[path].data, acl=None)
    wanted, found = await with_parent(client, top, wanted, found)
    plan = make_plan(wanted, found, await identify_caller(client, options), sequences=sequences)
    plan.left.update(dict.fromkeys(kept, "it exists with other data or another ACL; --overwrite replaces them"))
    runner = new_runner(plan)
    runner.say(f"Importing to {top} {'would' if dry_run else 'will'} {runner.totals() or 'change nothing'}.")
    if dry_run:
        runner.dry_run()
        return
    try:
        failed = await runner.execute(client, None)
    except RequestFailed as error:
        raise typer.Exit(exit_code_for(error)) from None
    if failed:
        raise typer.Exit(znodes.ClientExit.REFUSED)
