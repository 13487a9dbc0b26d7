"""Says where a public name is, when a program looks for it in the wrong module."""

import sys
from typing import Final

HOMES: Final = {
    **dict.fromkeys(("Client", "Lock", "Election", "TreeCache"), "trioquorum.client.blocking"),
    **dict.fromkeys(("connect", "connect_tcp", "SessionExpiredError", "NoNodeError"), "trioquorum.client"),
    **dict.fromkeys(("ZooKeeper", "open_ensemble"), "trioquorum.testing"),
    **dict.fromkeys(("Settings", "load_peers_toml"), "trioquorum.config"),
    "MemoryNetwork": "trioquorum_transports.memory",
    "KazooClient": "kazoo.client",
    "MockClock": "trio.testing",
}
"""The module of each name that a first program needs."""


def missing_name_error(module: str, name: str) -> Exception:
    """Return the error that the ``__getattr__`` of ``module`` raises for ``name``. Call it directly from there.

    ``from module import name`` discards the message of an ``AttributeError``, so that statement gets the
    ``ImportError`` that it would raise anyway. Other lookups, such as ``hasattr``, need an ``AttributeError``.
    """
    if name not in HOMES:
        return AttributeError(f"module {module!r} has no attribute {name!r}")
    from opcode import opmap  # Not at the top: `from trioquorum import events` also passes through this function.

    message = f"module {module!r} has no attribute {name!r}; write: from {HOMES[name]} import {name}"
    caller = sys._getframe(1).f_back
    is_import = caller is not None and caller.f_code.co_code[caller.f_lasti] == opmap["IMPORT_FROM"]
    return ImportError(message, name=module) if is_import else AttributeError(message)
