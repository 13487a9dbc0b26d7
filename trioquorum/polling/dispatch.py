"""Callbacks for busy sockets, without a task for each (design §2.5).

The usual way in Trio is a task per connection that waits for its socket. A turn of Trio's loop costs about as much CPU
time as ten ZooKeeper requests, and with many clients nearly every request would need one. So sockets that carry load
share one epoll, and callbacks instead of tasks: one wake-up of one task serves all of them.

A **round** is one pass: ask the epoll which sockets are ready, call the callback of each, then call what belongs at the
end (``flush``, ``at_end``). So everything that one round has read leaves together: one send for each client and link,
one batch for the log.

Each port of clients, each link to another peer and the log has one ``PolledSockets``, made by ``polling/poller.py``,
whose task waits there meanwhile. One of these tasks **drives** at a time: it waits for the epoll and calls
``Rounds.run_rounds`` for all. The others are parked. When the driver ends, another one takes over (``hand_on``).

What must never happen:

- A callback waits: all sockets would wait with it. This module is compiled, so it cannot: the waiting half is
  ``polling/poller.py``.
- An error ends the wrong task: it is kept, and raised by ``run`` in the task that its socket belongs to.
- Trio's other tasks starve. ``run_rounds`` returns after ``hold_loop_s``. It may stay longer only if no task is ready
  to go on and no timer is due; ``Rounds`` is an instrument of Trio to know that.

Staying is worth it: with steady load the next request is there a moment later, and the way out to Trio's loop and back
would cost more than the request.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from time import perf_counter
from typing import Final

import trio

from trioquorum.polling.backends import new_epoll

HOLD_LOOP_S: Final = 0.001
STAY_S: Final = 0.004
LINGER_S: Final = 0.001

Ready = Callable[[int], None]
"""Called with the epoll mask of a descriptor that is ready. Must not wait."""


class Rounds:
    """What the polled sockets of one run of Trio share.

    ``run_rounds`` may take ``hold_loop_s`` in a row. If no task is ready to go on and no timer is due, it may take
    ``stay_s``, and wait for ``linger_s`` for the next event. A task that waits for a descriptor of its own may be woken
    that much later, unless the epoll covers these too (``polling/backends.py``).
    """

    def __init__(self) -> None:
        self.epoll = new_epoll()
        self.hold_loop_s = HOLD_LOOP_S
        self.stay_s = STAY_S
        self.linger_s = LINGER_S
        self.tasks: dict[PolledSockets, None] = {}
        """An ordered set: one entry for each task that has polled sockets."""
        self.driver: PolledSockets | None = None
        self.driving = trio.CancelScope()
        self.cancel_status: object = None
        """What Trio knows of the cancellation of the task that drives, if this release of Trio has it there."""
        self.again: dict[int, None] = {}
        self.ends: dict[Callable[[], None], PolledSockets] = {}
        self.due: dict[Callable[[], None], tuple[float, PolledSockets]] = {}
        """What is to be called at a time. While there is none, which is almost always, the clock is not read."""
        self.in_round = False
        self._by_fd: dict[int, tuple[PolledSockets, Ready]] = {}
        self._scheduled: set[trio.lowlevel.Task] = set()
        self._free_until = 0.0

    def add(self, fd: int, mask: int, polled: PolledSockets, ready: Ready) -> None:
        """See ``PolledSockets.add``."""
        self.epoll.register(fd, mask)
        self._by_fd[fd] = (polled, ready)

    def remove(self, fd: int) -> None:
        """See ``PolledSockets.remove``."""
        self.epoll.unregister(fd)
        del self._by_fd[fd]
        self.again.pop(fd, None)

    def leave(self, polled: PolledSockets) -> None:
        """Forget all that are left of ``polled``."""
        del self.tasks[polled]
        for fd in [fd for fd, entry in self._by_fd.items() if entry[0] is polled]:
            self.remove(fd)
        for call in [call for call, entry in self.due.items() if entry[1] is polled]:
            del self.due[call]

    def hand_on(self) -> None:
        """Let another task drive, unless one does: the one that was woken for that may have been stopped meanwhile."""
        if self.driver is None:
            for polled in self.tasks:
                if polled.wake():
                    break

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """``trio.abc.Instrument``: a task is ready to go on."""
        self._scheduled.add(task)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """``trio.abc.Instrument``: it goes on."""
        self._scheduled.discard(task)

    def run_rounds(self) -> None:
        """Rounds of callbacks while there is work, and for what may come next."""
        began = perf_counter()
        self._free_until = 0.0
        wait_s = 0.0
        while True:
            if self.due:
                self._call_due()
            ready: list[tuple[int, int]] = self.epoll.poll(wait_s)
            if self.again:
                again, self.again = self.again, {}
                for fd, _ in ready:
                    again.pop(fd, None)
                ready += [(fd, 0) for fd in again]
            if not ready or not self._round(ready):
                return
            now = perf_counter()
            # Only a wait in the epoll notices that a task could go on, and callbacks that are due again do not wait.
            may_wait = not self.again and self._is_free(now)
            if now >= began + (self.stay_s if may_wait else self.hold_loop_s):
                return
            wait_s = self.linger_s if may_wait else 0.0

    def _is_free(self, now: float) -> bool:
        """Whether Trio has nothing else to do for a while: then to stay in here is cheaper than to come back.

        To ask Trio is dear, and tasks that do not run set no timers.
        """
        if self._scheduled:
            return False
        if self._free_until == 0.0:
            self._free_until = now + trio.lowlevel.current_statistics().seconds_to_next_deadline
        return now + self.linger_s < self._free_until

    def next_due(self) -> float:
        """When the first of them is to be called."""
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
        """Call back for what is ready, then flush; false if a task has to see to something first."""
        goes_on = True
        by_fd, ends = self._by_fd, self.ends
        last: PolledSockets | None = None
        self.in_round = True
        for fd, mask in ready:
            entry = by_fd.get(fd)
            if entry is None:
                continue
            polled, call = entry
            if not polled.active:
                goes_on = False
                continue
            if polled is not last:
                last = polled
                ends[polled.flush] = polled
            try:
                call(mask)
            except BaseException as error:  # noqa: BLE001 - raised in the task it belongs to
                polled.fail(error)
        self.end_round()
        driver = self.driver
        # A task that drives may have been cancelled by what it called.
        return goes_on and driver is not None and driver.active and not self._is_cancelled()

    def _is_cancelled(self) -> bool:
        """Whether the task that drives is; the public way walks through all scopes around it, after each round."""
        if self.cancel_status is None:
            return trio.current_effective_deadline() == -math.inf
        return bool(self.cancel_status.effectively_cancelled)  # type: ignore[attr-defined]

    def end_round(self) -> None:
        """Flush, and do what comes up meanwhile."""
        self.in_round = True
        ends = self.ends
        while ends:
            call = next(iter(ends))
            polled = ends.pop(call)
            try:
                call()
            except BaseException as error:  # noqa: BLE001 - raised in the task it belongs to
                polled.fail(error)
        self.in_round = False


class PolledSockets:
    """The descriptors of one task, which parks in ``poller.run`` meanwhile; made by ``poller.polled_sockets``.

    Callbacks must not wait. What one of them or ``flush`` raises is raised by ``run`` of the task it belongs to.
    """

    def __init__(self, rounds: Rounds, flush: Callable[[], None]) -> None:
        self.flush = flush
        self.active = False
        self.rounds = rounds
        self.task: trio.lowlevel.Task | None = None
        self.error: BaseException | None = None

    def add(self, fd: int, mask: int, ready: Ready) -> None:
        """Call ``ready`` whenever ``fd`` is, while ``run`` lasts."""
        self.rounds.add(fd, mask, self, ready)

    def modify(self, fd: int, mask: int) -> None:
        """Wait for something else with ``fd``."""
        self.rounds.epoll.modify(fd, mask)

    def remove(self, fd: int) -> None:
        """Forget ``fd``, before it is closed."""
        self.rounds.remove(fd)

    def again(self, fd: int) -> None:
        """For a callback: call it in the next round as well, there is more to do than one may take."""
        self.rounds.again[fd] = None

    def at_end(self, call: Callable[[], None]) -> None:
        """Call ``call`` at the end of the present round, or at once if there is none."""
        if self.active:
            rounds = self.rounds
            rounds.ends[call] = self
            if not rounds.in_round:
                rounds.end_round()

    def call_within(self, seconds: float, call: Callable[[], None]) -> None:
        """Call ``call`` after that time, whether anything is ready or not; again only after ``forget``, or the call."""
        rounds = self.rounds
        if self.active and call not in rounds.due:
            at = trio.current_time() + seconds
            rounds.due[call] = (at, self)
            if not rounds.in_round and at < rounds.driving.deadline:
                rounds.driving.deadline = at  # The task that drives may be waiting already: then it begins again.

    def forget(self, call: Callable[[], None]) -> None:
        """Do not call ``call`` any more."""
        self.rounds.due.pop(call, None)

    def stop(self) -> None:
        """Let ``run`` return; nothing is called back any more."""
        self.active = False
        if not self.wake() and self.rounds.driver is self:
            self.rounds.driving.cancel(reason="it is to drive no longer")

    def fail(self, error: BaseException) -> None:
        """Let ``run`` raise ``error``; nothing is called back any more."""
        self.error = self.error or error
        self.stop()

    def wake(self) -> bool:
        """Let the task look around if it is parked; false if it is not."""
        task, self.task = self.task, None
        if task is None:
            return False
        trio.lowlevel.reschedule(task)
        return True
