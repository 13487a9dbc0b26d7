"""Rules for an ensemble at rest: all faults are over and all clients have gone.

Sessions and containers must end, snapshots must be written, and peers must be nearly silent. The leader must be able to
hand its leadership over and to restore a snapshot. ``simulation.Run`` calls these in its last phases.
"""

from collections.abc import AsyncGenerator, Container, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

import trio

from trioquorum.errors import ConnectFailed, NotHandedOver, NotRestored, RequestFailed, name_cause
from trioquorum.events import (
    Elected,
    Event,
    FilesPurged,
)
from trioquorum.invariants import InvariantViolation, invariant
from trioquorum.simulator.checkers import sessions
from trioquorum.simulator.convergence import converged_tree
from trioquorum.storage.snapshot_format import snapshot_chunks
from trioquorum.testing import seeded
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.testing.network import SimulatedNetwork
from trioquorum.testing.retention_model import check_purged, replayed
from trioquorum.testing.zookeeper import read_tree
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.zxid import COUNTER_MAX

EXPIRY_S_MAX: Final = 60.0
"""Virtual time in which a session ends whose client is gone: its timeout, and a tick or two."""

SWEEP_S_MAX: Final = 30.0
"""Virtual time in which the leader removes what may go by itself, where it looks for that often."""

SNAPSHOTS_LATE: Final = 2
"""So many times ``snap_count`` may be logged behind a snapshot: what is written meanwhile comes on top."""

IN_FLIGHT_MAX: Final = 40
"""And so many in any case: a peer counts from the end of its log, a snapshot holds only what was committed."""

SNAPSHOTS_WITHIN_S: Final = 10.0
"""Virtual time to look whether one is due, and to write it."""

QUIET_TICKS: Final = 10
FRAMES_PER_TICK_MAX: Final = 6
"""Between a learner and whom it learns from: two questions and two answers, and what goes by itself meanwhile."""

RESTORED_S_MAX: Final = 60.0
_CHUNK_BYTES: Final = 4096
_CONTAINER: Final = "/passing"


