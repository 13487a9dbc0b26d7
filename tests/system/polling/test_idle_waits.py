"""A server process waits in the poller while it is idle, and everything that would wake Trio's loop ends that wait.

A wait that misses its cause lasts until the test's own timeout, because no other timer is set.
"""

import os
import select
import signal
import socket
import threading
import time
from contextlib import suppress
from operator import attrgetter
from pathlib import Path

import pytest
import trio

from tests.kit.launcher import HOST, WITHIN_S, Server, four_letter, free_ports, serve_command, wait_until
from trioquorum.system.polling import backends, dispatch
from trioquorum.system.polling.poller import polled_sockets, run, run_with_idle_waits

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.timeout(2 * WITHIN_S),
    pytest.mark.skipif(not hasattr(select, "epoll"), reason="not applicable: this system has no epoll"),
]

needs_proc = pytest.mark.skipif(
    not Path("/proc/self/syscall").exists(), reason="not applicable: this system does not show where a thread waits"
)

PAUSE_S = 2 * dispatch.IDLE_S


class Scene(trio.abc.Instrument):
    """A driver task with one polled socket, a thread that acts from outside, and a count of Trio's turns."""

    def __init__(self):
        self.here, self.there = socket.socketpair()
        self.turns = 0
        self.done = trio.Event()
        self.driver_scope = trio.CancelScope()
        self._calls = []
        self._handled = threading.Semaphore(0)

    def before_io_wait(self, _timeout):
        self.turns += 1

    async def drive(self, task_status=trio.TASK_STATUS_IGNORED):
        with self.driver_scope, polled_sockets() as self.polled:
            self.polled.add(self.here.fileno(), select.POLLIN, self._on_ready)
            task_status.started()
            await run(self.polled)
        self.done.set()

    def _on_ready(self, _mask):
        self.here.recv(1)
        self._calls.pop(0)()
        self._handled.release()

    def call_in_round(self, call=lambda: None):
        """Make the poller run ``call``, and wait for that. Only the thread may call this method."""
        self._calls.append(call)
        self.there.send(b"x")
        assert self._handled.acquire(timeout=WITHIN_S)

    def play(self, outside, *tasks, runner=run_with_idle_waits):
        """Run the driver, ``tasks`` and the thread ``outside``, until ``done`` is set."""

        async def main():
            self.token = trio.lowlevel.current_trio_token()
            with trio.fail_after(WITHIN_S / 4):
                async with trio.open_nursery() as self.nursery:
                    await self.nursery.start(self.drive)
                    for task in tasks:
                        self.nursery.start_soon(task)
                    await trio.sleep(PAUSE_S)
                    thread.start()
                    await self.done.wait()
                    await trio.lowlevel.checkpoint()
                    self.nursery.cancel_scope.cancel()

        thread = threading.Thread(target=outside)
        trio.run(runner, main, instruments=[self])
        thread.join()


@pytest.fixture
def scene():
    made = Scene()
    with made.here, made.there:
        yield made


async def run_embedded(main):
    await main()


def count_turns_of_paused_events(scene, runner):
    seen = []

    def outside():
        for _ in range(5):
            scene.call_in_round(lambda: seen.append(scene.turns))
            time.sleep(PAUSE_S)
        scene.call_in_round(scene.done.set)

    scene.play(outside, runner=runner)
    return seen[-1] - seen[1]


def test_paused_events_need_no_turn_of_the_loop(scene):
    assert count_turns_of_paused_events(scene, run_with_idle_waits) == 0


def test_embedded_server_leaves_its_idle_time_to_the_loop(scene):
    assert count_turns_of_paused_events(scene, run_embedded) >= 3


def test_server_waits_in_the_loop_if_trio_has_other_internals(scene, monkeypatch):
    monkeypatch.setattr(backends, "_TRIOS_NEXT_DEADLINE", attrgetter("nowhere"))
    assert count_turns_of_paused_events(scene, run_with_idle_waits) >= 3


@needs_proc
def test_poller_waits_again_after_a_timer(scene):
    """Otherwise a rare request would always find the process in Trio's loop, because a timer has fired since."""
    main_thread = threading.get_native_id()
    fired = threading.Event()

    async def fire():
        await trio.sleep(PAUSE_S)
        await trio.lowlevel.checkpoint()
        fired.set()

    def is_in_poller():
        return scene.here.fileno() in list_awaited_descriptors(os.getpid(), main_thread)

    def outside():
        scene.call_in_round()
        wait_until("the idle wait", is_in_poller)
        time.sleep(PAUSE_S)
        scene.call_in_round(lambda: scene.nursery.start_soon(fire))
        assert fired.wait(WITHIN_S)
        wait_until("the next idle wait", is_in_poller, WITHIN_S / 4)
        scene.call_in_round(scene.done.set)

    scene.play(outside)


CAUSES = ["event", "new task", "earlier deadline", "poller timer", "stop", "cancel", "thread", "task I/O", "signal"]


