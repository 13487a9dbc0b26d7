"""Quotas (client-protocol §15): usage and limits of nodes and bytes per subtree. ZooKeeper: Quotas, StatsTrack.

A quota on ``/a`` is the node ``/zookeeper/quota/a/zookeeper_limits``. The usage of ``/a``, itself included, is in its
sibling ``zookeeper_stats``. If several ancestors of a node have quotas, only the nearest counts it. The root cannot
have a quota.

Usage is not replicated. Each peer maintains it outside any transaction: the tree calls ``created``, ``removed`` and
``resized``. The numbers in a fuzzy snapshot need not match its nodes, so ``load`` recounts. Counting on demand would be
simpler, but would walk the subtree for every write.

The leader calls ``excesses`` before it proposes a write. Applying never checks a quota: a committed write must not
fail.
"""

import re
import sys
from collections.abc import Collection, Iterator, Mapping
from struct import Struct
from typing import Final, NamedTuple

from trioquorum.tree.node import Node, data_length
from trioquorum.tree.paths import QUOTA, ROOT, parent_of
from trioquorum.tree.table import NodeTable
from trioquorum.wire.fields import encode_buffer

LIMITS = "zookeeper_limits"
STATS = "zookeeper_stats"
QUOTA_NODES = frozenset((LIMITS, STATS))

COUNT, COUNT_HARD = "count", "countHardLimit"
BYTES, BYTES_HARD = "bytes", "byteHardLimit"
NO_LIMIT = -1

QUOTA_PREFIX: Final = f"{QUOTA}/"
_PAIRS = re.compile("[,;]+")
_LONG = re.compile("([+-]?)0*([0-9]{1,19})", re.ASCII)
_INT = Struct(">i")


class Excess(NamedTuple):
    """A quota violation by a write. ``kind`` is count or bytes; ``found`` is the usage that would result."""

    path: str
    kind: str
    hard: bool
    limit: int
    found: int


class Usage(NamedTuple):
    """The usage of a subtree: the number of nodes and the bytes of their data."""

    nodes: int
    size_bytes: int


NO_USAGE: Final = Usage(0, 0)


def parse(data: bytes | None) -> dict[str, int]:
    """Parse the data of a limits or stats node. An invalid number becomes −1, like a missing one."""
    found = {}
    for pair in _PAIRS.split((data or b"").decode("utf-8", "replace")):
        key, *values = pair.split("=")
        if key:
            number = _parse_long(values[0] if values else "")
            found[key] = NO_LIMIT if number is None else number
    return found


def _parse_long(text: str) -> int | None:
    """Parse like Java's ``Long.parseLong``; ``None`` if ``text`` is invalid."""
    found = _LONG.fullmatch(text)
    if found is None:
        return None
    number = int(found[1] + found[2])
    return number if -(1 << 63) <= number < 1 << 63 else None


def is_valid_write(path: str, data: bytes | None) -> bool:
    """Return whether ``data`` may be written to ``path``, which starts with ``QUOTA_PREFIX``.

    As in ZooKeeper 3.10, a limits or stats node must apply to a znode other than the root, and hold ``key=number``
    pairs: an invalid number would mean "no limit".
    """
    if path[path.rfind("/") + 1 :] not in QUOTA_NODES:
        return True
    if data is None or not _quota_target(path):
        return False
    text = data.decode("utf-8", "replace").rstrip(",;")
    for pair in _PAIRS.split(text) if text else []:
        key, *values = pair.rstrip("=").split("=")
        if not key or not values or (values[0] and _parse_long(values[0]) is None):
            return False
    return True


def render(numbers: Mapping[str, int]) -> bytes:
    """Format limits or stats as ZooKeeper does; its old versions ignore the part after the extra ``=``."""
    text = f"{COUNT}={numbers.get(COUNT, NO_LIMIT)},{BYTES}={numbers.get(BYTES, NO_LIMIT)}"
    more = sorted(numbers.keys() - {COUNT, BYTES})
    if more:
        text += "=" + "".join(f";{key}={numbers[key]}" for key in more)
    return text.encode()


def nearest(quotas: Collection[str], path: str) -> str | None:
    """Return the path whose quota covers ``path``: itself or the nearest ancestor with a quota, else None."""
    while path != ROOT:
        if path in quotas:
            return path
        path = parent_of(path)
    return None


# Called by the tree


def created(nodes: NodeTable, quotas: set[str], path: str, size: int, counted: Usage | None = None) -> None:
    """Account for a created node of ``size`` bytes. ``counted`` is the precomputed usage below a new quota, if any."""
    name = path[path.rfind("/") + 1 :]
    if name in QUOTA_NODES and (subject := _quota_target(path)):
        if name == LIMITS:
            quotas.add(subject)
        else:
            _recount(nodes, subject, counted)
    _adjust(nodes, quotas, path, 1, size)


