"""Checks of an idle ensemble, after all faults have ended and all clients have left.

Sessions must expire, containers must be deleted, snapshots must be written, and peers must be nearly silent. The leader
must be able to hand over leadership and to restore a snapshot. ``simulation.Run`` calls these checks in its last
phases.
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
from trioquorum.server.storage.snapshot_format import SnapshotParser, snapshot_chunks
from trioquorum.simulator.checkers import sessions
from trioquorum.simulator.convergence import converged_tree
from trioquorum.testing import seeded
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.testing.network import SimulatedNetwork
from trioquorum.testing.peer import MemoryPeer
from trioquorum.testing.retention_model import check_purged, replayed
from trioquorum.testing.zookeeper import read_tree
from trioquorum.tree.cleanup import ends_with_ttl_child, is_sweepable
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.node import data_and_acl_versions
from trioquorum.wire.zxid import COUNTER_MAX

EXPIRY_S_MAX: Final = 60.0
"""Virtual time within which an abandoned session must expire: its timeout plus a tick or two."""

SWEEP_S_MAX: Final = 30.0
"""Virtual time within which the leader must delete empty containers and expired TTL nodes, if it checks often."""

SNAPSHOT_LAG_FACTOR: Final = 2
"""The log after a snapshot may hold this many times ``snap_count`` transactions, since writes continue meanwhile."""

IN_FLIGHT_MAX: Final = 40
"""The allowance beyond ``snap_count``: a peer counts from the end of its log, but a snapshot holds only commits."""

SNAPSHOT_TIMEOUT_S: Final = 10.0
"""Virtual time allowed for noticing that a snapshot is due and for writing it."""

QUIET_TICKS: Final = 10
HEARTBEAT_FRAMES_PER_TICK: Final = 4
FRAMES_PER_TICK_MAX: Final = 6
"""Frames per tick between a learner and its master: two pings, two replies, and background deletions."""

RESTORE_TIMEOUT_S: Final = 60.0
_CHUNK_BYTES: Final = 4096
_CONTAINER: Final = "/passing"


async def check_sessions_expire(ensemble: MemoryEnsemble, epoch_txns_max: int = COUNTER_MAX) -> None:
    """Check that all sessions end in time after every client has closed its session or disappeared.

    An epoch with a small transaction limit may end before all sessions have expired, and each new leader gives the
    remaining ones their full timeout again.

    Raises:
        InvariantViolation: a session remains.
    """

    def left() -> list[object]:
        found = [ensemble.peers[peer].database for peer in ensemble.running() if ensemble.peers[peer].loaded]
        known = {session for db in found for session in db.tree.sessions}
        return [*sorted(known), *(f"{count} local ones" for db in found if (count := sessions.local_sessions(db)))]

    try:
        await ensemble.wait_until(lambda: not left(), within_s=EXPIRY_S_MAX * (1 + len(left()) // epoch_txns_max))
    except trio.TooSlowError as error:
        raise InvariantViolation(f"an abandoned session expires: sessions={left()} {error}") from None


async def check_containers_are_swept(ensemble: MemoryEnsemble, *, clocks_agree: bool) -> None:
    """Check that containers are deleted after their last child, and TTL nodes after their TTL.

    Creates one such container first.

    Raises:
        InvariantViolation: a node remains.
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
    invariant(not left, "empty containers and expired TTL nodes are deleted", within_s=SWEEP_S_MAX, paths=left[:3])


def _sweepable(tree: DataTree, *, ttls: bool) -> list[str]:
    """Return the emptied, unchanged containers and the childless TTL nodes, whose TTL is short in the simulator."""
    used = [path for path in tree.containers if tree.nodes[path].cversion]
    containers = [path for path in used if not any(data_and_acl_versions(tree.nodes[path]))]
    return sorted(path for path in (*containers, *(tree.ttls if ttls else ())) if not tree.nodes[path].children)


