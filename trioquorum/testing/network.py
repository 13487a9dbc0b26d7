"""The network interface of an in-memory ensemble, and a client byte stream over its links."""

from collections.abc import Callable, Iterable
from importlib.metadata import entry_points
from random import Random
from typing import Final, Protocol

import anyio
import anyio.lowlevel
from anyio.abc import ByteStream

from trioquorum.client import Dial
from trioquorum.errors import ConfigError, LinkClosed
from trioquorum.transport import ENTRY_POINT_GROUP, Address, Link, Transport

QUORUM_PORT: Final = 2888
OBSERVER_MASTER_PORT: Final = 2889
ELECTION_PORT: Final = 3888
CLIENT_PORT: Final = 2181
"""The same for every in-memory peer, since each has its own host name."""

CHUNK_BYTES_MAX: Final = 64 << 10  # one frame of the link
LINK_FRAME_BYTES_MAX: Final = 16 << 20  # the server chooses the frame size of its responses


Tap = Callable[[tuple[str, str], int, bool, bytes, int], None]
"""A frame observer: ((connecting node, listening node), listener's port, sent by the connecting node?, frame, link id).
"""


class Outlet(Protocol):
    """One direction of a link, to which an interceptor passes frames on."""

    @property
    def port(self) -> int:
        """The port of the link's listener."""

    def send(self, frame: bytes, delay_s: float) -> None:
        """Send ``frame``, and add ``delay_s`` to its latency."""

    def hold(self) -> Callable[[], None]:
        """Keep everything that is sent from now on in flight, until the returned function is called."""

    def break_link(self) -> None:
        """Break the link after the frames that were sent so far."""


class Network(Protocol):
    """The network of an in-memory ensemble, such as ``trioquorum_transports.memory.MemoryNetwork``."""

    tap: Tap | None
    """A function that is called with every frame as it is sent; its exceptions propagate to the sender."""

    def transport(self, node: str) -> Transport:
        """Return the transport of one node."""

    def cut(self, a: str, b: str) -> None:
        """Block all traffic between two nodes."""

    def heal_all(self) -> None:
        """Remove all cuts."""

    def intercept(self, a: str, b: str, interceptor: Callable[[Outlet, bytes], None] | None) -> None:
        """Call ``interceptor`` with each frame from ``a`` to ``b`` instead of sending it; ``None`` ends that."""

    def node_down(self, node: str) -> None:
        """Break all links and listeners of a node at once."""


class Sleeper(Protocol):
    """A wait primitive with a deadline, on which a link's receiver waits for the next frame; one task at a time."""

    @property
    def waiting(self) -> bool:
        """Whether a task is waiting."""

    async def wait(self, deadline: float) -> None:
        """Wait until ``wake`` is called or ``deadline`` passes."""

    def wake_at(self, deadline: float) -> None:
        """Change the deadline of the waiting task."""

    def wake(self) -> None:
        """Wake the waiting task, if any."""


class SimulatedNetwork(Network, Protocol):
    """A ``Network`` with the additional faults that the simulator injects; ``MemoryNetwork`` documents each one."""

    def sleep_with(self, new_sleeper: Callable[[], Sleeper]) -> None:
        """Set the ``Sleeper`` factory for the receivers of links that are created from now on."""

    def delay(self, a: str, b: str, delay_s: float, *, jitter_s: float = 0.0, random: Random | None = None) -> None:
        """Set the latency between two nodes."""

    def delay_one_way(self, a: str, b: str, delay_s: float) -> None:
        """Set the latency from one node to another."""

    def bandwidth(self, a: str, b: str, bytes_per_s: float | None) -> None:
        """Set the bandwidth in each direction between two nodes; ``None`` means unlimited."""

    def cut_one_way(self, a: str, b: str) -> None:
        """Block the traffic from ``a`` to ``b``."""

    def connected(self, a: str, b: str) -> bool:
        """Return whether neither direction between two nodes is cut."""

    def heal(self, a: str, b: str) -> None:
        """Remove the cuts between two nodes."""

    def break_links(self, a: str, b: str) -> None:
        """Break every link between two nodes immediately."""

    def stall_links(self, a: str, b: str) -> None:
        """Turn the existing links between two nodes into black holes: they accept frames and never deliver them."""

    def break_at(
        self,
        a: str,
        b: str,
        rate: float,
        *,
        random: Random,
        stream_ports: Iterable[int] = (),
        seam: Callable[[bytes], int] | None = None,
    ) -> None:
        """Break two nodes' links mid-frame, with probability ``rate`` per frame, or at the offset from ``seam``."""

    def left(self) -> tuple[list[str], list[str]]:
        """Return the links and listeners that are still open."""


def new_network() -> SimulatedNetwork:
    """Create a network for one simulation, from the package that provides ``memory://``.

    Raises:
        ConfigError: no installed package provides it, or its network does not support simulation.
    """
    for point in entry_points(group=ENTRY_POINT_GROUP, name="memory"):
        make: Callable[[], SimulatedNetwork] | None = getattr(point.load(), "new_network", None)
        if make is not None:
            return make()
    raise ConfigError("no installed transport for memory:// can be simulated; install trioquorum with its transports")


def node_name(peer: int) -> str:
    """Return the network node name of a peer."""
    return f"peer{peer}"


class LinkStream(ByteStream):
    """A byte stream over ``link``; frame boundaries are arbitrary."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._unread = b""

    async def receive(self, max_bytes: int = 65536) -> bytes:
        """Receive at most ``max_bytes`` bytes.

        Raises:
            anyio.EndOfStream: the link is closed.
        """
        if self._unread:
            await anyio.lowlevel.checkpoint()
        else:
            await self._receive()
        while not self._unread:
            await self._receive()
        data, self._unread = self._unread[:max_bytes], self._unread[max_bytes:]
        return data

    async def _receive(self) -> None:
        try:
            self._unread = await self._link.receive()
        except LinkClosed:
            raise anyio.EndOfStream from None

    async def send(self, item: bytes) -> None:
        """Send all of ``item``.

        Raises:
            anyio.BrokenResourceError: the link is gone; some of it may have arrived.
        """
        try:
            await self._link.send(item[:CHUNK_BYTES_MAX])
            for at in range(CHUNK_BYTES_MAX, len(item), CHUNK_BYTES_MAX):
                await self._link.send(item[at : at + CHUNK_BYTES_MAX])
        except LinkClosed as error:
            raise anyio.BrokenResourceError(str(error)) from None

    async def send_eof(self) -> None:
        """Close the link, which has no half-closed state."""
        await self._link.aclose()

    async def aclose(self) -> None:
        """Close the link."""
        await self._link.aclose()


def dial_over(transport: Transport, address: Address) -> Dial:
    """Return a dial function with which ``trioquorum.client.connect`` reaches the server at ``address``."""

    async def dial() -> ByteStream:
        return LinkStream(await transport.connect(address, frame_bytes_max=LINK_FRAME_BYTES_MAX))

    return dial
