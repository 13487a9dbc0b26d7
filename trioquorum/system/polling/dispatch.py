"""Callback dispatch for high-traffic sockets, without a task per socket (design §2.5).

The usual Trio pattern is one task per connection. A turn of Trio's loop costs about as much CPU time as ten ZooKeeper
requests, and with many clients nearly every request would need one. So these sockets share one epoll and use callbacks:
one wake-up of one task serves all of them.

A **round** is one pass: poll, run the callback of each ready socket, then run the end-of-round callbacks (``flush``,
``at_end``). The output of a round is therefore batched: one send per client and link, and one batch for the log.

Each client port, each peer link and the log has one ``PolledSockets``, created by ``polling/poller.py``, where its task
waits. One of these tasks is the **driver**: it waits for the epoll and calls ``Dispatcher.run_rounds`` for all. The
others are parked. When the driver ends, another one takes over (``wake_next_driver``).

Invariants:

- Callbacks never block, since that would block all sockets. This module is compiled and has no coroutines; the async
  half is ``polling/poller.py``.
- An exception from a callback is stored, and raised by ``run`` in the task that owns the socket.
- Trio's other tasks do not starve. ``run_rounds`` returns after ``hold_loop_s``. It may run longer only if no task is
  runnable and no timer is due; ``Dispatcher`` is a Trio instrument in order to know that.
- Clients do not starve peer links or the log. After ``round_s``, a round skips its remaining ``deferrable`` sockets,
  which then come first in the next round.

Lingering pays off under steady load: the next request arrives a moment later, and a round trip through Trio's loop
would cost more than the request. On an idle peer it would only add a wake-up to each heartbeat, so it begins after
``LINGER_AFTER_ROUNDS`` rounds without a pause of ``IDLE_S``.

An occasional write pays most for Trio's loop: it would pass through it at each of its steps, with cold caches. So a
server process spends its idle time in this epoll instead of in Trio's. Such an **idle wait** ends exactly when Trio's
own wait would, at the next timer or task I/O, so it adds no wake-up and delays no task. An embedded server has none,
because the program's loop must look idle when it is: a mock clock or the host of a guest run depends on that.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from time import perf_counter
from typing import Any, Final

import trio

from trioquorum.system.polling.backends import new_epoll
from trioquorum.system.polling.simulated import SimulatedPoll

HOLD_LOOP_S: Final = 0.001
STAY_S: Final = 0.004
LINGER_S: Final = 0.001
ROUND_S: Final = 0.01
IDLE_S: Final = 0.02
LINGER_AFTER_ROUNDS: Final = 8
IDLE_WAIT_S_MAX: Final = 60.0
REENTRY_TURNS: Final = 8
"""After a long idle wait, the driver stays runnable for this many turns, to wait again after a timer's tasks."""

Ready = Callable[[int], None]
"""Callback that receives the epoll event mask of a ready descriptor. It must not block."""


