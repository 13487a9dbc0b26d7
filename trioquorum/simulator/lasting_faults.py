"""Checks of the guarantees that must hold during a fault, before it is repaired.

Checks at the end of a run miss anything that heals by itself: a write that waits for a hung disk is answered once the
disk works again. So these checks run on an idle ensemble, with one fault that lasts until the reply arrives.
"""

from collections.abc import Collection, Iterator
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from typing import Final

import trio

from trioquorum.client import Client
from trioquorum.errors import NotHandedOver
from trioquorum.events import Event, LeaderIsFar
from trioquorum.invariants import InvariantViolation, invariant
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.testing.network import SimulatedNetwork
from trioquorum.testing.sim_disk import SimDisk

WRITES: Final = 3
"""Number of writes per check; the first is proposed before the hanging flush has begun."""

HOPS: Final = 10
"""Allowance per write: one-way trips between client, peer and leader, and as many flushes."""

DISK_PROBE_TICK_SHARE: Final = 0.4
"""Fraction of a tick: a designated leader has half a tick to probe its disk with two flushes."""

INIT_LIMIT_S_MIN: Final = 4.0
"""Below this initLimit, a peer that waits for followers that never come is indistinguishable from one that starts."""

OVERLAPPING_WRITES: Final = 10
"""Writes per follower, half a flush apart: some wait for the leader's log and are sent once it has the earlier ones."""

REQUEST_TIMEOUT_S: Final = 5.0
"""Allowance for a request that does not queue behind others."""

SLOW_TICK_SHARE: Final = 0.1
"""Delay of acknowledgements as a fraction of a tick; too small for any peer to count as slow."""


async def check(
    ensemble: MemoryEnsemble,
    network: SimulatedNetwork,
    *,
    one_way_s: float,
    flush_s: float,
    throttled: bool,
    request_max: int | None = None,
) -> None:
    """Run the checks. No progress is required while the working voters are no quorum (guarantees.md, Availability).

    Packets take ``one_way_s``, and flushes ``flush_s``. ``throttled`` servers may refuse pipelined requests.
    ``request_max`` is the plan's lowest limit on requests in flight, if it sets one.

    Raises:
        InvariantViolation: a check fails.
    """
    leader = await ensemble.wait_serving()
    voters = ensemble.peers[leader].configs[0].voters
    if not voters.issubset(ensemble.running()):
        return
    await check_restarts_are_quick(ensemble)
    if len(voters) <= 1:
        return  # The remaining checks need a follower.
    if ensemble.peers[leader].config.leader_serves and not throttled:
        await check_sync_sees_acknowledged_writes(ensemble, network, one_way_s, flush_s, request_max)
    await check_new_link_replaces_old(ensemble, network)
    await check_writes_survive_hung_disk(ensemble, WRITES * HOPS * (one_way_s + flush_s))
    if DISK_PROBE_TICK_SHARE * ensemble.peers[leader].config.tick_time_ms / 1000 > 2 * (one_way_s + flush_s):
        await check_successor_has_working_disk(ensemble)


def _is_quorum(ensemble: MemoryEnsemble, sids: Collection[int]) -> bool:
    return bool(sids) and ensemble.peers[ensemble.running()[0]].configs[0].contains_quorum(sids)


@contextmanager
def _hung_disk(ensemble: MemoryEnsemble, peer: int) -> Iterator[None]:
    """Make all flushes of the peer's disk hang for the duration of the block."""
    disk = ensemble.peers[peer].life.disk
    assert isinstance(disk, SimDisk)
    disk.faults.hangs = True
    try:
        yield
    finally:
        disk.faults.hangs = False


async def check_writes_survive_hung_disk(ensemble: MemoryEnsemble, usual_s: float) -> None:
    """Check that one hung disk, even the leader's, does not block writes, which normally take at most ``usual_s``.

    Raises:
        InvariantViolation: a write waits for the hung disk.
    """
    leader = await ensemble.wait_serving()
    voters = ensemble.peers[leader].configs[0].voters
    config = ensemble.peers[leader].config
    # After a longer wait another peer would lead, which would hide that the writes were blocked.
    soon_s = config.sync_limit_ticks * config.tick_time_ms / 2000
    if usual_s >= soon_s:
        return
    for hung in (leader, min(voters - {leader})):
        if not _is_quorum(ensemble, voters - {hung}):
            continue
        async with ensemble.client(*sorted(voters - {hung})) as client:
            with _hung_disk(ensemble, hung):
                with trio.move_on_after(soon_s) as timeout:
                    for number in range(WRITES):
                        await client.create(f"/while-{hung}-hangs-{number}")
                rule = "writes continue while a quorum of disks works"
                invariant(not timeout.cancelled_caught, rule, hangs=hung, leader=leader, within_s=soon_s)
        await ensemble.wait_serving()


