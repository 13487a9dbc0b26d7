"""trioquorum: a ZooKeeper-compatible coordination server on Trio.

``serve`` runs a server inside a Trio program, ``Server`` inside any other. ``trioquorum.client`` is a client,
``trioquorum.testing`` has servers for tests, and ``trioquorum.config`` reads the files of an ensemble.

PYTEST_DONT_REWRITE: without this word, pytest warns if a package with a plugin was imported before it started.
"""

from importlib import import_module

TYPE_CHECKING = False  # Avoids importing typing: the CLI installs its signal handlers only after this import.
if TYPE_CHECKING:
    from trioquorum.peer.embedded import Server as Server, serve as serve

__version__ = "0.1.0"
__all__ = ["Server", "__version__", "serve"]


def __getattr__(name: str) -> object:
    """Import ``Server`` and ``serve`` lazily: most programs need only one subpackage."""
    if name not in ("Server", "serve"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value: object = getattr(import_module("trioquorum.peer.embedded"), name)
    globals()[name] = value
    return value
