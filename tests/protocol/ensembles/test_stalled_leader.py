"""A process that stalls just as its leader starts to serve, as when it resumes many connections or collects garbage."""

import pytest
import trio

from trioquorum.config import Settings
from trioquorum.events import Established, StateChanged
from trioquorum.testing import open_ensemble
from trioquorum.testing.seeded import run
from trioquorum_transports.memory import MemoryNetwork

TICK_S, SYNC_LIMIT_TICKS = 1, 5
STEPS = range(0, 24, 4)
"""Counted from the leader's start. They cover the turns of the event loop until the followers are sent UPTODATE."""


class Stall(trio.abc.Instrument):
    """Advances the clock by a tick after a number of task steps, and then calls ``then``."""

    def __init__(self, steps, then):
        self.steps, self.then = steps, then

    def after_task_step(self, task):
        self.steps -= 1
        if self.steps == -1:
            trio.lowlevel.current_clock().jump(TICK_S)
            self.then()


async def list_role_changes(voters, steps, *, followers_fail):
    """Return the roles that the first leader takes after a stall, until a heartbeat after syncLimit."""
    settings = Settings(tick_time_ms=TICK_S * 1000, sync_limit_ticks=SYNC_LIMIT_TICKS)
    leaders, roles = [], []
    async with open_ensemble(MemoryNetwork(), peers=voters, settings=settings) as ensemble:

        def isolate_leader():
            if followers_fail:
                ensemble.partition(leaders, set(ensemble.peers) - set(leaders))

        def on_event(peer, event):
            if isinstance(event, Established) and event.role == "leader" and not leaders:
                leaders.append(peer)
                trio.lowlevel.add_instrument(Stall(steps, isolate_leader))
            elif isinstance(event, StateChanged) and peer in leaders:
                roles.append(event.new)

        ensemble.subscribe(on_event)
        await ensemble.wait_until(lambda: leaders)
        await trio.sleep((SYNC_LIMIT_TICKS + 2) * TICK_S)
        return list(roles)


@pytest.mark.slow
@pytest.mark.parametrize("steps", STEPS)
@pytest.mark.parametrize("voters", [2, 3, 5])
def test_leader_keeps_its_role_after_a_stall_below_sync_limit(voters, steps):
    for seed in range(3):
        assert run(seed, lambda: list_role_changes(voters, steps, followers_fail=False)) == []


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("steps", STEPS)
def test_leader_steps_down_if_it_lost_its_followers_during_the_stall(steps):
    assert run(0, lambda: list_role_changes(3, steps, followers_fail=True)) == ["looking"]