async def check_snapshots_are_taken(ensemble: MemoryEnsemble, since: Mapping[int, int], snap_count: float) -> None:
    """Check that long-running peers take snapshots, so that starts are quick and old logs can be purged.

    ``since`` maps each peer to its zxid when it began to serve.

    Raises:
        InvariantViolation: a snapshot is overdue.
    """
    allowed = max(SNAPSHOT_LAG_FACTOR * snap_count, snap_count + IN_FLIGHT_MAX)

    def late() -> dict[int, int]:
        files = {peer: ensemble.peers[peer].disk.files for peer in ensemble.running() if peer in since}
        logged = {peer: replayed(files[peer], ensemble.safety.history, since[peer]) for peer in files}
        return {peer: log for peer, log in logged.items() if log > allowed}

    try:
        await ensemble.wait_until(lambda: not late(), within_s=SNAPSHOT_TIMEOUT_S)
    except trio.TooSlowError:
        raise InvariantViolation(
            f"snapshots are taken on schedule: replayed_by={late()}, snap_count={snap_count}"
        ) from None


def check_snapshots_are_retained(ensemble: MemoryEnsemble, damaged: Container[int], peer: int, event: Event) -> None:
    """On each purge event, check that ``peer`` keeps the configured number of snapshots.

    Peers whose files were ``damaged`` are exempt, because they may also remove an unusable snapshot.

    Raises:
        InvariantViolation: fewer snapshots are left.
    """
    if isinstance(event, FilesPurged) and not event.low_space and peer in ensemble.peers and peer not in damaged:
        it = ensemble.peers[peer]
        check_purged(it.disk.files, event.files, it.config.limits.snapshots_kept, peer)


@contextmanager
def forbid_request_failures(ensemble: MemoryEnsemble) -> Iterator[None]:
    """Report a failed request or connection in this block as a violation, because all peers and links are healthy.

    Raises:
        InvariantViolation: a request failed; includes the peers' states, which the error code alone lacks.
    """
    try:
        yield
    except (RequestFailed, ConnectFailed) as error:
        states = {peer: ensemble.peers[peer].state for peer in ensemble.running()}
        facts = f"leader={ensemble.leader()} states={states} refused={name_cause(error)}"
        raise InvariantViolation(f"an idle ensemble serves every request: {facts}") from error


async def check_idle_traffic(ensemble: MemoryEnsemble) -> None:
    """Check that idle peers exchange only heartbeats, twice per tick, and link probes.

    An ensemble that expires a session or deletes empty containers is not idle yet, and is measured once more.

    Raises:
        InvariantViolation: they send more frames.
    """

    def newest_zxid() -> int:
        return max((peer.database.last_zxid for peer in ensemble.peers.values() if peer.loaded), default=0)

    learners = len(ensemble.running()) - 1
    link_probes = 2 * learners * (learners + 1)  # One round: a probe and a reply for each ordered pair of peers.
    heartbeats = HEARTBEAT_FRAMES_PER_TICK * QUIET_TICKS * learners
    most = max(FRAMES_PER_TICK_MAX * QUIET_TICKS * learners, heartbeats + link_probes)
    for _ in range(2):
        before, zxid = ensemble.frames, newest_zxid()
        await trio.sleep(QUIET_TICKS * ensemble.peers[1].config.tick_time_ms / 1000)
        said = ensemble.frames - before
        if said <= most or newest_zxid() == zxid:
            break
    invariant(
        said <= most, "idle peers send only heartbeats", frames=said, most=most, ticks=QUIET_TICKS, learners=learners
    )


async def check_handover(ensemble: MemoryEnsemble, *, answer_s: float, retries: int = 1) -> None:
    """Check that the leader can hand over leadership without an election.

    Followers reply after ``answer_s``, once they have probed their disks; the check is skipped from half a tick on. A
    write that is in flight for longer, such as a session's expiry, may cause an election (quorum-protocol §22). Then
    the ensemble was not idle, and the next leader is asked once more.

    Raises:
        InvariantViolation: the handover failed, an election took place, or the wrong peer leads.
    """
    leader = await ensemble.wait_serving()
    if answer_s >= ensemble.peers[leader].config.tick_time_ms / 2000:
        return
    members = ensemble.peers[leader].configs[0]
    voters = members.voters
    if not any(members.weight(peer) for peer in voters - {leader}):
        return  # There is no successor. A voter of weight 0 never leads (quorum-protocol §20).
    elected: list[int] = []
    stop = ensemble.subscribe(lambda peer, event: elected.append(peer) if isinstance(event, Elected) else None)
    log = ensemble.peers[leader].database.log
    flushed_everywhere = min(ensemble.peers[peer].database.log.last_flushed for peer in voters & {*ensemble.running()})
    try:
        successor = await ensemble.peers[leader].leadership.hand_over()
        if ensemble.leader() == leader:  # The call returns once the followers are notified, just before the roles end.
            await trio.sleep(ensemble.peers[leader].config.tick_time_ms / 2000)
        leads = await ensemble.wait_serving(within_s=RESTORE_TIMEOUT_S)
    except NotHandedOver as reason:
        if not retries or log.last_appended <= flushed_everywhere:
            message = f"the leader of an idle ensemble can hand over: leader={leader} {reason}"
            raise InvariantViolation(message) from None
    else:
        rule = "the successor of a handover leads without an election"
        elected = [peer for peer in elected if peer in voters]
        invariant(leads == successor and not elected, rule, leads=leads, successor=successor, elected=elected)
        return
    finally:
        stop()
    await trio.sleep(QUIET_TICKS * ensemble.peers[leader].config.tick_time_ms / 1000)
    await check_handover(ensemble, answer_s=answer_s, retries=retries - 1)