@pytest.mark.sampled(9)
@pytest.mark.parametrize("rounds_before", [1, 3 * dispatch.LINGER_AFTER_ROUNDS], ids=["quiet", "lingering"])
@pytest.mark.parametrize("cause", CAUSES)
def test_idle_wait_ends_when_trio_has_work(scene, cause, rounds_before):
    sleeping = trio.CancelScope()
    readable, writable = socket.socketpair()

    async def finish():
        scene.done.set()

    async def wait_for_cause():
        with sleeping, trio.open_signal_receiver(signal.SIGUSR1) as signals:
            if cause == "signal":
                await anext(signals)
            else:
                await trio.lowlevel.wait_readable(readable)
        await finish()

    in_round = {
        "event": scene.done.set,
        "new task": lambda: scene.nursery.start_soon(finish),
        "earlier deadline": lambda: setattr(sleeping, "relative_deadline", PAUSE_S),
        "poller timer": lambda: scene.polled.call_within(PAUSE_S, scene.done.set),
        "stop": lambda: scene.polled.stop(),  # noqa: PLW0108 - it does not exist yet
        "cancel": scene.driver_scope.cancel,
    }
    from_outside = {
        "thread": lambda: scene.token.run_sync_soon(scene.done.set),
        "task I/O": lambda: writable.send(b"x"),
        "signal": lambda: os.kill(os.getpid(), signal.SIGUSR1),
    }

    def outside():
        for _ in range(rounds_before):
            scene.call_in_round()
        if cause in in_round:
            scene.call_in_round(in_round[cause])
        else:
            time.sleep(PAUSE_S)
            from_outside[cause]()

    with readable, writable:
        scene.play(outside, wait_for_cause)
    assert scene.done.is_set()


@pytest.mark.parametrize("end", ["stop", "cancel"])
def test_poller_timer_can_end_the_driver(scene, end):
    def set_timer():
        scene.polled.call_within(0, scene.polled.stop if end == "stop" else scene.driver_scope.cancel)

    scene.play(lambda: scene.call_in_round(set_timer))
    assert scene.done.is_set()


def test_callback_with_work_left_is_called_again(scene):
    def ask_again():
        scene.polled.remove(fd := scene.here.fileno())
        scene.polled.add(fd, select.POLLIN, lambda _: scene.polled.stop())
        scene.polled.again(fd)

    scene.play(lambda: scene.call_in_round(ask_again))
    assert scene.done.is_set()


def test_steady_events_do_not_starve_the_io_of_tasks(scene):
    readable, writable = socket.socketpair()

    async def read():
        await trio.lowlevel.wait_readable(readable)
        scene.done.set()

    def repeat():
        scene._calls.append(repeat)
        scene.there.send(b"x")

    def outside():
        scene.call_in_round(repeat)
        time.sleep(PAUSE_S)
        writable.send(b"x")

    with readable, writable:
        scene.play(outside, read)
    assert scene.done.is_set()


def test_steady_events_return_to_the_loop_regularly(scene):
    """A poll reports at most 1,023 descriptors, so with thousands of busy clients most polls miss the I/O of tasks."""
    turns_seen = set()

    def repeat():
        turns_seen.add(scene.turns)
        if len(turns_seen) > 3:
            scene.done.set()
        else:
            scene._calls.append(repeat)
            scene.there.send(b"x")

    scene.play(lambda: scene.call_in_round(repeat))
    assert scene.done.is_set()


@pytest.mark.parametrize("repetition", range(10))  # Trio orders the tasks of a turn at random.
def test_new_poller_lets_a_task_run_that_was_already_runnable(scene, repetition):
    del repetition

    async def drive():
        nursery.start_soon(finish)
        await scene.drive()

    async def finish():
        scene.driver_scope.cancel()

    async def main():
        nonlocal nursery
        with trio.fail_after(WITHIN_S / 4):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(drive)

    nursery = None
    scene._calls.append(lambda: None)
    scene.there.send(b"x")
    trio.run(run_with_idle_waits, main)
    assert scene.done.is_set()


@needs_proc
@pytest.mark.slow
def test_idle_server_waits_for_its_clients_directly(tmp_path):
    (port,) = free_ports(1)
    server = Server(tmp_path / "log", port)
    server.launch(serve_command("--data-dir", tmp_path / "data", "--client", f"tcp://{HOST}:{port}"))
    try:
        server.wait_serving()
        pid = server.process.pid
        tasks_epoll = min(fd for fd in range(100) if "eventpoll" in os.path.realpath(f"/proc/{pid}/fd/{fd}"))

        def is_in_poller():
            """Only the poller's epoll contains Trio's, which was created first."""
            four_letter(port, "srvr", WITHIN_S)
            time.sleep(PAUSE_S)
            return tasks_epoll in list_awaited_descriptors(pid, pid)

        wait_until("the idle wait", is_in_poller)
    finally:
        server.kill()


def list_awaited_descriptors(pid, thread):
    """Return the descriptors of the epoll in which a thread is blocked, or none if it does something else."""
    _, *arguments = Path(f"/proc/{pid}/task/{thread}/syscall").read_text().split()
    with suppress(IndexError, FileNotFoundError):
        lines = Path(f"/proc/{pid}/fdinfo/{int(arguments[0], 16)}").read_text().splitlines()
        return [int(line.split()[1]) for line in lines if line.startswith("tfd:")]
    return []
