"""The commands ``log``, ``snapshot`` and ``purge``, which work on data files. They are implemented in ``offline/``."""

from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
import trio
import typer

from trioquorum.cli.prompt import Commands
from trioquorum.cli.shared import DryRun, LogDir, counted, print_json, progress, reporting_errors, zxid
from trioquorum.process.file_ownership import preserve_ownership
from trioquorum.process.lifecycle import Exit
from trioquorum.storage.snapshot_files import LOG, SNAPSHOT

log_app = typer.Typer(cls=Commands, help="Inspect, verify and truncate transaction logs.", no_args_is_help=True)
snapshot_app = typer.Typer(cls=Commands, help="Inspect, verify and compare snapshots.", no_args_is_help=True)

Paths = Annotated[list[Path], typer.Argument(help="Files, or data directories that contain them.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON, one object per line.")]


# -- log ---------------------------------------------------------------------------------------------------------------


@log_app.command("dump")
def dump_log(
    paths: Paths,
    first: Annotated[
        int | None, typer.Option("--from", parser=zxid, metavar="ZXID", help="Start at this zxid.")
    ] = None,
    last: Annotated[int | None, typer.Option("--to", parser=zxid, metavar="ZXID", help="End at this zxid.")] = None,
    session: Annotated[
        int | None, typer.Option(parser=zxid, metavar="ID", help="Only this session's transactions.")
    ] = None,
    path: Annotated[str | None, typer.Option(help="Only transactions on this znode or its descendants.")] = None,
) -> None:
    """Print transactions as JSON, one per line, with their file and offset."""
    from trioquorum.offline.logs import DumpFilter, dump

    with reporting_errors():
        from trioquorum.offline.folders import expand_paths

        files = expand_paths(paths, LOG)
        wanted = DumpFilter(first=first, last=last, session=session, path=path)
        with progress("reading", files, printing=True) as read:
            trio.run(partial(dump, files, wanted, print_json, read))


@log_app.command("verify")
def verify_log(paths: Paths, as_json: AsJson = False) -> None:
    """Verify the checksums and order of all log records, and check for gaps. Exits with 10 on a problem."""
    from trioquorum.offline.folders import expand_paths
    from trioquorum.offline.logs import verify

    with reporting_errors():
        files = expand_paths(paths, LOG)
        with progress("checking", files) as read:
            reports = trio.run(verify, files, read)
    for report in reports:
        if as_json:
            print_json(report)
            continue
        summary = f"{counted(report.records, 'transaction')}, {report.first_zxid:#x} to {report.last_zxid:#x}"
        torn = ", ends in a torn record" if report.torn else ""
        typer.echo(f"{report.file}: {report.problem or 'good'} ({summary}{torn})")
    if any(report.problem for report in reports):
        typer.echo(
            "A peer of an ensemble: `trioquorum serve --resync` sets its data aside and takes everything from the "
            "leader.\nA standalone server: restore a backup, or cut the log before the damage with `trioquorum log "
            "truncate DIR --to ZXID`, which names the last good transaction; everything after it is lost.",
            err=True,
        )
        raise typer.Exit(Exit.STORAGE)


@log_app.command("truncate")
def truncate_log(
    data_dir: Annotated[Path, typer.Argument(help="The data directory; its server must be stopped.")],
    to: Annotated[int, typer.Option(parser=zxid, metavar="ZXID", help="The last transaction to keep.")],
) -> None:
    """Remove all transactions after a zxid, and the snapshots that contain them. A copy of the old data is kept."""
    from trioquorum.offline.logs import bytes_to_copy, truncate

    with (
        reporting_errors(),
        preserve_ownership(data_dir),
        progress("copying", total_bytes=bytes_to_copy(data_dir)) as copied,
    ):
        kept = trio.run(truncate, data_dir, to, copied)
    typer.echo(f"{data_dir} ends at {to:#x} now; the old data is in {kept}")


# -- snapshot ----------------------------------------------------------------------------------------------------------


@snapshot_app.command("dump")
def dump_snapshot(
    paths: Paths,
    first: Annotated[
        int | None,
        typer.Option("--from", parser=zxid, metavar="ZXID", help="Only znodes changed at or after this zxid."),
    ] = None,
    last: Annotated[
        int | None, typer.Option("--to", parser=zxid, metavar="ZXID", help="Only znodes last changed up to this zxid.")
    ] = None,
    session: Annotated[
        int | None, typer.Option(parser=zxid, metavar="ID", help="Only this session and its ephemerals.")
    ] = None,
    path: Annotated[str | None, typer.Option(help="Only this znode and its descendants.")] = None,
) -> None:
    """Print sessions and znodes as JSON, one per line. For a data directory, use its newest snapshot.

    --from and --to compare the zxid of the last change to a znode's data or children.
    """
    from trioquorum.offline.folders import expand_paths
    from trioquorum.offline.snapshots import DumpFilter, dump, load

    with reporting_errors():
        file = expand_paths(paths, SNAPSHOT)[-1]
        with progress("reading", [file]) as read:
            tree = load(file, read)
        for line in dump(tree, DumpFilter(first=first, last=last, session=session, path=path)):
            print_json(line)


