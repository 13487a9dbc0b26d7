"""The command line. Only this package imports typer and rich, and only after signal handlers are installed."""

from trioquorum.cli.entry import main as main

__all__ = ["app", "main"]

TYPE_CHECKING = False  # importing typing would slow down startup more than this whole module
if TYPE_CHECKING:
    import typer

    app: typer.Typer
    """The Typer application with all commands."""


def __getattr__(name: str) -> object:
    """Import the Typer application ``app`` lazily, on first access."""
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from trioquorum.cli.commands import app

    return app