class Dispatcher:
    """The epoll and callback tables shared by all polled sockets of one Trio run.

    ``run_rounds`` may run for ``hold_loop_s`` at a time. If no task is runnable and no timer is due, it may run for
    ``stay_s``, and wait ``linger_s`` for the next event. A task that waits for its own descriptor may be woken that
    much later, unless the epoll watches those too (``polling/backends.py``).
    """

    def __init__(self, backend: SimulatedPoll | None = None) -> None:
        self.epoll: Any = backend or new_epoll()
        self.hold_loop_s = HOLD_LOOP_S
        self.stay_s = STAY_S
        self.linger_s = LINGER_S
        self.linger_after_rounds = LINGER_AFTER_ROUNDS
        self.round_s = ROUND_S
        self.time_to_deadline: Callable[[], float] | None = None
        """Returns the seconds until Trio's next timer. Setting it allows idle waits, which need a ``NestedEpoll``."""
        self.reentry_turns = 0
        self.tasks: dict[PolledSockets, None] = {}
        """An ordered set: one entry for each task that has polled sockets."""
        self.driver: PolledSockets | None = None
        self.driving = trio.CancelScope()
        self.cancel_status: object = None
        """Trio's private cancel status of the driver task, or ``None`` if this Trio release does not have it."""
        self.again: dict[int, None] = {}
        self.ends: dict[Callable[[], None], PolledSockets] = {}
        self.due: dict[Callable[[], None], tuple[float, PolledSockets]] = {}
        """Timer callbacks and their deadlines. While it is empty, which is almost always, the clock is not read."""
        self.in_round = False
        self._by_fd: dict[int, tuple[PolledSockets, Ready]] = {}
        self._scheduled: set[trio.lowlevel.Task] = set()
        self._free_until = 0.0
        self._deferred: list[int] = []
        self._busy_rounds = 0
        self._last_round_at = 0.0

    def add(self, fd: int, mask: int, polled: PolledSockets, ready: Ready) -> None:
        """Register ``fd`` with its owner and callback."""
        self.epoll.register(fd, mask)
        self._by_fd[fd] = (polled, ready)

    def remove(self, fd: int) -> None:
        """Unregister ``fd``."""
        self.epoll.unregister(fd)
        del self._by_fd[fd]
        self.again.pop(fd, None)

    def leave(self, polled: PolledSockets) -> None:
        """Remove all remaining descriptors and timers of ``polled``."""
        del self.tasks[polled]
        for fd in [fd for fd, entry in self._by_fd.items() if entry[0] is polled]:
            self.remove(fd)
        for call in [call for call, entry in self.due.items() if entry[1] is polled]:
            del self.due[call]

    def wake_next_driver(self) -> None:
        """Wake a parked task to become the driver, if there is none. One woken earlier may have been stopped."""
        if self.driver is None:
            for polled in self.tasks:
                if polled.wake():
                    break

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """Record that a task is runnable (``trio.abc.Instrument`` hook)."""
        self._scheduled.add(task)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Record that a task is no longer waiting to run (``trio.abc.Instrument`` hook)."""
        self._scheduled.discard(task)

    def run_rounds(self) -> None:
        """Run rounds until there are no more events or the time slice ends; with idle waits, until Trio has work."""
        began = perf_counter()
        self._free_until = 0.0
        if began - self._last_round_at > IDLE_S:
            self._busy_rounds = 0
        wait_s, is_idle = 0.0, False
        while True:
            if self.due:
                self._call_due()
            ready: list[tuple[int, int]] = self._wait_idle(wait_s) if is_idle else self.epoll.poll(wait_s)
            if self.again:
                again, self.again = self.again, {}
                for fd, _ in ready:
                    again.pop(fd, None)
                ready += [(fd, 0) for fd in again]
            if ready:
                if not self._round(ready):
                    return
                now = self._last_round_at = perf_counter()
                self._busy_rounds += 1
                # Only a blocking poll notices Trio's pending I/O, and rescheduled callbacks poll without blocking.
                may_wait = not self.again and self._busy_rounds > self.linger_after_rounds and self._is_trio_idle(now)
                if may_wait:
                    # An idle wait must not extend the stay: a poll reports at most 1,023 descriptors, so with thousands
                    # of busy clients it can miss Trio's pending I/O again and again.
                    if now >= began + self.stay_s:
                        return
                    wait_s, is_idle = self.linger_s, False
                    continue
            wait_s = self._find_idle_wait_s()
            if is_idle := wait_s > 0.0:
                began, self._free_until = perf_counter(), 0.0
            elif not ready or now >= began + self.hold_loop_s:
                return

    def _find_idle_wait_s(self) -> float:
        """Return how long Trio's loop would now sleep, or 0 if that is unknown or the driver has other work."""
        time_to_deadline = self.time_to_deadline
        if time_to_deadline is None or self._scheduled or self.again or self.due or self.epoll.has_task_io:
            return 0.0
        if self._is_cancelled():  # A timer callback may have stopped the driver.
            return 0.0
        return max(0.0, min(time_to_deadline(), IDLE_WAIT_S_MAX))

    def _wait_idle(self, timeout_s: float) -> list[tuple[int, int]]:
        """Poll for at most ``timeout_s``, and notice a pause in the load."""
        began = perf_counter()
        ready: list[tuple[int, int]] = self.epoll.poll(timeout_s)
        if perf_counter() - began > IDLE_S:
            self._busy_rounds, self.reentry_turns = 0, REENTRY_TURNS
        return ready

    def _is_trio_idle(self, now: float) -> bool:
        """Return whether Trio has no runnable task and no imminent timer, so that lingering here is cheaper.

        Querying Trio's next deadline is expensive, so it is cached: tasks that do not run set no timers.
        """
        if self._scheduled:
            return False
        if self._free_until == 0.0:
            self._free_until = now + trio.lowlevel.current_statistics().seconds_to_next_deadline
        return now + self.linger_s < self._free_until

    def next_due(self) -> float:
        """Return the earliest timer deadline, or infinity."""
        return min([at for at, _ in self.due.values()], default=math.inf)

    def _call_due(self) -> None:
        now = trio.current_time()
        for call, (at, polled) in list(self.due.items()):
            if at <= now:
                del self.due[call]
                self.ends[call] = polled
        if self.ends:
            self.end_round()

    def _round(self, ready: list[tuple[int, int]]) -> bool:
        """Run the callbacks of the ready descriptors, then flush. Return false if Trio's tasks must run next."""
        keep_going = True
        by_fd, ends = self._by_fd, self.ends
        last: PolledSockets | None = None
        if self._deferred:
            ready = self._deferred_first(ready)
        deadline = perf_counter() + self.round_s if len(ready) > 1 else math.inf
        overdue = False
        self.in_round = True
        for fd, mask in ready:
            entry = by_fd.get(fd)
            if entry is None:
                continue
            polled, call = entry
            if not polled.active:
                keep_going = False
                continue
            if overdue and polled.deferrable:
                self._deferred.append(fd)
                continue
            if polled is not last:
                last = polled
                ends[polled.flush] = polled
            try:
                call(mask)
            except BaseException as error:  # noqa: BLE001 - re-raised in the owning task
                polled.fail(error)
            if polled.deferrable and deadline != math.inf:
                now: float = perf_counter()
                overdue = now > deadline
        self.end_round()
        driver = self.driver
        # A callback may have cancelled the driver task.
        return keep_going and driver is not None and driver.active and not self._is_cancelled()

    def _deferred_first(self, ready: list[tuple[int, int]]) -> list[tuple[int, int]]:
        """Reorder ``ready`` so that the descriptors skipped by the previous round come first, with fresh masks."""
        masks = dict(ready)
        deferred, self._deferred = self._deferred, []
        return [(fd, masks.pop(fd)) for fd in deferred if fd in masks] + list(masks.items())

    def _is_cancelled(self) -> bool:
        """Return whether the driver task is cancelled. The public API walks all enclosing scopes, which is slower."""
        if self.cancel_status is None:
            return trio.current_effective_deadline() == -math.inf
        return bool(self.cancel_status.effectively_cancelled)  # type: ignore[attr-defined]

    def end_round(self) -> None:
        """Run the end-of-round callbacks, including any that they add."""
        self.in_round = True
        ends = self.ends
        while ends:
            call = next(iter(ends))
            polled = ends.pop(call)
            try:
                call()
            except BaseException as error:  # noqa: BLE001 - re-raised in the owning task
                polled.fail(error)
        self.in_round = False


