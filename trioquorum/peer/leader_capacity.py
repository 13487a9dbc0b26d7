"""Hands the leadership over when only the leader lacks memory or disk space (quorum-protocol §22).

Such a leader refuses writes that the other voters could accept. It asks its followers for their capacity, and hands
over if those that have some are a quorum by themselves: the data will grow beyond what this peer can hold, so the
ensemble must not depend on it. A follower that reports nothing, such as an older version, does not count.

Leadership does not oscillate, because a follower reports capacity only with a margin above the level at which it would
refuse writes.
"""

from contextlib import suppress
from typing import Final

import trio

from trioquorum.errors import NotHandedOver
from trioquorum.events import LeaderLacksCapacity
from trioquorum.peer.context import PeerContext
from trioquorum.peer.handover import HandoverDriver
from trioquorum.polling.timers import SharedTimer
from trioquorum.zab.leader import Leader

BACKOFF_TICKS_MAX: Final = 8
"""The longest interval between two queries, each of which costs every follower a test write."""


async def hand_over_when_full(
    context: PeerContext, machine: Leader, driver: HandoverDriver, timer: SharedTimer
) -> None:
    """Hand over whenever this leader is short of memory or disk space and a quorum is not. Runs until cancelled."""

    def is_due() -> bool:
        return bool(_shortage(context)) and not driver.in_progress

    ticks = 0.5
    while True:
        await trio.sleep(ticks * context.config.tick_time_ms / 1000)
        if not is_due():
            ticks = 0.5
            await timer.wait_until(is_due)
        ticks = min(2 * ticks, BACKOFF_TICKS_MAX)
        able = await driver.followers_with_capacity()
        config, resource = machine.config, _shortage(context)
        voters = [sid for sid in able if config.can_lead(sid)]
        if resource and voters and config.contains_quorum(able):
            successor = max(voters, key=lambda sid: (machine.acked(sid), sid))
            context.events.emit(LeaderLacksCapacity(resource=resource, successor=successor))
            with suppress(NotHandedOver):
                await driver.hand_over(successor, leaves=False)


def _shortage(context: PeerContext) -> str:
    """Return the resource for whose lack this peer refuses writes, or an empty string."""
    return "disk space" if context.disk_space.nearly_full else "memory" if context.options.growth.closed else ""