@snapshot_app.command("verify")
def verify_snapshot(paths: Paths, as_json: AsJson = False) -> None:
    """Verify the structure, checksums and digest of snapshots. Exits with 10 if one is corrupt."""
    from trioquorum.errors import CorruptSnapshot
    from trioquorum.offline.folders import expand_paths
    from trioquorum.offline.snapshots import load

    with reporting_errors():
        files = expand_paths(paths, SNAPSHOT)
    damaged = False
    with progress("checking", files) as read:
        for file in files:
            try:
                tree = load(file, read)
            except CorruptSnapshot as error:
                damaged = True
                summary: dict[str, object] = {"file": file.name, "problem": str(error)}
                contents = ""
            else:
                contents = f"{counted(len(tree.nodes), 'znode')}, {counted(len(tree.sessions), 'session')}"
                summary = {"file": file.name, "problem": "", "znodes": len(tree.nodes), "sessions": len(tree.sessions)}
            if as_json:
                print_json(summary)
            else:
                typer.echo(summary["problem"] or f"{file.name}: good ({contents})")
    if damaged:
        raise typer.Exit(Exit.STORAGE)


@snapshot_app.command("diff")
def diff_snapshots(
    first: Annotated[Path, typer.Argument(help="A snapshot file, or a data directory (its newest snapshot).")],
    second: Annotated[Path, typer.Argument(help="The snapshot to compare it with.")],
) -> None:
    """Print the differences between two snapshots as JSON, one per line. Exits with 1 if they differ."""
    from trioquorum.offline.folders import expand_paths
    from trioquorum.offline.snapshots import diff, load

    with reporting_errors():
        files = [expand_paths([path], SNAPSHOT)[-1] for path in (first, second)]
        with progress("reading", files) as read:
            trees = [load(file, read) for file in files]
    differ = False
    for line in diff(*trees):
        differ = True
        print_json(line)
    if differ:
        raise typer.Exit(1)


@snapshot_app.command("stats")
def stats_of_snapshot(paths: Paths, as_json: AsJson = False) -> None:
    """Print statistics of a snapshot: znodes, sessions, data size, and the largest and widest znodes.

    For a data directory, use its newest snapshot.
    """
    from trioquorum.offline.folders import expand_paths
    from trioquorum.offline.snapshots import load, stats

    with reporting_errors():
        file = expand_paths(paths, SNAPSHOT)[-1]
        with progress("reading", [file]) as read:
            found = stats(file, load(file, read))
    if as_json:
        print_json(found)
        return
    for name, value in msgspec.structs.asdict(found).items():
        if isinstance(value, list | dict):
            typer.echo(f"{name}:")
            for key, number in value.items() if isinstance(value, dict) else value:
                summary = (
                    number
                    if isinstance(number, int)
                    else f"{counted(number[0], 'znode')}, {counted(number[1], 'byte')}"
                )
                typer.echo(f"  {key}  {summary}")
        else:
            typer.echo(f"{name}: {value}")


# -- purge -------------------------------------------------------------------------------------------------------------


def purge(
    data_dir: Annotated[Path, typer.Argument(help="A data directory. Its server may be running.")],
    log_dir: LogDir = None,
    keep: Annotated[int, typer.Option(help="How many snapshots to keep, with the logs after them.", min=1)] = 3,
    dry_run: DryRun = False,
    as_json: AsJson = False,
) -> None:
    """Remove old snapshots and transaction logs. If the disk is still nearly full, keep only the newest snapshot.

    This also removes what history_hours retains, so `history` and `undo` reach back less far.
    """
    from trioquorum.offline.logs import purge as remove_old

    with reporting_errors(), preserve_ownership(data_dir, log_dir):
        removed = trio.run(partial(remove_old, data_dir, log_dir, keep, dry_run=dry_run))
    if as_json:
        print_json({"files": removed, "dry_run": dry_run})
    else:
        typer.echo(
            "\n".join(["would remove:" if dry_run else "removed:", *removed]) if removed else "nothing to remove"
        )
