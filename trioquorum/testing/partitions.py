"""Network partitions between peers that run in real time: a table of cuts, and a link wrapper that enforces it.

``trioquorum ensemble`` wraps TCP links (``tools/local/peer_process.py``), and ``testing.ZooKeeper`` wraps the queues
between its threads (``testing/server_thread.py``).

A cut loses no data. Frames and the closing of a link are delayed and arrive in order after healing, as if TCP had
retransmitted them. Connecting across a cut blocks.

Ensembles in virtual time use the memory transport's cuts instead. There a cut is one of several network faults: it can
be one-way, and its timing determines which delayed frames have arrived.
"""

from collections.abc import Callable, Iterable
from itertools import combinations, product
from typing import Final, TypeVar

import trio

from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.transport import Link, NowaitLink

POLL_S: Final = 0.01

Node = int | str
"""A peer's id or host name."""

N = TypeVar("N", bound=Node)


def pairs_between(groups: Iterable[Iterable[N]]) -> list[tuple[N, N]]:
    """Return all pairs of nodes that belong to different groups."""
    return [pair for sides in combinations(map(list, groups), 2) for pair in product(*sides)]


async def _wait_while(held: Callable[[], bool]) -> None:
    """Poll until ``held`` returns false; a Trio event could not be set from another thread."""
    await trio.lowlevel.checkpoint()
    while held():
        await trio.sleep(POLL_S)


class Cuts:
    """The pairs of nodes that cannot reach each other. Thread-safe."""

    def __init__(self) -> None:
        self._pairs: frozenset[tuple[Node, Node]] = frozenset()

    def partition(self, groups: Iterable[Iterable[Node]]) -> None:
        """Replace the cuts: disconnect exactly the nodes of different groups. An empty list heals the network."""
        pairs = pairs_between(groups)
        self._pairs = frozenset(pairs + [(b, a) for a, b in pairs])

    def is_cut(self, nodes: tuple[Node, Node]) -> bool:
        """Return whether the two nodes are disconnected."""
        return nodes in self._pairs

    async def wait_healed(self, nodes: tuple[Node, Node]) -> None:
        """Wait until the two nodes are connected."""
        await _wait_while(lambda: self.is_cut(nodes))


class CutLink:
    """Wraps one end of a ``NowaitLink`` and blocks sending and receiving while ``nodes`` are disconnected."""

    def __init__(self, link: Link, cuts: Cuts, nodes: tuple[Node, Node]) -> None:
        self._link = link
        self._nowait = link if isinstance(link, NowaitLink) else None
        self._cuts = cuts
        self._nodes = nodes
        self._closed = False
        self._held: bytes | LinkClosed | PeerProtocolError | None = None

    @property
    def remote(self) -> str:
        """``Link.remote``."""
        return self._link.remote

    def send_nowait(self, frame: bytes) -> int | None:
        """``NowaitLink.send_nowait``."""
        return None if self._nowait is None or self._is_cut() else self._nowait.send_nowait(frame)

    async def send_rest(self) -> None:
        """``NowaitLink.send_rest``; not blocked, because the frame was sent before the cut."""
        if self._nowait is None:
            await trio.lowlevel.checkpoint()
        else:
            await self._nowait.send_rest()

    async def send(self, frame: bytes) -> None:
        """``Link.send``."""
        await _wait_while(self._is_cut)
        await self._link.send(frame)

    async def receive(self) -> bytes:
        """``Link.receive``."""
        if self._held is None:  # Otherwise an earlier call was cancelled while it waited.
            try:
                self._held = await self._link.receive()
            except (LinkClosed, PeerProtocolError) as ended:
                self._held = ended
        await _wait_while(self._is_cut)
        if self._closed:
            raise LinkClosed(f"{self.remote}: closed")
        held, self._held = self._held, None
        if isinstance(held, Exception):
            raise held
        return held

    async def aclose(self) -> None:
        """``Link.aclose``; also interrupts a ``send`` or ``receive`` that is blocked by a cut."""
        self._closed = True
        await self._link.aclose()

    def _is_cut(self) -> bool:
        return not self._closed and self._cuts.is_cut(self._nodes)
