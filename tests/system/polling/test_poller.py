"""One epoll for many tasks: callbacks, the end of a round, error attribution, and which tasks continue."""

import select
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from operator import attrgetter
from pathlib import Path

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.kit.launcher import WITHIN_S
from trioquorum.system.polling import backends
from trioquorum.system.polling.dispatch import PolledSockets
from trioquorum.system.polling.poller import polled_sockets, run

pytestmark = pytest.mark.realtime

needs_epoll = pytest.mark.skipif(not hasattr(select, "epoll"), reason="not applicable: this system has no epoll")


class Pipe:
    """A socket pair; data sent from ``there`` makes ``here`` readable."""

    def __init__(self) -> None:
        self.here, self.there = socket.socketpair()
        self.fd = self.here.fileno()

    def send(self) -> None:
        self.there.send(b"x")

    def take(self) -> None:
        self.here.recv(100)


@pytest.fixture
def pipes() -> Iterator[list[Pipe]]:
    made = [Pipe(), Pipe(), Pipe()]
    yield made
    for pipe in made:
        pipe.here.close()
        pipe.there.close()


class Owner:
    """A task with one pipe among the polled sockets."""

    def __init__(self, pipe: Pipe, said: list[str], name: str, flush: Callable[[], None] | None = None) -> None:
        self.pipe = pipe
        self.scope = trio.CancelScope()
        self.ended = ""
        self.action: Callable[[], None] = lambda: None
        self.polled: PolledSockets
        self._said = said
        self._name = name
        self._flush = flush or (lambda: said.append(f"{name} flushes"))

    async def run(self) -> None:
        try:
            with self.scope, polled_sockets(self._flush) as self.polled:
                self.polled.add(self.pipe.fd, select.POLLIN, self._ready)
                await run(self.polled)
                self.ended = "stopped"
            self.ended = self.ended or "cancelled"
        except ValueError as error:
            self.ended = str(error)

    def _ready(self, mask: int) -> None:
        del mask
        self.pipe.take()
        self._said.append(self._name)
        self.action()


def fail() -> None:
    raise ValueError("broken")


async def test_shared_flush_runs_once_per_round(nursery: trio.Nursery, pipes: list[Pipe]) -> None:
    said: list[str] = []

    def flush() -> None:
        said.append("flush")

    owners = [Owner(pipe, said, name, flush) for pipe, name in zip(pipes, "abc", strict=True)]
    for owner in owners:
        nursery.start_soon(owner.run)
    await wait_all_tasks_blocked()
    pipes[0].send()
    pipes[1].send()
    await wait_all_tasks_blocked(0.01)
    assert sorted(said[:2]) == ["a", "b"]
    assert said[2:] == ["flush"]
    nursery.cancel_scope.cancel()


@pytest.mark.parametrize("first", [0, 1], ids=["who drives", "who is parked"])
async def test_callback_error_affects_only_its_owner(nursery: trio.Nursery, pipes: list[Pipe], first: int) -> None:
    said: list[str] = []
    owners = [Owner(pipe, said, name) for pipe, name in zip(pipes, "abc", strict=True)]
    for owner in owners:
        nursery.start_soon(owner.run)
        await wait_all_tasks_blocked()
    failing, other = owners[first], owners[1 - first]
    failing.action = fail
    failing.pipe.send()
    await wait_all_tasks_blocked(0.01)
    assert failing.ended == "broken"
    # What came up before the error leaves all the same.
    assert said[1].endswith("flushes")
    del said[:]
    failing.pipe.send()
    other.pipe.send()
    await wait_all_tasks_blocked(0.01)
    assert len(said) == 2
    assert not other.ended
    nursery.cancel_scope.cancel()


@pytest.mark.parametrize("first", [0, 1], ids=["who drives", "who is parked"])
async def test_cancelled_owner_gets_no_callbacks(nursery: trio.Nursery, pipes: list[Pipe], first: int) -> None:
    said: list[str] = []
    owners = [Owner(pipe, said, name) for pipe, name in zip(pipes, "abc", strict=True)]
    for owner in owners:
        nursery.start_soon(owner.run)
        await wait_all_tasks_blocked()
    cancelled, other = owners[first], owners[1 - first]
    cancelled.scope.cancel()
    cancelled.pipe.send()
    other.pipe.send()
    await wait_all_tasks_blocked(0.01)
    assert cancelled.ended == "cancelled"
    assert [word for word in said if "flushes" not in word] == ["ab"[1 - first]]
    nursery.cancel_scope.cancel()