async def check_sessions_expire(ensemble: MemoryEnsemble, epoch_txns_max: int = COUNTER_MAX) -> None:
    """Every client has said goodbye or is gone: in time none of their sessions is left.

    Where an epoch has room for few transactions it may end before all sessions have, and each new leader gives those
    that are left their whole timeout again.

    Raises:
        InvariantViolation: one is.
    """

    def left() -> list[object]:
        found = [ensemble.peers[peer].database for peer in ensemble.running() if ensemble.peers[peer].loaded]
        known = {session for db in found for session in db.tree.sessions}
        return [*sorted(known), *(f"{count} local ones" for db in found if (count := sessions.local_sessions(db)))]

    try:
        await ensemble.wait_until(lambda: not left(), within_s=EXPIRY_S_MAX * (1 + len(left()) // epoch_txns_max))
    except trio.TooSlowError as error:
        raise InvariantViolation(f"a session that fell silent ends: sessions={left()} {error}") from None


async def check_containers_are_swept(ensemble: MemoryEnsemble, *, clocks_agree: bool) -> None:
    """Containers go behind their last child, one at least, and nodes with a time to live when that is over.

    Raises:
        InvariantViolation: one stays.
    """
    async with ensemble.client() as client:
        await client.create(_CONTAINER, container=True)
        await client.create(f"{_CONTAINER}/last")
        await client.delete(f"{_CONTAINER}/last")
    leader = await ensemble.wait_serving()
    tree = ensemble.peers[leader].database.tree
    with suppress(trio.TooSlowError):
        await ensemble.wait_until(lambda: not _sweepable(tree, ttls=clocks_agree), within_s=SWEEP_S_MAX)
    left = _sweepable(tree, ttls=clocks_agree)
    invariant(not left, "what may pass by itself does", within_s=SWEEP_S_MAX, paths=left[:3])


def _sweepable(tree: DataTree, *, ttls: bool) -> list[str]:
    """Containers that had children and have none, and nodes with a time to live, which here is short."""
    containers = [path for path in tree.containers if tree.nodes[path].cversion]
    return sorted(path for path in (*containers, *(tree.ttls if ttls else ())) if not tree.nodes[path].children)


async def check_snapshots_are_taken(ensemble: MemoryEnsemble, since: Mapping[int, int], snap_count: float) -> None:
    """Who serves for long has snapshots, so that a start is quick and old logs can go.

    ``since`` is what each peer had when it began to serve, by its id.

    Raises:
        InvariantViolation: none comes.
    """

    def late() -> dict[int, int]:
        files = {peer: ensemble.peers[peer].disk.files for peer in ensemble.running() if peer in since}
        logged = {peer: replayed(files[peer], ensemble.safety.history, since[peer]) for peer in files}
        return {peer: log for peer, log in logged.items() if log > max(SNAPSHOTS_LATE * snap_count, IN_FLIGHT_MAX)}

    try:
        await ensemble.wait_until(lambda: not late(), within_s=SNAPSHOTS_WITHIN_S)
    except trio.TooSlowError:
        raise InvariantViolation(f"a snapshot comes in time: replayed_by={late()}, snap_count={snap_count}") from None


def check_snapshots_are_retained(ensemble: MemoryEnsemble, damaged: Container[int], peer: int, event: Event) -> None:
    """At each event: what ``peer`` removed for its age leaves as many snapshots as its operator wants.

    Peers whose files were ``damaged`` may also remove a snapshot that is of no use.

    Raises:
        InvariantViolation: fewer are left.
    """
    if isinstance(event, FilesPurged) and peer in ensemble.peers and peer not in damaged:
        it = ensemble.peers[peer]
        check_purged(it.disk.files, event.files, it.config.limits.snapshots_kept, peer)


@contextmanager
def no_request_may_fail(ensemble: MemoryEnsemble) -> Iterator[None]:
    """In this block nothing is wrong with any peer or link, so no client may be refused what it may ask for.

    Raises:
        InvariantViolation: one was: the code alone would not say by whom.
    """
    try:
        yield
    except (RequestFailed, ConnectFailed) as error:
        states = {peer: ensemble.peers[peer].state for peer in ensemble.running()}
        facts = f"leader={ensemble.leader()} states={states} refused={name_cause(error)}"
        raise InvariantViolation(f"an ensemble at rest does what it is asked for: {facts}") from error


async def check_idle_traffic(ensemble: MemoryEnsemble) -> None:
    """Peers that have nothing to do ask twice a tick whether the other is there, and are silent otherwise.

    Raises:
        InvariantViolation: they say more.
    """
    before, learners = ensemble.frames, len(ensemble.running()) - 1
    await trio.sleep(QUIET_TICKS * ensemble.peers[1].config.tick_time_ms / 1000)
    said, most = ensemble.frames - before, FRAMES_PER_TICK_MAX * QUIET_TICKS * learners
    invariant(said <= most, "peers at rest say little", frames=said, most=most, ticks=QUIET_TICKS, learners=learners)


async def check_handover(ensemble: MemoryEnsemble, *, answer_s: float) -> None:
    """The leader gives its leadership away, and no voter has to look for another one.

    Followers answer after ``answer_s``, when their disks have written something: half a tick is enough to see it.

    Raises:
        InvariantViolation: it cannot, there was an election, or another peer leads.
    """
    leader = await ensemble.wait_serving()
    if answer_s >= ensemble.peers[leader].config.tick_time_ms / 2000:
        return
    voters = ensemble.peers[leader].configs[0].voters
    elected: list[int] = []
    stop = ensemble.subscribe(lambda peer, event: elected.append(peer) if isinstance(event, Elected) else None)
    try:
        successor = await ensemble.peers[leader].leadership.hand_over()
        leads = await ensemble.wait_serving(within_s=RESTORED_S_MAX)
    except NotHandedOver as reason:
        raise InvariantViolation(f"an ensemble at rest can be handed over: leader={leader} {reason}") from None
    finally:
        stop()
    rule = "who takes the leadership over leads at once"
    elected = [peer for peer in elected if peer in voters]
    invariant(leads == successor and not elected, rule, leads=leads, successor=successor, elected=elected)


async def restores(ensemble: MemoryEnsemble) -> None:
    """The leader puts its own tree in the place of everything: all have it then, and go on.

    Raises:
        InvariantViolation: it cannot, or something else came of it.
    """
    leader = await ensemble.wait_serving()
    peer = ensemble.peers[leader]
    before = read_tree(peer.database.tree)
    try:
        async with _pieces(peer.database.tree) as pieces:
            tree = await peer.database.receive(pieces)
        await peer.leadership.restore(tree)
    except NotRestored as reason:
        raise InvariantViolation(f"an ensemble at rest can be restored: leader={leader} {reason}") from None
    await ensemble.wait_serving(within_s=RESTORED_S_MAX)
    for other in ensemble.running():
        same = read_tree(ensemble.peers[other].database.tree) == before
        invariant(same, "all have the tree that was restored", peer=other, leader=leader)
    async with ensemble.client() as client:
        await client.create("/restored")
    await converged_tree(ensemble)


@trio.as_safe_channel
async def _pieces(tree: DataTree) -> AsyncGenerator[bytes, None]:
    for chunk in snapshot_chunks(tree, tree.last_zxid, _CHUNK_BYTES):
        await trio.lowlevel.checkpoint()
        yield chunk
    await trio.lowlevel.checkpoint()


def check_no_leaks(network: SimulatedNetwork) -> None:
    """Every peer has stopped, and every client.

    Raises:
        InvariantViolation: a link, a listener or a task is still there.
    """
    links, listeners = network.left()
    invariant(not links and not listeners, "nothing is left after shutdown", links=links, listeners=listeners)
    tasks = [task.name for task in _tasks(trio.lowlevel.current_root_task()) if task.context.get(seeded.NODE)]
    invariant(not tasks, "no task is left after shutdown", tasks=tasks)


def _tasks(task: trio.lowlevel.Task | None) -> Iterator[trio.lowlevel.Task]:
    if task is not None:
        yield task
        for nursery in task.child_nurseries:
            for child in nursery.child_tasks:
                yield from _tasks(child)
