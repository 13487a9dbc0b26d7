"""The base class of all command groups: help formatting, value checks and Ctrl-C handling."""

import errno
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

import typer
from typer.core import TyperGroup

from trioquorum.cli.empty_values import refuse_empty_values, refuse_repeated_options
from trioquorum.errors import leaves

HELP_OPTIONS: Final = {"help_option_names": ["-h", "--help"]}

ALIASES: Final = {"rm": "delete"}

INTERRUPTED: Final = 130
"""The conventional exit code after SIGINT."""


class Commands(TyperGroup):
    """A command group whose help shows each command's full first sentence, and which reports Ctrl-C in one line."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the selected command, and check that none of its values is empty or would be dropped."""
        name, command, words = super().resolve_command(ctx, args)
        if name is not None and not ctx.resilient_parsing:
            refuse_empty_values(ctx, command, name, words)
            refuse_repeated_options(ctx, command, name, words)
        return name, command, words

    def invoke(self, ctx: Any) -> object:
        """Run the selected command."""
        with reporting_interruptions():
            return super().invoke(ctx)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the list of commands, section by section."""
        for title, names in self.sections(ctx).items():
            found = {name: self.get_command(ctx, name) for name in names}
            with formatter.section(title):
                formatter.write_dl([(name, _first_sentence(each.help or "")) for name, each in found.items() if each])

    def sections(self, ctx: Any) -> Mapping[str, Sequence[str]]:
        """Return the names of the commands by the title of their help section."""
        return {"Commands": self.list_commands(ctx)}


@contextmanager
def reporting_interruptions() -> Iterator[None]:
    """Turn Ctrl-C into exit code 130, and report a full disk in one line."""
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        typer.echo(f"trioquorum: {error.strerror}; the output is incomplete; free some space and retry", err=True)
        raise typer.Exit(1) from None
    except (KeyboardInterrupt, BaseExceptionGroup) as error:
        if not any(isinstance(each, KeyboardInterrupt) for each in leaves(error)):
            raise
        typer.echo("trioquorum: interrupted", err=True)
        raise typer.Exit(INTERRUPTED) from None


def _first_sentence(text: str) -> str:
    return re.split(r"(?<=\.)\s", " ".join(text.split()), maxsplit=1)[0]