async def test_owner_cancelled_mid_round_is_skipped(nursery: trio.Nursery, pipes: list[Pipe]) -> None:
    said: list[str] = []
    a, b, c = (Owner(pipe, said, name, said.clear) for pipe, name in zip(pipes, "abc", strict=True))
    called: list[str] = []
    for owner in (c, a, b):  # c drives
        nursery.start_soon(owner.run)
        await wait_all_tasks_blocked()

    def cancel_other() -> None:
        called.append("a")
        b.scope.cancel()

    a.action = cancel_other
    b.action = lambda: called.append("b")
    a.pipe.send()  # what was ready first is called back first
    b.pipe.send()
    await wait_all_tasks_blocked(0.01)
    assert called == ["a"]
    assert b.ended == "cancelled"
    nursery.cancel_scope.cancel()


@pytest.mark.parametrize("place", [0, 1], ids=["who drives", "who is parked"])
async def test_polling_can_be_stopped_by_any_task(nursery: trio.Nursery, pipes: list[Pipe], place: int) -> None:
    said: list[str] = []
    owners = [Owner(pipe, said, name) for pipe, name in zip(pipes, "abc", strict=True)]
    for owner in owners:
        nursery.start_soon(owner.run)
        await wait_all_tasks_blocked()
    owners[place].polled.stop()
    owners[place].pipe.send()
    owners[1 - place].pipe.send()
    await wait_all_tasks_blocked(0.01)
    assert owners[place].ended == "stopped"
    assert said[0] == "ab"[1 - place]
    assert len(said) == 2
    nursery.cancel_scope.cancel()


@pytest.mark.parametrize("place", [0, 1], ids=["who drives", "who is parked"])
async def test_stopped_owner_receives_flush_error(nursery: trio.Nursery, pipes: list[Pipe], place: int) -> None:
    owners = [Owner(pipe, [], "a", fail) for pipe in pipes]
    for owner in owners:
        nursery.start_soon(owner.run)
        await wait_all_tasks_blocked()
    owners[place].action = owners[place].polled.stop
    owners[place].pipe.send()
    await wait_all_tasks_blocked(0.01)
    assert [owner.ended for owner in owners] == ["broken" if at == place else "" for at in range(3)]
    nursery.cancel_scope.cancel()


async def test_polling_continues_if_next_driver_is_stopped(nursery: trio.Nursery, pipes: list[Pipe]) -> None:
    said: list[str] = []
    owners = [Owner(pipe, said, name) for pipe, name in zip(pipes, "abc", strict=True)]
    for owner in owners:
        nursery.start_soon(owner.run)
        await wait_all_tasks_blocked()

    owners[0].action = owners[0].polled.stop
    owners[0].pipe.send()
    while not owners[0].ended:
        await trio.lowlevel.checkpoint()
    owners[1].polled.stop()
    await wait_all_tasks_blocked()
    owners[2].pipe.send()
    await wait_all_tasks_blocked(0.01)
    assert "c" in said
    nursery.cancel_scope.cancel()


async def test_error_is_raised_in_cancelled_owner(nursery: trio.Nursery, pipes: list[Pipe]) -> None:
    said: list[str] = []
    driver, owner = Owner(pipes[0], said, "driver"), Owner(pipes[1], said, "owner", fail)
    for each in (driver, owner):
        nursery.start_soon(each.run)
        await wait_all_tasks_blocked()
    owner.action = owner.scope.cancel
    owner.pipe.send()
    await wait_all_tasks_blocked(0.01)
    assert owner.ended == "broken"
    nursery.cancel_scope.cancel()


async def test_rescheduled_callback_does_not_starve_others(nursery: trio.Nursery, pipes: list[Pipe]) -> None:
    said: list[str] = []
    greedy, other = Owner(pipes[0], said, "greedy"), Owner(pipes[1], said, "other")
    left = 1000

    def more() -> None:
        nonlocal left
        left -= 1
        if left == 990:
            pipes[1].send()
        if left:
            pipes[0].there.send(b"x")  # or taking would fail
            greedy.polled.again(greedy.pipe.fd)

    greedy.action = more
    for owner in (greedy, other):
        nursery.start_soon(owner.run)
        await wait_all_tasks_blocked()
    pipes[0].send()
    with trio.fail_after(WITHIN_S):
        while left:
            await trio.sleep(0.001)
    assert said.count("greedy") == 1000
    assert [word for word in said if "flushes" not in word].index("other") <= 12
    nursery.cancel_scope.cancel()


