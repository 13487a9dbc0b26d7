"""Runs the ``trioquorum`` command in the process of the test."""

from typer.testing import CliRunner

from trioquorum.cli import app


def run(*arguments: object) -> tuple[int, str, str]:
    """Exit code, standard output and standard error of ``trioquorum`` with these arguments."""
    result = CliRunner().invoke(app, [str(argument) for argument in arguments])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exc_info
    return result.exit_code, result.stdout, result.stderr
