"""The interactive prompt, started by ``trioquorum`` without arguments in a terminal.

It offers the znode commands (``cli/znodes.py``) and a few more, all on one session. The client runs in a separate
thread, so that the session stays alive while the main thread waits for input.
"""

import inspect
import re
import shlex
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Annotated, Any, Final

import trio
import typer
from typer.main import get_command

from trioquorum.cli import members, quotas, subtrees, znodes
from trioquorum.cli.connection import ConnectionOptions, build_command, command_signature
from trioquorum.cli.groups import ALIASES, HELP_OPTIONS, INTERRUPTED, Commands
from trioquorum.cli.znodes import CommandContext, Work, paths, reporting_request_errors
from trioquorum.client import Client
from trioquorum.errors import TrioquorumError
from trioquorum.process.lifecycle import Exit
from trioquorum.process.trio_thread import ThreadEnded, TrioThread


class Prompt:
    """Reads commands from the terminal and runs them on a client in a background thread."""

    def __init__(self, options: ConnectionOptions) -> None:
        self._options = options
        self._thread = TrioThread[Client]("prompt")
        self._client = self._thread.start(partial(self._keep_client, self._options.client()))
        self._app = typer.Typer(
            cls=Commands,
            add_completion=False,
            rich_markup_mode=None,
            help="Available commands:",
            context_settings=HELP_OPTIONS,
        )
        for name, work in COMMANDS.items():
            self._app.command(name)(build_command(work, partial(self._run_command, work), command_signature(work)))
        self._commands: Any = get_command(self._app)
        self._matches: list[str] = []
        self.exit_code = 0
        """The exit code of the first command that failed."""

    async def _keep_client(
        self, connection: AbstractAsyncContextManager[Client], *, task_status: trio.TaskStatus[Client]
    ) -> None:
        async with connection as client:
            for scheme, secret in self._options.identities():
                await client.add_auth(scheme, secret)
            task_status.started(client)
            await trio.sleep_forever()

    def close_session(self) -> None:
        """Close the session."""
        self._thread.stop()

    def run(self) -> None:
        """Read and run commands until end of input or ``quit``."""
        read = _reader(self.complete)
        typer.echo(f"{self._options.label}: help lists the commands, Tab completes, Ctrl-D ends")
        while True:
            try:
                line = read("> ")
            except EOFError:
                typer.echo()
                return
            except KeyboardInterrupt:
                if not sys.stdin.isatty():
                    raise
                typer.echo()
                continue
            if not self.run_line(line):
                return

    def run_line(self, line: str) -> bool:
        """Run one command line. Return False if it ends the prompt."""
        try:
            words = _split_line(line)
        except ValueError as error:
            typer.echo(f"trioquorum: {error}", err=True)
            self.exit_code = self.exit_code or Exit.CONFIG
            return True
        if not words:
            return True
        if words[0] in ("quit", "exit"):
            return False
        if words[0] == "help":
            words = [*words[1:2], "--help"]
        words[0] = ALIASES.get(words[0], words[0])
        try:
            self._commands(args=words, prog_name="")
        except SystemExit as ended:  # The command has finished and has already printed any error.
            self.exit_code = self.exit_code or int(ended.code or 0)
            return ended.code != INTERRUPTED or sys.stdin.isatty()
        return True

    def _run_command(self, work: Work, **given: Any) -> None:
        with reporting_request_errors(self._options, given.get("path")):
            if self._client.state.ended:
                typer.echo("trioquorum: the session expired; started a new one, without earlier logins", err=True)
                self._thread.stop()
                self._client = self._thread.start(partial(self._keep_client, self._options.client()))
            scope = trio.CancelScope()

            async def run() -> None:
                with scope:
                    await work(CommandContext(self._client, prompt=True, options=self._options), **given)

            try:
                self._thread.run(run)
            except KeyboardInterrupt:
                self._thread.call(scope.cancel)
                if not sys.stdin.isatty():
                    raise

    def complete(self, text: str, state: int) -> str | None:
        """Return completion number ``state`` of ``text``, or None. This is readline's completer callback."""
        if state == 0:
            import readline

            self._matches = self.completions(readline.get_line_buffer()[: readline.get_begidx()].split(), text)
        return self._matches[state] if state < len(self._matches) else None

    def completions(self, before: Sequence[str], text: str) -> list[str]:
        """Return the commands, options or znode paths that start with ``text`` and may follow the words ``before``."""
        if not before or before == ["help"]:
            return [f"{name} " for name in (*COMMANDS, *BUILTIN_COMMANDS) if name.startswith(text)]
        if text.startswith("-"):
            command = self._commands.commands.get(before[0])
            options = [] if command is None else [name for option in command.params for name in option.opts]
            return [f"{name} " for name in options if name.startswith(text) and name.startswith("--")]
        try:
            return self._thread.run(partial(paths, self._client, text))
        except (TrioquorumError, ThreadEnded):
            return []


BUILTIN_COMMANDS: Final = ("quit", "exit", "help")


async def login(
    context: CommandContext,
    scheme: Annotated[str, typer.Argument(help="The scheme, usually digest.")],
    secret: Annotated[str, typer.Argument(help="For digest: name:password.")],
) -> None:
    """Add an identity, as zkCli's addauth does."""
    await context.client.add_auth(scheme, secret.encode())


async def whoami(context: CommandContext) -> None:
    """Show the identities of this session."""
    for each in await context.client.who_am_i():
        typer.echo(f"{each.scheme}:{each.user}")


async def sync(context: CommandContext) -> None:
    """Wait until the connected server has caught up with the leader."""
    await context.client.sync()


COMMANDS: Final[dict[str, Work]] = {
    "ls": znodes.ls,
    "get": znodes.get,
    "set": znodes.set_,
    "create": znodes.create,
    "delete": znodes.delete,
    "stat": znodes.stat,
    "tree": znodes.tree,
    "follow": znodes.follow,
    "acl": znodes.acl,
    "export": subtrees.export,
    "quota": quotas.quota,
    "members": members.members,
    "login": login,
    "whoami": whoami,
    "sync": sync,
}


def _prompt(**given: Any) -> None:
    """Start an interactive prompt that runs all commands in one session."""
    options = ConnectionOptions(**given)
    with reporting_request_errors(options):
        session = Prompt(options)
        try:
            session.run()
        finally:
            session.close_session()
    if session.exit_code and not sys.stdin.isatty():  # A script cannot see the failures that a person has read.
        raise typer.Exit(session.exit_code)


prompt: Final = build_command(_prompt, _prompt, inspect.signature(ConnectionOptions))


def _split_line(line: str) -> list[str]:
    """Split a command line into words, as a shell does.

    Raises:
        ValueError: a quote is not closed, or a word is unquoted JSON, which would be stored without its quotes.
    """
    words = shlex.split(line)
    # Reduce each escape and each quoted string to its first character.
    outline = re.sub(r"""\\.|'[^']*'|"(?:[^"\\]|\\.)*\"""", lambda found: found[0][0], line)
    if any(word.startswith(("{", "[")) and '"' in word for word in outline.split()):
        raise ValueError("the JSON value would lose its double quotes; enclose the whole value in single quotes")
    return words


def _reader(complete: Callable[[str, int], str | None]) -> Callable[[str], str]:
    """Return ``input``, with line editing, history and completion if readline is available."""
    try:
        import readline
    except ImportError:  # without readline, read plain lines
        return input
    readline.set_completer(complete)
    readline.set_completer_delims(" \t")
    readline.parse_and_bind("bind ^I rl_complete" if "libedit" in (readline.__doc__ or "") else "tab: complete")
    return input
