"""The ``trioquorum`` command: registers all commands. ``cli/prompt.py`` groups them for the help."""

import os
from typing import Annotated, Final

import typer

from trioquorum.cli import (
    backup,
    files,
    history,
    local,
    members,
    monitor,
    past,
    prompt,
    quotas,
    serve,
    sessions,
    simulate,
    subtrees,
    takeover,
    undo,
    znodes,
)
from trioquorum.cli.connection import ADMIN_ONLY, with_connection
from trioquorum.cli.prompt import HELP_OPTIONS, Root
from trioquorum.cli.znodes import as_command
from trioquorum.process.build import BUILD

_PRIVATE: Final = frozenset(("serve", "ensemble", "backup", "restore", "export", "import", "recover"))
"""Commands that write files containing every znode. They run with a umask that denies access to other users."""

app = typer.Typer(
    name="trioquorum",
    cls=Root,
    help="A ZooKeeper-compatible coordination server. Run without a command to get an interactive prompt.",
    context_settings=HELP_OPTIONS,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)
app.command()(serve.serve)
app.command()(serve.check)
app.command()(local.ensemble)
app.command(context_settings={"allow_interspersed_args": False})(local.run)
for _command in (monitor.status, monitor.explain, monitor.tasks, monitor.top, sessions.sessions, members.handover):
    app.command()(with_connection(_command, without=ADMIN_ONLY))
app.command()(with_connection(monitor.watch))
for _work, _past_work in (
    (znodes.ls, past.ls),
    (znodes.get, past.get),
    (znodes.set_, None),
    (znodes.create, None),
    (znodes.delete, None),
    (znodes.stat, past.stat),
    (znodes.tree, past.tree),
    (znodes.follow, None),
):
    app.command(_work.__name__.rstrip("_"))(
        as_command(_work) if _past_work is None else past.with_at_option(_work, _past_work)
    )
app.command("acl")(as_command(znodes.acl))
app.command()(znodes.digest)
app.command()(as_command(quotas.quota))
app.command()(as_command(subtrees.export))
app.command()(with_connection(history.history))
app.command()(with_connection(undo.undo))
app.command("members")(as_command(members.members))
app.command()(prompt.prompt)
app.command()(backup.backup)
app.command()(backup.restore)
app.command("import")(with_connection(subtrees.import_))
app.command()(backup.recover)
app.command()(files.purge)
app.command()(takeover.takeover)
app.command()(simulate.simulate)
app.add_typer(files.log_app, name="log")
app.add_typer(files.snapshot_app, name="snapshot")


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"trioquorum {BUILD}")
        raise typer.Exit


@app.callback()
def _options(
    ctx: typer.Context,
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    del version  # handled by the option's callback
    if ctx.invoked_subcommand in _PRIVATE:
        before = os.umask(0o077)
        os.umask(before | 0o077)
        ctx.call_on_close(lambda: os.umask(before))
