"""Hands the blocking client's plain calls to its Trio thread.

Normally a call costs two iterations of Trio's loop, one to send and one to receive. With a nearby server they take
longer than the round trip. So while calls follow each other closely and nothing else happens, the task that receives
*lingers*: it blocks on the queue for the next call, and then on the socket for the reply, without returning to Trio.

Lingering delays timers by at most ``STAY_S`` + 2 × ``LINGER_S``. Any other work ends it, and an occasional call never
starts it.

The caller could save both thread switches by using the socket itself. But a signal handler may raise or block between
any two of its steps, which would lose part of a frame or stop the heartbeats. Here it only appends to a queue.
"""

import math
import threading  # noqa: TID251 - the blocking client is used from threads
from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from trioquorum.client.session import Session
from trioquorum.portable import POLLIN, new_poll

LINGER_S: Final = 0.001
"""The longest wait for a call or a reply, and the longest interval between the calls of a streak."""

STAY_S: Final = 0.004
"""The time after which a lingering task returns to Trio's loop."""

STREAK_MIN: Final = 8
"""Consecutive quick calls after which lingering starts."""


class CallQueue:
    """A queue of functions that each submit one request. Callers wait, so their number bounds its length."""

    def __init__(self, session: Session, call_soon: Callable[[Callable[[], object]], None]) -> None:
        self._session = session
        self._call_soon = call_soon
        self._now = session.clock.now
        self._calls: deque[Callable[[], object]] = deque()
        self._wakeup = threading.Lock()
        self._is_waiting = False
        self._streak = 0
        self._called_at = -math.inf
        self._stay_until: float | None = None

    def put(self, call: Callable[[], object]) -> None:
        """Schedule ``call``, which must not raise, from any thread.

        Raises:
            ThreadEnded: the loop is not running.
        """
        self._calls.append(call)
        if self._is_waiting:
            self._wake()
        else:
            self._call_soon(self._drain)

    def stop_lingering(self) -> None:
        """Make a lingering task return to Trio's loop, from any thread."""
        self._streak = 0
        if self._is_waiting:
            self._wake()

    def _wake(self) -> None:
        try:
            self._wakeup.release()
        except RuntimeError:  # It is released already.
            pass

    def _drain(self) -> None:
        for _ in range(len(self._calls)):
            is_alone = self._session.core.oldest() is None
            self._calls.popleft()()
            previous, self._called_at = self._called_at, self._now()
            self._streak = self._streak + 1 if is_alone and self._called_at - previous < LINGER_S else 0

    def linger(self, descriptor: int) -> bool:
        """During a streak, block for the next call and its reply; return whether the socket has become readable."""
        if self._streak >= STREAK_MIN:
            if self._stay_until is None:
                self._stay_until = self._called_at + STAY_S
            if self._now() < self._stay_until:
                if self._is_loop_idle() and self._send_next() and _wait_readable(descriptor):
                    return True
                self._streak = 0
        self._stay_until = None
        return False

    def _is_loop_idle(self) -> bool:
        loop = trio.lowlevel.current_statistics()
        return not loop.tasks_runnable and not loop.run_sync_soon_queue_size and self._session.core.oldest() is None

    def _send_next(self) -> bool:
        """Wait for a call and run it; return whether its request has been sent and continues the streak."""
        self._wakeup.acquire(blocking=False)
        self._is_waiting = True
        if self._streak and not self._calls:
            self._wakeup.acquire(timeout=LINGER_S)
        self._is_waiting = False  # Before draining, so that a later call wakes Trio's loop.
        self._drain()
        return self._streak > 0 and self._session.core.oldest() is not None and not self._session.output_ready.is_set()


def _wait_readable(descriptor: int) -> bool:
    poll = new_poll()
    poll.register(descriptor, POLLIN)
    return bool(poll.poll(LINGER_S * 1000))