def removed(nodes: NodeTable, quotas: set[str], path: str, size: int) -> None:
    """Account for a deleted node of ``size`` bytes."""
    if path.endswith(f"/{LIMITS}"):
        quotas.discard(_quota_target(path))
    _adjust(nodes, quotas, path, -1, -size)


def resized(nodes: NodeTable, quotas: set[str], path: str, more: int) -> None:
    """Account for a node whose data has grown by ``more`` bytes."""
    _adjust(nodes, quotas, path, 0, more)


def load(nodes: NodeTable, quotas: set[str]) -> None:
    """Find all quotas of a loaded tree and recount their usage."""
    quotas.clear()
    below = [QUOTA]
    while below:
        path = below.pop()
        children = nodes[path].children
        if children:
            below.extend(children)
        elif path.endswith(f"/{LIMITS}") and (subject := _quota_target(path)):
            quotas.add(subject)
    for subject in quotas:
        _recount(nodes, subject)


def _quota_target(path: str) -> str:
    """Return the path that a node under ``/zookeeper/quota`` applies to; empty for any other node."""
    parent = path[: path.rfind("/")]
    return parent[len(QUOTA) :] if parent.startswith(QUOTA_PREFIX) else ""


def _adjust(nodes: NodeTable, quotas: set[str], path: str, more: int, size: int) -> None:
    subject = nearest(quotas, path)
    stats_at = f"{QUOTA}{subject}/{STATS}"
    stats = None if subject is None else nodes.get(stats_at)
    # The limits node is created first; creating the stats node triggers a recount.
    if stats is not None:
        numbers = parse(stats.data)
        numbers[COUNT] = numbers.get(COUNT, NO_LIMIT) + more
        numbers[BYTES] = numbers.get(BYTES, NO_LIMIT) + size
        _rewrite(nodes, stats_at, stats, numbers)


def _recount(nodes: NodeTable, subject: str, counted: Usage | None = None) -> None:
    stats_at = f"{QUOTA}{subject}/{STATS}"
    stats = nodes.get(stats_at)
    if stats is None:
        return
    if counted is None:
        counted = list(count_in_slices(nodes, subject))[-1]
    _rewrite(nodes, stats_at, stats, {COUNT: counted.nodes, BYTES: counted.size_bytes})


def stats_target(path: str) -> str:
    """Return the path whose usage the stats node at ``path`` records; empty if ``path`` is not a stats node."""
    return _quota_target(path) if path.startswith(QUOTA_PREFIX) and path.endswith(f"/{STATS}") else ""


def count_in_slices(nodes: NodeTable, subject: str, at_once: int = sys.maxsize) -> Iterator[Usage]:
    """Count the subtree at ``subject``, yielding the running totals after every ``at_once`` nodes and at the end.

    No node of the subtree may be created or deleted meanwhile.
    """
    count = size = 0
    below: list[Iterator[str]] = [iter((subject,) if subject in nodes else ())]
    while below:
        path = next(below[-1], None)
        if path is None:
            below.pop()
            continue
        node = nodes[path]
        count += 1
        size += data_length(node)
        if node.children is not None:
            below.append(iter(node.children))
        if count % at_once == 0:
            yield Usage(count, size)
    yield Usage(count, size)


def _rewrite(nodes: NodeTable, path: str, stats: Node, numbers: Mapping[str, int]) -> None:
    """Rewrite a stats node outside any transaction; only dataLength changes in its stat."""
    text = render(numbers)
    stat = stats.stat
    stats.record = encode_buffer(text) + stat[:52] + _INT.pack(len(text)) + stat[56:]
    nodes.changed(path, stats)


# The leader's check before a write


def excesses(nodes: NodeTable, subject: str, count: int, size: int, earlier: Usage) -> list[Excess]:
    """Return the limits of the quota on ``subject`` that ``count`` more nodes and ``size`` more bytes would exceed.

    A hard limit overrides a soft one. The usage consists of the applied writes, and of what the ``earlier`` operations
    of the same multi add. As in ZooKeeper, several requests in flight may together exceed a limit.
    """
    limits_at, stats_at = f"{QUOTA}{subject}/{LIMITS}", f"{QUOTA}{subject}/{STATS}"
    if limits_at not in nodes or stats_at not in nodes:
        return []
    limits, stats = parse(nodes[limits_at].data), parse(nodes[stats_at].data)
    found = []
    kinds = ((COUNT, COUNT_HARD, earlier.nodes, count), (BYTES, BYTES_HARD, earlier.size_bytes, size))
    for kind, hard_kind, added, more in kinds:
        soft, hard = limits.get(kind, NO_LIMIT), limits.get(hard_kind, NO_LIMIT)
        limit = hard if hard > NO_LIMIT else soft
        would_be = stats.get(kind, NO_LIMIT) + added + more
        if more and NO_LIMIT < limit < would_be:
            found.append(Excess(subject, kind, hard > NO_LIMIT, limit, would_be))
    return found
