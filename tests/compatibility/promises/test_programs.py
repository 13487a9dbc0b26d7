"""Programs written against the first version work in this one.

``names.txt`` and ``options.txt`` list that version's names and options, including some that are no longer in an
``__all__``. No line may be removed or changed.
"""

import inspect
import subprocess
import sys
from functools import reduce
from importlib import import_module
from pathlib import Path

import pytest
from typer.main import get_command

from trioquorum.cli import app

HERE = Path(__file__).parent
PROGRAM = HERE / "program.py"


def lines(name):
    found = (HERE / name).read_text().splitlines()
    assert len(found) > 100
    return found


def find(dotted):
    """Import the longest prefix of ``dotted`` that is a module, and look up the rest as attributes."""
    parts = dotted.split(".")
    for length in range(len(parts), 0, -1):
        try:
            module = import_module(".".join(parts[:length]))
        except ModuleNotFoundError:
            continue
        return reduce(getattr, parts[length:], module)
    raise AssertionError(f"nothing of {dotted} is there")


@pytest.mark.parametrize("line", lines("names.txt"), ids=lambda line: line.partition("(")[0])
def test_public_name_keeps_its_arguments(line):
    name, parenthesis, arguments = line.rstrip(")").partition("(")
    found = find(name)
    if parenthesis and arguments:
        parameters = inspect.signature(found).parameters.values()
        if not any(each.kind is each.VAR_KEYWORD for each in parameters):
            assert set(arguments.split(", ")) <= {each.name for each in parameters}


def options(command, path):
    """Yield one line for each command and option."""
    for each in command.params:
        for name in (*each.opts, *each.secondary_opts):
            yield f"{path} {name}"
    subcommands = getattr(command, "commands", {})
    if not subcommands:
        yield f"{path} (command)"
    for name, each in subcommands.items():
        yield from options(each, f"{path} {name}")


def test_public_commands_and_options_exist():
    assert set(lines("options.txt")) - set(options(get_command(app), "trioquorum")) == set()


@pytest.mark.slow
@pytest.mark.realtime
def test_program_written_for_first_version_runs():
    done = subprocess.run([sys.executable, PROGRAM], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (0, "served, simulated, repeated\n"), done.stderr
