"""The command ``undo``: restore a subtree to a past state, by writing as an ordinary client."""

from functools import partial
from typing import Annotated

import trio
import typer

from trioquorum.cli import znodes
from trioquorum.cli.connection import ConnectionOptions
from trioquorum.cli.past import (
    WHEN,
    DataDir,
    DataLogDir,
    PastSource,
    decode_node_data,
    random_session_timeout_ms,
    reporting_history_errors,
    resolve_moment,
    warn,
)
from trioquorum.cli.plans import ListAll, NoSequences, PlanRunner, exit_code_for, identify_caller
from trioquorum.cli.shared import DryRun, counted
from trioquorum.client import Client
from trioquorum.client.export_format import parse_acl_entry
from trioquorum.client.undo import SYSTEM, Overwritten, TargetZnode, make_plan, next_sequence, read_subtree, with_parent
from trioquorum.errors import ConfigError, RequestFailed
from trioquorum.monitor.admin_client import NotAllowed
from trioquorum.offline.json_format import Json, is_below
from trioquorum.offline.moments import format_time
from trioquorum.tree.paths import parent_of
from trioquorum.wire.zxid import hexadecimal


def undo(
    options: ConnectionOptions,
    path: znodes.ZnodePath,
    at: Annotated[str, typer.Option(metavar="WHEN", help=f"The moment to return to: {WHEN}.")],
    go: Annotated[bool, typer.Option("--go", "--yes", "-y", help="Make the changes.")] = False,
    dry_run: DryRun = False,
    everything: ListAll = False,
    no_sequences: NoSequences = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, one change per line.")] = False,
    data_dir: DataDir = None,
    log_dir: DataLogDir = None,
) -> None:
    """Restore a znode and its descendants to a past state. Without --go, only show what would change.

    Ephemerals stay as they are, and a concurrent change by another client is never overwritten.
    """
    options = options.with_environment()
    with reporting_history_errors(options, path):
        if not at.strip():
            raise ConfigError(f"--at is empty; specify {WHEN}")
        if is_below(options.chroot + path, SYSTEM):
            raise ConfigError(f"{path} belongs to the servers and cannot be restored")
        source, moment = PastSource(options, data_dir, log_dir), resolve_moment(at, strict=True)
        work = partial(
            _undo,
            source,
            path,
            moment,
            go=go and not dry_run,
            sequences=not no_sequences,
            as_json=as_json,
            everything=everything,
        )
        znodes.run_with_client(options, lambda context: work(context.client), random_session_timeout_ms())


async def _undo(
    source: PastSource,
    path: str,
    at: str,
    client: Client,
    *,
    go: bool,
    sequences: bool,
    as_json: bool,
    everything: bool,
) -> None:
    nodes, trailer = await source.verified_tree(client, path, at)
    for note in trailer["notes"]:
        warn(note)
    if trailer["hidden"]:
        raise NotAllowed(f"at that time, {path} had {counted(trailer['hidden'], 'znode')} hidden from you")
    wanted = {
        each["path"]: _desired_state(each) for each in nodes if not is_below(client.chroot + each["path"], SYSTEM)
    }
    zxid, time_ms = trailer["at"]["zxid"], trailer["at"]["time_ms"]
    moment = f"{zxid}, {format_time(time_ms, local=True)}" if time_ms else zxid

    def command(top: str, when: str) -> str:
        return source.command("undo", top, "--at", when, "--go", *["--no-sequences"] * (not sequences))

    found = await read_subtree(client, path)
    before = hexadecimal(client.last_zxid)
    if wanted and not found and (top := await _topmost_missing(client, path)) != path:
        raise ConfigError(f"{top} no longer exists either; `{command(top, zxid)}` restores it")
    wanted, found = await with_parent(client, path, wanted, found)
    caller = await identify_caller(client, source.options)
    plan = await trio.to_thread.run_sync(partial(make_plan, wanted, found, caller, sequences=sequences))
    runner = PlanRunner(plan, as_json=as_json, everything=everything)
    if plan.steps:
        runner.say(f"Restoring {path} to {moment} {'will' if go else 'would'} {runner.totals()}.")
    if plan.steps and not go:
        runner.dry_run()
        runner.say(f"Nothing was changed. `{command(path, zxid)}` makes these changes.")
        return
    take_back = f"`{command(path, before)}` takes it back."
    try:
        failed = await runner.execute(client, command(path, zxid))
    except RequestFailed as error:
        if isinstance(error, Overwritten):
            warn(f"`{source.command('get', error.path, '--at', hexadecimal(error.zxid))}` shows what it held")
        if runner.done:
            warn(take_back)
        raise typer.Exit(exit_code_for(error)) from None
    skipped = len({*plan.left, *failed})
    apart = f", except for {counted(skipped, 'skipped znode')}" if skipped else ""
    runner.say(f"{path} is as it was at {moment}{apart}.{f' {take_back}' if plan.steps else ''}")
    if failed:
        raise typer.Exit(znodes.ClientExit.REFUSED)


async def _topmost_missing(client: Client, path: str) -> str:
    """Return the highest ancestor of the missing znode ``path`` that is missing too, or ``path`` itself."""
    while path != "/" and await client.exists(parent_of(path)) is None:
        path = parent_of(path)
    return path


def _desired_state(node: Json) -> TargetZnode:
    usable = node["acl"] is not None and not node.get("acl_masked")
    return TargetZnode(
        path=node["path"],
        data=decode_node_data(node),
        acl=[parse_acl_entry(entry) for entry in node["acl"]] if usable else None,
        kind=node["kind"],
        ttl_ms=node.get("ttl_ms"),
        sequence=next_sequence(node["cversion"], node["children"]),
    )
