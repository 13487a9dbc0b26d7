"""Text scripts that list commands and their expected output.

A script consists of blocks separated by empty lines. A block has command lines, a line ``----``, and the output of all
its commands. ``#`` starts a comment line. State lasts for the whole script. ``pytest --rewrite`` writes the actual
output into the scripts, to be reviewed as a diff.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).parent
DIVIDER = "----"


@dataclass(frozen=True)
class Command:
    """A parsed script line: ``name word word key=value``."""

    name: str
    words: tuple[str, ...]
    options: dict[str, str]


def scripts(folder: str) -> list[Path]:
    """Return the scripts in ``folder``. Finding none is an error, so that a wrong name cannot pass silently."""
    found = sorted((HERE / folder).glob("*.txt"))
    if not found:
        raise FileNotFoundError(f"no scripts in {HERE / folder}")
    return found


def run_script(path: Path, run: Callable[[Command], str], *, rewrite: bool) -> None:
    """Pass each command to ``run``, and compare its output with the script line by line."""
    _judge(path, [_shown(kept, [run(command) for command in commands]) for kept, commands in _blocks(path)], rewrite)


async def run_script_async(path: Path, run: Callable[[Command], Awaitable[str]], *, rewrite: bool) -> None:
    """Like ``run_script``, for async commands."""
    shown = [_shown(kept, [await run(command) for command in commands]) for kept, commands in _blocks(path)]
    _judge(path, shown, rewrite)


def _blocks(path: Path) -> list[tuple[list[str], list[Command]]]:
    """Return each block's input lines, which a rewrite keeps, and the commands parsed from them."""
    found: list[tuple[list[str], list[Command]]] = []
    for block in path.read_text().strip().split("\n\n"):
        lines = block.splitlines()
        kept = lines[: lines.index(DIVIDER)] if DIVIDER in lines else lines
        found.append((kept, [_parse(line) for line in kept if not line.startswith("#")]))
    return found


def _shown(kept: list[str], outputs: list[str]) -> str:
    if not outputs:
        return "\n".join(kept)
    return "\n".join([*kept, DIVIDER, *(output.rstrip("\n") for output in outputs if output)])


def _judge(path: Path, shown: list[str], rewrite: bool) -> None:
    seen = "\n\n".join(shown) + "\n"
    if rewrite:
        path.write_text(seen)
    assert seen == path.read_text(), f"{path.name}: run pytest --rewrite and review the diff"


def _parse(line: str) -> Command:
    name, *rest = line.split()
    options = dict(word.split("=", 1) for word in rest if "=" in word)
    return Command(name, tuple(word for word in rest if "=" not in word), options)
