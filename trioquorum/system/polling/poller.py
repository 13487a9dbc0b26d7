"""The async half of the shared poller: one task at a time drives the epoll for all (design §2.5).

A turn of Trio's loop costs as much as ten requests. So tasks with high-traffic descriptors park in ``run``, and one of
them waits for the epoll and runs the callbacks of all ready descriptors. Each round ends with one flush, which batches
the output for clients, links and the log. When the driver task ends, another parked task takes over.
"""

import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, cast

import trio

from trioquorum.system.platforms.sockets import Wakeup
from trioquorum.system.polling.backends import cancel_status, find_deadline_reader, readiness_waiter
from trioquorum.system.polling.dispatch import Dispatcher, PolledSockets
from trioquorum.system.polling.nested_epoll import NestedEpoll
from trioquorum.system.polling.simulated import SimulatedPoll, SimulatedWakeup

LINGER_S: Final = 0.002
STAY_S: Final = 0.05
"""``linger_s`` and ``stay_s`` for a backend that also watches Trio's epoll, where lingering delays no task."""

_RUN_DISPATCHER: trio.lowlevel.RunVar[Dispatcher | None] = trio.lowlevel.RunVar("trioquorum poller", None)
_HAS_IDLE_WAITS: trio.lowlevel.RunVar[bool] = trio.lowlevel.RunVar("trioquorum idle waits", False)


class _SharedPoll:
    """A dispatcher private to a group of tasks. ``rounds`` is set while any of them is polling."""

    rounds: Dispatcher | None = None


_PRIVATE_POLL: ContextVar[_SharedPoll | None] = ContextVar("trioquorum own poller", default=None)


def use_private_poller() -> None:
    """Give this task and its descendants a dispatcher of their own, separate from the rest of this Trio run.

    Simulated processes use this. Their dispatcher never lingers, since real time must not affect virtual time.
    """
    _PRIVATE_POLL.set(_SharedPoll())


async def run_with_idle_waits(main: Callable[[], Awaitable[object]]) -> None:
    """Run ``main``, the root task of a server process, and let the poller spend that process's idle time."""
    _HAS_IDLE_WAITS.set(True)
    await main()


def _private_dispatcher(own: _SharedPoll) -> Dispatcher:
    if own.rounds is None:
        own.rounds = _without_lingering(Dispatcher())
    return own.rounds


def _without_lingering(rounds: Dispatcher) -> Dispatcher:
    rounds.hold_loop_s = rounds.stay_s = rounds.linger_s = 0.0
    rounds.round_s = math.inf
    return rounds


def _shared_dispatcher() -> Dispatcher:
    rounds = _RUN_DISPATCHER.get()
    if rounds is None:
        rounds = Dispatcher()
        if isinstance(rounds.epoll, NestedEpoll):
            rounds.linger_s, rounds.stay_s = LINGER_S, STAY_S
            rounds.time_to_deadline = find_deadline_reader() if _HAS_IDLE_WAITS.get() else None
        _RUN_DISPATCHER.set(rounds)
        trio.lowlevel.add_instrument(cast("trio.abc.Instrument", rounds))
    return rounds


def _noop() -> None:
    """The default ``flush``, which does nothing."""


@contextmanager
def polled_sockets(flush: Callable[[], None] = _noop) -> Iterator[PolledSockets]:
    """Yield a ``PolledSockets`` for the current task, and unregister all its descriptors on exit.

    ``flush`` runs at the end of every round in which one of them was ready. Tasks that pass the same ``flush`` share
    one call.
    """
    own = _PRIVATE_POLL.get()
    rounds = _shared_dispatcher() if own is None else _private_dispatcher(own)
    polled = PolledSockets(rounds, flush)
    rounds.tasks[polled] = None
    try:
        yield polled
    finally:
        rounds.leave(polled)
        if not rounds.tasks:
            rounds.epoll.close()
            if own is not None:
                own.rounds = None
            else:
                trio.lowlevel.remove_instrument(cast("trio.abc.Instrument", rounds))
                _RUN_DISPATCHER.set(None)


@contextmanager
def polled_wakeup(wakeup: Wakeup) -> Iterator[PolledSockets]:
    """Like ``polled_sockets``, for a task that polls only ``wakeup``. A simulated one gets a dispatcher of its own."""
    if isinstance(wakeup, SimulatedWakeup):
        rounds = _without_lingering(Dispatcher(SimulatedPoll(wakeup)))
        yield PolledSockets(rounds, _noop)
    else:
        with polled_sockets() as polled:
            yield polled


async def run(polled: PolledSockets) -> None:
    """Dispatch the callbacks of ``polled`` until ``PolledSockets.stop``, an error or cancellation."""
    rounds = polled.rounds
    polled.active = True
    try:
        while True:
            if rounds.driver is None:
                await _drive(polled)
            else:
                await _park(polled)
            if not polled.active:
                break
    finally:
        polled.active = False
        rounds.wake_next_driver()
        error, polled.error = polled.error, None
        if error is not None:
            # Raise even if cancelled meanwhile: the error must not be lost.
            raise error


async def _park(polled: PolledSockets) -> None:
    """Wait until the driver role is vacant or ``polled`` is stopped."""

    def abort(_: object) -> trio.lowlevel.Abort:
        polled.active, polled.task = False, None
        return trio.lowlevel.Abort.SUCCEEDED

    polled.task = trio.lowlevel.current_task()
    await trio.lowlevel.wait_task_rescheduled(abort)


async def _drive(polled: PolledSockets) -> None:
    """Act as the driver for the sockets of all tasks, as long as ``polled`` is active."""
    rounds = polled.rounds
    rounds.driver = polled
    try:
        with trio.CancelScope() as rounds.driving:
            async with readiness_waiter(rounds.epoll) as ready:
                rounds.cancel_status = cancel_status()
                if rounds.time_to_deadline is not None:
                    # A new dispatcher does not know which tasks are runnable, so they must run before it waits.
                    await trio.lowlevel.checkpoint()
                while True:
                    if rounds.again:
                        await trio.lowlevel.checkpoint()
                    elif rounds.reentry_turns:
                        rounds.reentry_turns -= 1
                        await trio.lowlevel.checkpoint()
                    elif rounds.due:
                        with trio.move_on_at(rounds.next_due()):
                            await ready()
                    else:
                        await ready()
                    rounds.run_rounds()
                    if not polled.active:
                        break
    finally:
        rounds.driver = None