async def restores(ensemble: MemoryEnsemble) -> None:
    """Check that the leader can restore a snapshot of its own tree, and that all peers then have it and continue.

    A restore begins a term, and the leader then sweeps empty containers and expired TTL nodes. Only those may be
    missing, and the peers must finally agree on them.

    Raises:
        InvariantViolation: the restore failed or produced a different tree.
    """
    leader = await ensemble.wait_serving()
    peer = ensemble.peers[leader]
    before = read_tree(peer.database.tree)
    original = _copy_tree(peer)
    try:
        async with _stream_snapshot(peer.database.tree) as pieces:
            tree = await peer.database.receive(pieces)
        await peer.leadership.restore(tree)
    except NotRestored as reason:
        raise InvariantViolation(f"an idle ensemble can be restored: leader={leader} {reason}") from None
    await ensemble.wait_serving(within_s=RESTORE_TIMEOUT_S)
    now_ms = peer._wall_ms(peer.life.number)
    sweepable = _sweep(original, now_ms, peer.config.container_unused_ms_max)
    for other in ensemble.running():
        after = read_tree(ensemble.peers[other].database.tree)
        same = after.items() <= before.items() and before.keys() - after.keys() <= sweepable
        invariant(same, "all peers have the restored tree", peer=other, leader=leader)
    async with ensemble.client() as client:
        await client.create("/restored")
    await converged_tree(ensemble)


def _copy_tree(peer: MemoryPeer) -> DataTree:
    tree, copy = peer.database.tree, DataTree(emulates_353=peer.config.emulate_353_ttl_nodes)
    parser = SnapshotParser(copy)
    for chunk in snapshot_chunks(tree, tree.last_zxid, _CHUNK_BYTES):
        parser.feed(chunk)
    parser.finish()
    return copy


def _sweep(tree: DataTree, now_ms: int, unused_container_ms: int) -> set[str]:
    """Delete every znode that a leader may have swept from ``tree`` by ``now_ms``, and return their paths."""
    swept, lost_ttl_child = set(), set()
    for path in sorted({*tree.containers, *tree.ttls}, reverse=True):  # Children come before their parents.
        is_due = is_sweepable(tree, path, now_ms, unused_container_ms)
        if is_due or (path in lost_ttl_child and ends_with_ttl_child(tree, path)):
            if path in tree.ttls:
                lost_ttl_child.add(path.rpartition("/")[0])
            tree.delete(path, tree.last_zxid)
            swept.add(path)
    return swept


@trio.as_safe_channel
async def _stream_snapshot(tree: DataTree) -> AsyncGenerator[bytes, None]:
    for chunk in snapshot_chunks(tree, tree.last_zxid, _CHUNK_BYTES):
        await trio.lowlevel.checkpoint()
        yield chunk
    await trio.lowlevel.checkpoint()


def check_no_leaks(network: SimulatedNetwork) -> None:
    """Check that nothing has leaked after all peers and clients have stopped.

    Raises:
        InvariantViolation: a link, a listener or a task still exists.
    """
    links, listeners = network.left()
    invariant(
        not links and not listeners, "no link or listener is left after shutdown", links=links, listeners=listeners
    )
    tasks = [task.name for task in _tasks(trio.lowlevel.current_root_task()) if task.context.get(seeded.NODE)]
    invariant(not tasks, "no task is left after shutdown", tasks=tasks)


def _tasks(task: trio.lowlevel.Task | None) -> Iterator[trio.lowlevel.Task]:
    if task is not None:
        yield task
        for nursery in task.child_nurseries:
            for child in nursery.child_tasks:
                yield from _tasks(child)
