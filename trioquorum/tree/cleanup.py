"""Selects the container and TTL nodes that the leader may delete (client-protocol §14)."""

from collections.abc import Iterator

from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.node import decode_ttl_ms, mtime_of
from trioquorum.wire.records import CONTAINER_OWNER

UNUSED_CONTAINER_MS = 0
"""Lifetime of a container that never had a child (``znode.container.maxNeverUsedIntervalMs``); 0 means forever."""


def candidates(tree: DataTree, *, ttl: bool = True) -> Iterator[str]:
    """Yield the paths of all containers and, with ``ttl``, all TTL nodes. The tree may change during iteration."""
    yield from list(tree.containers)
    if ttl:
        yield from list(tree.ttls)


def is_sweepable(tree: DataTree, path: str, now_ms: int, unused_container_ms: int = UNUSED_CONTAINER_MS) -> bool:
    """Return whether a container or TTL node may be deleted now; ``now_ms`` is wall-clock time.

    A container qualifies when its last child has been deleted, or when it has been unused for ``unused_container_ms``
    (0: forever). A TTL node qualifies when it has no children and has not been modified within its TTL.
    """
    node = tree.nodes.get(path)
    if node is None or node.children:
        return False
    idle_ms = now_ms - mtime_of(node)
    if node.owner == CONTAINER_OWNER:
        return node.cversion > 0 or 0 < unused_container_ms < idle_ms
    # In ZooKeeper a TTL of 0, which only the 3.5.3 format can represent, means no TTL.
    return tree.owners.is_ttl(node.owner) and 0 < decode_ttl_ms(node.owner) < idle_ms