async def check_successor_has_working_disk(ensemble: MemoryEnsemble) -> None:
    """Check that leadership is not handed to a peer with a hung disk, even if no write has revealed the hang.

    Raises:
        InvariantViolation: that peer became the successor, or the handover failed.
    """
    leader = await ensemble.wait_serving()
    members = ensemble.peers[leader].configs[0]
    hung = max(members.voters - {leader})
    healthy = members.voters - {hung}
    if not (members.contains_quorum(healthy) and any(map(members.weight, healthy - {leader}))):
        return  # No other voter could lead.
    with _hung_disk(ensemble, hung):
        try:
            successor = await ensemble.peers[leader].leadership.hand_over()
        except NotHandedOver as reason:
            raise InvariantViolation(f"a hung disk does not block a handover: hangs={hung} {reason}") from None
        invariant(successor != hung, "the successor of a handover has a working disk", hangs=hung, successor=successor)
    await ensemble.wait_serving()


async def check_restarts_are_quick(ensemble: MemoryEnsemble) -> None:
    """Restart each voter, starting with the leader, which hands over first, and check that each rejoins quickly.

    When a peer is back, the others' last votes may still be for it.

    Raises:
        InvariantViolation: a peer waits for something that never comes, such as followers of its own.
    """
    leader = await ensemble.wait_serving()
    config = ensemble.peers[leader].config
    init_limit_s = config.init_limit_ticks * config.tick_time_ms / 1000
    if init_limit_s < INIT_LIMIT_S_MIN:
        return
    voters = ensemble.peers[leader].configs[0].voters
    for peer in (leader, *sorted(voters - {leader})):
        await ensemble.peers[peer].leadership.leave()
        await ensemble.stop(peer)
        if _is_quorum(ensemble, voters - {peer}):
            await ensemble.wait_serving()
        began = trio.current_time()
        await ensemble.start(peer)
        await ensemble.wait_serving()
        took_s = trio.current_time() - began
        invariant(took_s < init_limit_s / 2, "a restart is quick", peer=peer, took_s=took_s, init_limit_s=init_limit_s)


async def check_sync_sees_acknowledged_writes(
    ensemble: MemoryEnsemble,
    network: SimulatedNetwork,
    one_way_s: float,
    flush_s: float,
    request_max: int | None = None,
) -> None:
    """Check that a sync at the leader covers the writes that followers have already acknowledged to their clients.

    With three voters, a follower replies to a write before the leader has its ACK. The check delays those ACKs, which
    can rightly make a distant leader hand over and close its connections. The check ends there.

    Raises:
        InvariantViolation: a read after the sync misses such a write.
    """
    leader = await ensemble.wait_serving()
    master = ensemble.peers[leader]
    followers = sorted(master.configs[0].voters - {leader})

    def delay_acknowledgements(delay_s: float) -> None:
        for peer in followers:
            network.delay_one_way(ensemble.peers[peer].node, master.node, delay_s)

    async def write(client: Client, path: str, after_s: float) -> None:
        await trio.sleep(after_s)
        await client.create(path, ephemeral=True)
        await witness.sync("/")
        seen = await witness.exists(path)
        invariant(
            seen is not None, "a sync at the leader covers writes that followers acknowledged", peer=leader, path=path
        )

    slow_s = one_way_s + SLOW_TICK_SHARE * master.config.tick_time_ms / 1000
    syncs, timeout_ms = len(followers) * OVERLAPPING_WRITES, None
    if request_max is not None and request_max < syncs:
        # The syncs queue under this limit, and each can need its own round trip to a quorum.
        timeout_ms = round(1000 * (REQUEST_TIMEOUT_S + syncs * (one_way_s + flush_s + slow_s)))
    connect = partial(ensemble.client, request_timeout_ms=timeout_ms)
    async with AsyncExitStack() as stack:
        witness, *writers = [await stack.enter_async_context(connect(peer)) for peer in (leader, *followers)]
        delay_acknowledgements(slow_s)
        async with trio.open_nursery() as nursery:
            stack.callback(ensemble.subscribe(partial(_cancel_at_handover, nursery.cancel_scope)))
            for peer, client in zip(followers, writers, strict=True):
                for number in range(OVERLAPPING_WRITES):
                    nursery.start_soon(write, client, f"/answered-by-{peer}-{number}", number * flush_s / 2)
        delay_acknowledgements(one_way_s)
    if nursery.cancel_scope.cancelled_caught:
        await ensemble.wait_until(lambda: ensemble.leader() != leader)


def _cancel_at_handover(scope: trio.CancelScope, _peer: int, event: Event) -> None:
    if isinstance(event, LeaderIsFar):
        scope.cancel(reason="the leader hands over")


async def check_new_link_replaces_old(ensemble: MemoryEnsemble, network: SimulatedNetwork) -> None:
    """Restart a follower silently while the leader still holds its old link, and check that it stays connected.

    Raises:
        InvariantViolation: the timeout of the old link also closes the new one.
    """
    leader = await ensemble.wait_serving()
    master = ensemble.peers[leader]
    follower = ensemble.peers[min(master.configs[0].voters - {leader})]
    network.stall_links(follower.node, master.node)
    await ensemble.crash(follower.id)
    await ensemble.start(follower.id)
    await ensemble.wait_serving()
    joined = follower.established
    await trio.sleep((master.config.sync_limit_ticks + 2) * master.config.tick_time_ms / 1000)
    invariant(
        follower.established is joined, "a restarted follower keeps its new link", peer=follower.id, leader=leader
    )
