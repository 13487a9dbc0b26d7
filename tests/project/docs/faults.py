"""The hooks that ``test_long_running.py`` inserts into the work of an example. They run in the example's process.

Each call of ``step`` is recorded in the file ``steps``, as the id of the client's session. If the test has created
the file ``error`` or ``connection-loss``, the call fails in that way instead, and removes the file.
"""

import gc
import socket
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

from trioquorum.client import ConnectionLoss

ERROR, CONNECTION_LOSS = Path("error"), Path("connection-loss")
_INJECTING = threading.Lock()


def repeat_while_busy():
    """Yield once, and then for as long as the file ``busy`` exists. The file ``repeating`` reports that this began."""
    yield
    while Path("busy").exists():
        Path("repeating").touch()
        yield


def step(client):
    with _INJECTING:  # Only one of an example's threads fails.
        if CONNECTION_LOSS.exists():
            with _breaking_connections(client):
                while True:
                    client.exists("/")
        _finish_step(client)


async def async_step(client):
    if CONNECTION_LOSS.exists():
        with _breaking_connections(client):
            while True:
                await client.exists("/")
    _finish_step(client)


def _finish_step(client):
    if ERROR.exists():
        ERROR.unlink()
        raise OSError("the database is down")
    if client.session:
        with Path("steps").open("a") as steps:
            steps.write(f"{client.session}\n")


@contextmanager
def _breaking_connections(client):
    """Break this process's TCP connections repeatedly, until that fails a request of the block.

    The client recovers no calls meanwhile, so they fail as they do in a long outage, but without the loss of a lock.
    """
    has_failed, core = threading.Event(), getattr(client, "_client", client).shared_session.core
    core.recovers = False

    def break_connections():
        while not has_failed.wait(0.2):
            for each in [it for it in gc.get_objects() if issubclass(type(it), socket.socket)]:
                with suppress(OSError):  # A listener has no peer.
                    if each.family == socket.AF_INET and each.getpeername():
                        each.shutdown(socket.SHUT_RDWR)

    threading.Thread(target=break_connections, daemon=True).start()
    try:
        yield
    except ConnectionLoss:
        CONNECTION_LOSS.unlink(missing_ok=True)
        raise
    finally:
        core.recovers = True
        has_failed.set()
