"""The ``timeout=`` argument of acquisitions and queries."""

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

import anyio

from trioquorum.client.client import Client
from trioquorum.client.failures import record_refusals
from trioquorum.errors import QueryTimedOut, TimedOut


class AcquireTimeout:
    """The ``timeout=`` of an acquisition. With 0 the caller waits for the servers, but not for other holders."""

    def __init__(self, client: Client, timeout: float | None) -> None:
        client.shared_session.require_own_loop()
        client.shared_session.clock.require_running()
        if timeout is not None and math.isnan(timeout):
            raise ValueError("the timeout must be a number of seconds, not NaN")
        self.unlimited = timeout is None
        self.nonblocking = timeout is not None and timeout <= 0
        self._client = client
        self._deadline = anyio.current_time()
        if timeout is None:
            self._deadline = math.inf
        else:
            self._deadline += client.session_timeout_ms / 1000 if self.nonblocking else timeout

    @contextmanager
    def enforced(self, path: str) -> Iterator[None]:
        """Cancel the block at the deadline, and raise ``TimedOut`` with the cause, if one is known."""
        with record_refusals() as refusals, anyio.CancelScope(deadline=self._deadline) as self._scope:
            yield
        if self._scope.cancelled_caught:
            causes = [f"no connection: {self._client.failure}"] if self._client.failure else []
            causes += [f"last refusal: {each}" for each in refusals]
            raise self._error(path, "".join(f"; {cause}" for cause in causes))

    def allow(self, seconds: float) -> None:
        """Let the running ``enforced`` block continue for ``seconds``, or until the deadline if that is later."""
        self._scope.deadline = max(self._deadline, anyio.current_time() + seconds)

    def _error(self, path: str, causes: str) -> TimedOut:
        return TimedOut(f"{path} was not acquired before the timeout{causes}")


class QueryTimeout(AcquireTimeout):
    """The ``timeout=`` of a call that waits only for the servers. The default allows for one failover."""

    def __init__(self, client: Client, timeout: float | None) -> None:
        if timeout is None:
            timeout = client.shared_session.request_timeout_s + client.session_timeout_ms / 1000
        super().__init__(client, timeout)

    def _error(self, path: str, causes: str) -> TimedOut:
        return QueryTimedOut(path, f"the call did not complete before the timeout{causes}")


def query_deadline(client: Client, path: str, timeout: float | None) -> AbstractContextManager[None]:
    """Enforce a ``QueryTimeout`` on the block."""
    return QueryTimeout(client, timeout).enforced(path)