async def test_again_calls_back_without_readiness(nursery: trio.Nursery, pipes: list[Pipe]) -> None:
    calls: list[int] = []
    with polled_sockets() as polled:

        def ready(mask: int) -> None:
            calls.append(mask)
            if mask:
                pipes[0].take()
            if len(calls) < 3:
                polled.again(pipes[0].fd)
            else:
                polled.stop()

        polled.add(pipes[0].fd, select.POLLIN, ready)
        pipes[0].send()
        await run(polled)
    assert calls == [select.POLLIN, 0, 0]
    nursery.cancel_scope.cancel()


async def test_at_end_runs_after_flush_or_immediately_outside_round(nursery: trio.Nursery, pipes: list[Pipe]) -> None:
    said: list[str] = []

    def end() -> None:
        said.append("end")

    def flush() -> None:
        said.append("flush")
        owner.polled.at_end(end)

    owner = Owner(pipes[0], said, "a", flush)
    owner.action = lambda: owner.polled.at_end(end)
    nursery.start_soon(owner.run)
    await wait_all_tasks_blocked()
    pipes[0].send()
    await wait_all_tasks_blocked(0.01)
    assert said == ["a", "flush", "end"]
    owner.polled.at_end(end)
    assert said[3:] == ["end"]
    owner.polled.at_end(fail)
    await wait_all_tasks_blocked()
    assert owner.ended == "broken"


async def test_always_ready_socket_does_not_starve_tasks(nursery: trio.Nursery, pipes: list[Pipe]) -> None:
    calls = 0

    def ready(mask: int) -> None:
        nonlocal calls
        calls += mask

    async def busy() -> None:
        with polled_sockets() as polled:
            polled.add(pipes[0].fd, select.POLLIN, ready)
            await run(polled)

    pipes[0].send()
    nursery.start_soon(busy)
    with trio.fail_after(WITHIN_S):
        for _ in range(50):
            await trio.lowlevel.checkpoint()
    assert calls > 50
    nursery.cancel_scope.cancel()


async def test_linger_does_not_delay_runnable_task(nursery: trio.Nursery, pipes: list[Pipe]) -> None:
    event = trio.Event()
    owner = Owner(pipes[0], [], "a")
    owner.action = event.set
    nursery.start_soon(owner.run)
    await wait_all_tasks_blocked()
    owner.polled.rounds.linger_s, owner.polled.rounds.linger_after_rounds = 2 * WITHIN_S, 0
    pipes[0].send()
    began = trio.current_time()
    await event.wait()
    assert trio.current_time() - began < WITHIN_S
    # Nor is a timer: the next one is nearer than that.
    with trio.move_on_after(0.01):
        owner.action = lambda: None
        pipes[0].send()
        await trio.sleep_forever()
    assert trio.current_time() - began < WITHIN_S
    nursery.cancel_scope.cancel()


@needs_epoll
@pytest.mark.parametrize("busy", ["not", "by the next round", "by calls again"])
async def test_poller_yields_when_trio_descriptor_is_ready(nursery: trio.Nursery, pipes: list[Pipe], busy: str) -> None:
    owner = Owner(pipes[0], [], "a")

    def go_on() -> None:
        if busy != "not":
            pipes[0].send()
        if busy == "by calls again":
            owner.polled.again(pipes[0].fd)

    nursery.start_soon(owner.run)
    await wait_all_tasks_blocked()
    rounds = owner.polled.rounds
    rounds.linger_s = rounds.stay_s = 2 * WITHIN_S
    rounds.linger_after_rounds = 0
    # Later, when the rounds have long begun to linger, or always find something to do.
    owner.action = go_on
    later = await trio.lowlevel.open_process(["sleep", "0.05"], stdout=subprocess.PIPE)
    pipes[0].send()
    began = time.perf_counter()
    assert await later.stdout.receive_some() == b""
    assert time.perf_counter() - began < WITHIN_S
    await later.wait()
    owner.action = lambda: None
    nursery.cancel_scope.cancel()


