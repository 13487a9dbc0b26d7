"""The client's DNS lookups, each in a thread of its own.

In the event loop's thread pool a lookup would wait for the program's jobs, and the session could expire meanwhile.
"""

import math
import socket
import threading  # noqa: TID251 - DNS lookups block
from collections.abc import Callable
from concurrent.futures import Future  # noqa: TID251
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

import anyio

from trioquorum.client.clock import elapsed_s
from trioquorum.client.tasks import loop_getter
from trioquorum.errors import ConnectFailed
from trioquorum.system.introspection.loops import on_trio

T = TypeVar("T")

RESULT_AGE_MAX_S: Final = 60.0
"""The result of a lookup that started earlier than this is discarded, because the records may have changed."""


class Lookup(Generic[T]):
    """A repeatable blocking query, to DNS or for a Kerberos ticket, with at most one run in flight.

    A cancelled caller leaves its run to the next caller, so a lookup may take longer than a connection attempt.
    """

    def __init__(self, query: Callable[[], T]) -> None:
        self._query = query
        self._run: Future[T] | None = None
        self._keeps_result = True
        self.started_at = -math.inf

    def start(self, *, keep_result: bool = True) -> Future[T]:
        """Start the query, unless it is in flight or has an unused result; return its future.

        Without ``keep_result``, an unused result is discarded, and a new run leaves none to a later caller.
        """
        is_usable = keep_result and self._keeps_result and elapsed_s() <= self.started_at + RESULT_AGE_MAX_S
        if self._run is None or (self._run.done() and not is_usable):
            self._run, self.started_at, self._keeps_result = Future(), elapsed_s(), keep_result
            try:
                threading.Thread(target=self._call, args=(self._run,), name="trioquorum DNS", daemon=True).start()
            except RuntimeError as error:  # Too many threads, or the interpreter is shutting down.
                self._run.set_exception(ConnectFailed(f"cannot start a DNS lookup: {error}"))
        return self._run

    def keep_result(self) -> None:
        """Leave the result of the latest run to the next caller, even if it was started without ``keep_result``."""
        self._keeps_result = True

    def _call(self, run: Future[T]) -> None:
        try:
            run.set_result(self._query())
        except Exception as error:  # noqa: BLE001 - raised by ``result``
            run.set_exception(error)

    async def result(self) -> T:
        """Wait for the query, starting it if needed; return its result or raise its exception."""
        run = self.start()
        self.keep_result()  # The run may have started in the background, and this caller may time out.
        await wait_done(run)
        self._run = None
        return run.result()


async def wait_done(run: Future[T]) -> None:
    """Wait until another thread has completed the future ``run``."""
    done = anyio.Event()
    loop: Any = loop_getter()()
    call_soon = loop.run_sync_soon if on_trio() else loop.call_soon_threadsafe

    def wake(_: object) -> None:
        with suppress(RuntimeError):  # The event loop has ended.
            call_soon(done.set)

    run.add_done_callback(wake)
    await done.wait()


def resolve_host(host: str) -> list[str]:
    """Return the IP addresses of ``host`` in the system's order of preference. Blocks on the network.

    Raises:
        OSError: the name is invalid, or does not resolve.
    """
    try:
        return [str(each[4][0]) for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except UnicodeError as error:
        raise OSError(f"invalid host name: {error}") from None