class PolledSockets:
    """The polled descriptors of one task, which waits in ``poller.run``. Created by ``poller.polled_sockets``.

    Callbacks must not block. An exception from a callback or from ``flush`` is raised by ``run`` in the owning task.
    """

    def __init__(self, rounds: Dispatcher, flush: Callable[[], None]) -> None:
        self.flush = flush
        self.active = False
        self.deferrable = False
        """True for client sockets, whose callbacks a long round may postpone. They must be level-triggered."""
        self.rounds = rounds
        self.task: trio.lowlevel.Task | None = None
        self.error: BaseException | None = None

    def add(self, fd: int, mask: int, ready: Ready) -> None:
        """Call ``ready`` whenever ``fd`` has one of the events in ``mask``, while ``run`` is active."""
        self.rounds.add(fd, mask, self, ready)

    def modify(self, fd: int, mask: int) -> None:
        """Change the event mask of ``fd``."""
        self.rounds.epoll.modify(fd, mask)

    def remove(self, fd: int) -> None:
        """Stop polling ``fd``. Must be called before it is closed."""
        self.rounds.remove(fd)

    def again(self, fd: int) -> None:
        """Schedule the callback of ``fd`` for the next round, with an empty mask, because it has work left."""
        self.rounds.again[fd] = None

    def at_end(self, call: Callable[[], None]) -> None:
        """Run ``call`` at the end of the current round, or immediately if no round is in progress."""
        if self.active:
            rounds = self.rounds
            rounds.ends[call] = self
            if not rounds.in_round:
                rounds.end_round()

    def call_within(self, seconds: float, call: Callable[[], None]) -> None:
        """Run ``call`` once after ``seconds``. Has no effect while the same ``call`` is already scheduled."""
        rounds = self.rounds
        if self.active and call not in rounds.due:
            at = trio.current_time() + seconds
            rounds.due[call] = (at, self)
            if not rounds.in_round and at < rounds.driving.deadline:
                rounds.driving.deadline = at  # Interrupt the driver's wait; it restarts with the new deadline.

    def forget(self, call: Callable[[], None]) -> None:
        """Cancel a timer set with ``call_within``."""
        self.rounds.due.pop(call, None)

    def stop(self) -> None:
        """Stop all callbacks and make ``run`` return."""
        self.active = False
        if not self.wake() and self.rounds.driver is self:
            self.rounds.driving.cancel(reason="the driver was stopped")

    def fail(self, error: BaseException) -> None:
        """Stop all callbacks and make ``run`` raise ``error``."""
        self.error = self.error or error
        self.stop()

    def wake(self) -> bool:
        """Wake the owning task if it is parked. Return false if it is not."""
        task, self.task = self.task, None
        if task is None:
            return False
        trio.lowlevel.reschedule(task)
        return True
