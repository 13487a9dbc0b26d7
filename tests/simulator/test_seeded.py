"""Seeded runs are reproducible, and nodes can be paused."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio
import trio._core._run as scheduler
from trio.testing import MockClock

from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.simulation import simulate
from trioquorum.testing import seeded
from trioquorum_transports.memory_pipes import ScopedSleeper


@pytest.fixture
def _seeded_scheduler():
    """Disable the suite's own seeding, so that these tests start from an unmodified Trio."""


async def _order(tasks: int) -> list[int]:
    order: list[int] = []

    async def step(number: int) -> None:
        for _ in range(5):
            await trio.sleep(1)
            order.append(number)

    async with trio.open_nursery() as nursery:
        for number in range(tasks):
            nursery.start_soon(step, number)
    return order


def test_seed_determines_schedule() -> None:
    assert seeded.run(1, _order, 6) == seeded.run(1, _order, 6)
    assert seeded.run(1, _order, 6) != seeded.run(2, _order, 6)


@pytest.mark.parametrize(
    "other_run",
    [
        pytest.param(lambda: trio.run(_order, 6, clock=MockClock(autojump_threshold=0)), id="trio.run"),
        pytest.param(lambda: trio.run(trio.sleep, 0.001), id="real time"),
        pytest.param(lambda: seeded.run(2, _order, 6), id="seeded run"),
    ],
)
def test_run_in_another_thread_does_not_change_schedule(other_run) -> None:
    async def main(disturb):
        with ThreadPoolExecutor() as pool:
            pool.submit(disturb).result()
        return await _order(6), seeded.schedule().steps

    assert seeded.run(1, main, other_run) == seeded.run(1, main, int)


def test_overlapping_runs_keep_their_schedules_and_restore_trio() -> None:
    """The first run ends while the second is in progress, so the runs are not nested."""
    second_began, first_ended = threading.Event(), threading.Event()

    async def first(pool):
        pending = pool.submit(seeded.run, 2, second)
        assert second_began.wait(30)
        return await _order(6), pending

    async def second():
        second_began.set()
        assert first_ended.wait(30)
        return await _order(6)

    before = scheduler._ALLOW_DETERMINISTIC_SCHEDULING, scheduler._r, trio._timeouts.sleep_until
    with ThreadPoolExecutor() as pool:
        order, pending = seeded.run(1, first, pool)
        first_ended.set()
        assert (order, pending.result()) == (seeded.run(1, _order, 6), seeded.run(2, _order, 6))
    assert (scheduler._ALLOW_DETERMINISTIC_SCHEDULING, scheduler._r, trio._timeouts.sleep_until) == before


def test_trio_scheduler_internals_are_restored() -> None:
    before = scheduler._ALLOW_DETERMINISTIC_SCHEDULING, scheduler._r
    seeded.run(1, trio.sleep, 1)
    assert (scheduler._ALLOW_DETERMINISTIC_SCHEDULING, scheduler._r) == before


def test_shuffle_matches_standard_library() -> None:
    ours, theirs = seeded.Schedule(1), random.Random("schedule/1")
    ours.now = lambda: 0.0
    for size in range(20):
        one, two = list(range(size)), list(range(size))
        ours.shuffle(one)
        theirs.shuffle(two)
        assert one == two


@pytest.mark.daily
def test_optimized_sleeps_do_not_change_schedule(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = Choice(peers=3, safety_s=5.0, workloads=("register",)).plan(4)
    cheap = simulate(plan, hashed=True)
    monkeypatch.setattr(seeded, "Sleeper", ScopedSleeper)
    monkeypatch.setattr(seeded, "_sleep_until", trio.sleep_until)
    usual = simulate(plan, hashed=True)
    assert (cheap.failure, cheap.steps, cheap.digest) == (None, usual.steps, usual.digest)


def test_instruments_receive_task_steps() -> None:
    class Coverage(trio.abc.Instrument):
        count = 0

        def before_task_step(self, task: trio.lowlevel.Task) -> None:
            self.count += 1

    async def main(steps: Coverage) -> int:
        trio.lowlevel.add_instrument(steps)
        await trio.sleep(1)
        return steps.count

    assert seeded.run(1, main, Coverage()) > 0


def test_schedule_raises_outside_seeded_run() -> None:
    async def ask() -> None:
        seeded.schedule()

    with pytest.raises(RuntimeError, match="schedule"):
        trio.run(ask)


async def _frozen() -> list[tuple[str, float]]:
    seen: list[tuple[str, float]] = []

    async def tick(node: str) -> None:
        seeded.NODE.set(node)
        with trio.move_on_after(10):
            while True:
                await trio.sleep(1)
                seen.append((node, trio.current_time()))
        seen.append((f"{node} ended", trio.current_time()))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(tick, "a")
        nursery.start_soon(tick, "b")
        await trio.sleep(2.5)
        seeded.schedule().freeze("a")
        await trio.sleep(20)
        seeded.schedule().thaw("a")
    return [(name, round(time)) for name, time in seen if name != "b"]


def test_frozen_node_does_not_run_until_thawed() -> None:
    a = [it for it in seeded.run(3, _frozen) if it[0].startswith("a")]
    assert a == [("a", 1), ("a", 2), ("a ended", 22)]


@pytest.mark.daily
def test_busy_loop_is_detected() -> None:
    async def spin() -> None:
        while True:
            await trio.lowlevel.checkpoint()

    with pytest.raises(seeded.Stuck, match="steps at 0"):
        seeded.run(1, spin)


async def _ticks_for_ever() -> None:
    while True:
        await trio.sleep(1)


@pytest.mark.parametrize("endless", [_ticks_for_ever, trio.sleep_forever])
def test_run_exceeding_time_limit_raises_stuck(endless) -> None:
    with pytest.raises(seeded.Stuck, match=r"^not over after 100 s$"):
        seeded.run(1, endless, until_s=100)


def test_stuck_error_lists_frozen_nodes() -> None:
    async def frozen_for_ever() -> None:
        seeded.NODE.set("a")
        seeded.schedule().freeze("a")
        await trio.sleep(1)

    with pytest.raises(seeded.Stuck, match=r"not over after 100 s; frozen are \['a'\]"):
        seeded.run(1, frozen_for_ever, until_s=100)


def test_run_ending_exactly_at_limit_returns() -> None:
    async def last() -> float:
        await trio.sleep(100)
        return trio.current_time()

    assert seeded.run(1, last, until_s=100) == 100
