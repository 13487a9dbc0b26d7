"""Deletes empty containers and expired TTL nodes (ZooKeeper: ContainerManager)."""

from typing import Final

import trio

from trioquorum.events import NodesSwept
from trioquorum.server.peer.context import PeerContext
from trioquorum.server.pipeline.leader import LeaderService
from trioquorum.tree.cleanup import ends_with_ttl_child

PATHS_PER_CHECKPOINT: Final = 512
DELETIONS_INFLIGHT_MAX: Final = 500
"""More than the number of directories that clients can create in one commit, with 1000 requests in flight."""
COMMIT_POLL_S: Final = 0.002


async def sweep(context: PeerContext, service: LeaderService) -> None:
    """Delete empty containers and expired TTL znodes (client-protocol §14), until cancelled.

    The tree is scanned when the term begins, because it may be short, and then every ``container_check_interval_ms``.
    The leader proposes the deletions in batches, each after the previous one has committed. With
    ``container_deletions_per_minute_max``, a batch is about a tenth of a second's share, and a pause follows it.
    """
    per_minute = context.config.container_deletions_per_minute_max
    size = DELETIONS_INFLIGHT_MAX if per_minute is None else min(per_minute // 600 + 1, DELETIONS_INFLIGHT_MAX)
    while True:
        found = await _find_sweepable(service)
        if found:
            context.events.emit(NodesSwept(nodes=len(found)))
        for start in range(0, len(found), size):
            # A client may have used a znode again while others were deleted.
            batch = list(filter(service.is_sweepable, found[start : start + size]))
            parents = sorted({path.rpartition("/")[0] for path in batch if path in service.tree.ttls})
            next_batch_at = trio.current_time() + (0 if per_minute is None else 60 * size / per_minute)
            await _delete(service, batch)
            if emptied := [path for path in parents if ends_with_ttl_child(service.tree, path)]:
                await _delete(service, emptied)
            if trio.current_time() < next_batch_at:
                await trio.sleep_until(next_batch_at)
        await trio.sleep(context.config.container_check_interval_ms / 1000)


async def _delete(service: LeaderService, paths: list[str]) -> None:
    """Propose the deletions, and wait until they are committed."""
    service.sweep(paths)
    last_zxid = service.machine.last_proposed
    await trio.lowlevel.checkpoint()
    while service.preparing.busy or service.machine.last_committed < last_zxid:  # noqa: ASYNC110
        await trio.sleep(COMMIT_POLL_S)


async def _find_sweepable(service: LeaderService) -> list[str]:
    found = []
    await trio.lowlevel.checkpoint()
    for checked, path in enumerate(service.sweep_candidates(), 1):
        if service.is_sweepable(path):
            found.append(path)
        if checked % PATHS_PER_CHECKPOINT == 0:
            await trio.lowlevel.checkpoint()
    return sorted(found)