async def test_poller_falls_back_without_trio_epoll(
    nursery: trio.Nursery, pipes: list[Pipe], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backends, "_TRIOS_EPOLL", attrgetter("nowhere"))
    said: list[str] = []
    owner = Owner(pipes[0], said, "a")
    nursery.start_soon(owner.run)
    await wait_all_tasks_blocked()
    assert not isinstance(owner.polled.rounds.epoll, backends.NestedEpoll)
    pipes[0].send()
    await wait_all_tasks_blocked(0.01)
    assert said == ["a", "a flushes"]
    nursery.cancel_scope.cancel()


class Turns(trio.abc.Instrument):
    """Counts the iterations of Trio's event loop."""

    count = 0

    def before_io_wait(self, timeout: float) -> None:
        del timeout
        self.count += 1


async def test_prompt_replies_are_handled_without_yielding(nursery: trio.Nursery, pipes: list[Pipe]) -> None:
    """An immediate reply from another thread is handled in the same event loop iteration."""
    count = 0

    def echo() -> None:
        while pipes[0].there.recv(1) != b"e":
            pipes[0].there.send(b"x")

    def answer() -> None:
        nonlocal count
        count += 1
        pipes[0].here.send(b"q" if count < 100 else b"e")
        if count == 100:
            owner.polled.stop()

    owner = Owner(pipes[0], [], "a")
    owner.action = answer
    nursery.start_soon(trio.to_thread.run_sync, echo)
    await wait_all_tasks_blocked(0.01)
    nursery.start_soon(owner.run)
    await wait_all_tasks_blocked(0.01)
    owner.polled.rounds.linger_s = owner.polled.rounds.hold_loop_s = 5.0
    owner.polled.rounds.linger_after_rounds = 0
    turns = Turns()
    trio.lowlevel.add_instrument(turns)
    pipes[0].send()
    await wait_all_tasks_blocked(0.05)
    trio.lowlevel.remove_instrument(turns)
    assert count == 100
    assert turns.count < 10


async def test_no_descriptor_leak(pipes: list[Pipe]) -> None:
    before = set(Path("/proc/self/fd").iterdir())
    for _ in range(2):
        with polled_sockets() as polled:
            polled.add(pipes[0].fd, select.POLLIN, lambda _: polled.stop())
            with trio.move_on_after(0.01):
                await run(polled)
            pipes[0].send()
            await run(polled)
            polled.modify(pipes[0].fd, 0)
            with trio.move_on_after(0.01) as scope:
                await run(polled)
            assert scope.cancelled_caught
            polled.remove(pipes[0].fd)
        pipes[0].take()
    assert set(Path("/proc/self/fd").iterdir()) == before


@pytest.mark.parametrize("from_a_round", [True, False])
async def test_timer_fires_without_ready_sockets(nursery: trio.Nursery, pipes: list[Pipe], from_a_round: bool) -> None:
    said: list[str] = []
    owner = Owner(pipes[0], said, "a")
    nursery.start_soon(owner.run)
    await wait_all_tasks_blocked()
    called = trio.Event()
    forgotten = trio.Event()

    def ask() -> None:
        owner.polled.call_within(0.01, called.set)
        owner.polled.call_within(0.01, forgotten.set)
        owner.polled.forget(forgotten.set)

    if from_a_round:
        owner.action = ask
        pipes[0].send()
    else:
        ask()
    with trio.fail_after(5):
        await called.wait()
    await trio.sleep(0.02)
    assert not forgotten.is_set()
    assert owner.polled.rounds.due == {}
    pipes[0].send()
    await wait_all_tasks_blocked(0.01)
    assert said[-2:] == ["a", "a flushes"]
    nursery.cancel_scope.cancel()


async def test_long_round_defers_clients_fairly_but_not_peer_links(nursery: trio.Nursery, pipes: list[Pipe]) -> None:
    said: list[str] = []
    owners = [Owner(pipe, said, name, lambda: None) for pipe, name in zip(pipes, "ab-", strict=True)]
    for owner in owners:
        nursery.start_soon(owner.run)
    await wait_all_tasks_blocked()
    done = trio.Event()
    for owner in owners:
        owner.polled.deferrable = owner is not owners[2]
        owner.action = lambda owner=owner: owner.pipe.send() if len(said) < 12 else done.set()
        owner.pipe.send()
    owners[0].polled.rounds.round_s = -1.0  # Every round is overdue after its first client.
    await done.wait()
    order = "".join(said[:12])
    assert order.count("-") == 6
    assert order.replace("-", "") in ("ababab", "bababa")
    nursery.cancel_scope.cancel()
