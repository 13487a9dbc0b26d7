"""trioquorum: a ZooKeeper-compatible coordination server on Trio.

``serve`` runs a server inside a Trio program, ``Server`` inside any other, and ``cluster`` makes the instances of a
service an ensemble. ``trioquorum.client`` is a client, ``trioquorum.testing`` has servers for tests, and
``trioquorum.config`` reads the files of an ensemble.

PYTEST_DONT_REWRITE: without this word, pytest warns if a package with a plugin was imported before it started.
"""

from importlib import import_module

TYPE_CHECKING = False  # Avoids importing typing: the CLI installs its signal handlers only after this import.
if TYPE_CHECKING:
    from trioquorum.embedding.cluster import cluster as cluster
    from trioquorum.embedding.server import Server as Server, serve as serve
    from trioquorum_transports import tcp as _tcp  # noqa: F401 - imported by name later, which PyInstaller cannot see

__version__ = "0.12.0"
"""The version of this package, such as ``"1.2.3"``."""
__all__ = ["Server", "__version__", "cluster", "serve"]

_MODULES = {"Server": "server", "serve": "server", "cluster": "cluster"}


if not TYPE_CHECKING:  # A type checker would accept every name.

    def __getattr__(name: str) -> object:
        """Import the public names lazily: most programs need only one subpackage."""
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        import_module("trioquorum.system.introspection.green_threads").refuse_green_threads("the embedded server")
        value: object = getattr(import_module(f"trioquorum.embedding.{_MODULES[name]}"), name)
        globals()[name] = value
        return value
