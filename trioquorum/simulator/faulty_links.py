"""A transport wrapper for the faults that affect only some connections or frames between two peers.

The simulated network cuts whole pairs of hosts, so votes and synchronization always fail together. A firewall or a
proxy blocks one port in one dialling direction, an MTU black hole stalls only large frames, and bad hardware changes a
byte. ``LinkFaults`` holds the faults of these kinds that are in force, and ``install`` wraps the peers' transports.

Frames are stalled and changed at the receiver, because the safety checker must see each frame as it was sent.

The wrapper changes the order in which tasks run. It is therefore installed only for plans that have such a fault, and
other saved plans replay unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from enum import Enum
from functools import partial
from random import Random
from typing import Final

import msgspec
import trio

from trioquorum.errors import ConnectFailed, LinkClosed, PeerProtocolError
from trioquorum.events import CandidacyWithdrawn, Elected, Event
from trioquorum.simulator.java_peers import ELECTION_PORTS, WrappingListener
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.transport import Address, Link, Listener, NowaitLink, Transport, Transports
from trioquorum.wire.quorum import decode_packets

PROXY_ROUND_TRIP_S: Final = 0.001


class LinkFaults:
    """The link faults of one ensemble. ``decode_errors`` holds each receiver and error of a changed frame."""

    def __init__(self) -> None:
        self.peer_ids: dict[str, int] = {}  # by node
        self.decode_errors: set[tuple[int, str]] = set()
        self.active: list[LinkFault] = []
        self._waiters = trio.lowlevel.ParkingLot()

    def install(self, ensemble: MemoryEnsemble) -> None:
        """Wrap the transport of every peer, below its other wrappers. Call this before the peers start."""

        def reaches(outer: Callable[[Transport], Transports], peer: int, network: Transport) -> Transports:
            return outer(_FaultyTransport(network, self, peer))

        for peer in ensemble.peers.values():
            self.peer_ids[peer.node] = peer.id
            peer.reaches = partial(reaches, peer.reaches, peer.id)

    @contextmanager
    def apply(self, fault: LinkFault) -> Iterator[None]:
        """Keep ``fault`` in force for the duration of the block."""
        self.active.append(fault)
        try:
            yield
        finally:
            self.active.remove(fault)
            self.wake()

    @contextmanager
    def fail_next_winner(self, ensemble: MemoryEnsemble) -> Iterator[None]:
        """Drop the connections to the winner of each election, until one of them withdraws or this block ends."""
        winners: set[int] = set()
        has_withdrawn = False

        def on_event(peer: int, event: Event) -> None:
            nonlocal has_withdrawn
            if isinstance(event, CandidacyWithdrawn) and peer in winners:
                has_withdrawn = True
                winners.clear()
                self.wake()
            elif isinstance(event, Elected) and not (has_withdrawn or ensemble.peers[event.leader].established):
                winners.add(event.leader)  # A voter may dial before the winner knows the result.

        unsubscribe = ensemble.subscribe(on_event)
        try:
            with self.apply(BlockedPort(Response.DROP, tuple(ensemble.peers), winners)):
                yield
        finally:
            unsubscribe()

    def find_response(self, dialler: int, address: Address) -> Response | None:
        """Return the response of the blocked port at ``address`` to ``dialler``, or None if the port works."""
        listener, port = self.peer_ids.get(address.host), _port_name(address)
        blocks = (it for it in self.active if isinstance(it, BlockedPort) and port in it.ports)
        return next((it.response for it in blocks if dialler in it.diallers and listener in it.listeners), None)

    def is_stalled(self, sender: int, receiver: int, frame: bytes) -> bool:
        """Return whether ``frame`` is too large for the path between two peers."""
        holes = (it for it in self.active if isinstance(it, MtuBlackHole))
        return any(it.peer in (sender, receiver) and len(frame) > it.bytes_max for it in holes)

    def corrupt(self, sender: int, receiver: int, frame: bytes) -> bytes:
        """Return ``frame`` as it arrives, with at most one changed byte.

        ``ByteNoise`` spares ZooKeeper's packets, which have no checksum (guarantees.md). It cannot tell them from the
        chunks of a snapshot, so ``ChangedValue`` damages those.
        """
        for it in self.active:
            if isinstance(it, ChangedValue) and it.receiver == receiver and it.old in frame and not it.is_done:
                it.is_done = True
                return frame.replace(it.old, it.new, 1)
        noise = next((it for it in self.active if isinstance(it, ByteNoise) and it.peer in (sender, receiver)), None)
        if noise is None or noise.rng.random() >= noise.rate * len(frame) or _find_decode_error(frame):
            return frame
        changed = bytearray(frame)
        changed[noise.rng.randrange(len(frame))] ^= noise.rng.randrange(1, 256)
        noise.changed_frames += 1
        if error := _find_decode_error(bytes(changed)):
            self.decode_errors.add((receiver, error))
        return bytes(changed)

    async def wait_while(self, is_blocked: Callable[[], bool]) -> None:
        """Wait until ``is_blocked`` returns false. It is called again after each ``wake``."""
        await trio.lowlevel.checkpoint()
        while is_blocked():
            await self._waiters.park()

    def wake(self) -> None:
        """Wake the waiting tasks, because a fault has ended or a link was closed."""
        self._waiters.unpark_all()


class Response(Enum):
    """The effect of a blocked port on new connections. A proxy accepts them before it closes them or stays silent."""

    DROP = "dropped"
    REFUSE = "refused"
    CLOSE = "accepted and closed"
    SILENCE = "accepted and ignored"


class BlockedPort(msgspec.Struct, eq=False):
    """New connections from ``diallers`` to these ``ports`` of ``listeners`` fail. Existing connections still work."""

    response: Response
    diallers: Collection[int]
    listeners: Collection[int]
    ports: tuple[str, ...] = ("quorum",)

    def __str__(self) -> str:
        path = f"from {sorted(self.diallers)} to {sorted(self.listeners)}"
        return f"{' and '.join(self.ports)} connections {path} are {self.response.value}"


class MtuBlackHole(msgspec.Struct, eq=False):
    """Each direction of the quorum links of ``peer`` stalls at its first frame above ``bytes_max``."""

    peer: int
    bytes_max: int

    def __str__(self) -> str:
        return f"the quorum links of peer {self.peer} stall above {self.bytes_max} bytes"


class ByteNoise(msgspec.Struct, eq=False):
    """Each byte of the packets from and to ``peer`` changes with the probability ``rate``."""

    peer: int
    rate: float
    rng: Random
    changed_frames: int = 0


class ChangedValue(msgspec.Struct, eq=False):
    """The first frame for ``receiver`` that contains the bytes ``old`` arrives with ``new`` instead."""

    receiver: int
    old: bytes
    new: bytes
    is_done: bool = False


LinkFault = BlockedPort | MtuBlackHole | ByteNoise | ChangedValue


def _port_name(address: Address) -> str:
    """Classify an address that a peer dials. The port of an observer master counts as a quorum port."""
    return "election" if address.port in ELECTION_PORTS else "quorum"


def _find_decode_error(frame: bytes) -> str:
    try:
        decode_packets(frame)
    except PeerProtocolError as error:
        return str(error)
    return ""


class _FaultyTransport:
    def __init__(self, inner: Transport, faults: LinkFaults, peer: int) -> None:
        self._inner = inner
        self._faults = faults
        self._peer = peer

    async def listen(self, address: Address, *, frame_bytes_max: int) -> Listener:
        listener = await self._inner.listen(address, frame_bytes_max=frame_bytes_max)
        return WrappingListener(listener, partial(self._wrap, address))

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        response = partial(self._faults.find_response, self._peer, address)
        await self._faults.wait_while(lambda: response() is Response.DROP)
        if response() is None:
            return self._wrap(address, await self._inner.connect(address, frame_bytes_max=frame_bytes_max))
        if response() is Response.REFUSE:
            raise ConnectFailed(f"{address}: connection refused")
        return _ProxyLink(str(address), self._faults, lambda: response() is Response.SILENCE)

    def _wrap(self, address: Address, link: Link) -> Link:
        sender = self._faults.peer_ids.get(Address.parse(link.remote).host)
        if sender is None or _port_name(address) != "quorum":
            return link
        assert isinstance(link, NowaitLink)
        return _QuorumLink(link, self._faults, sender, self._peer)


class _ProxyLink:
    """A link to a proxy that forwards nothing. The proxy closes it as soon as ``is_silent`` returns false."""

    def __init__(self, remote: str, faults: LinkFaults, is_silent: Callable[[], bool]) -> None:
        self.remote = remote
        self._faults = faults
        self._is_silent = is_silent
        self._closed = False

    async def send(self, frame: bytes) -> None:
        del frame
        await trio.lowlevel.checkpoint()
        if self._closed:
            raise LinkClosed(f"{self.remote}: closed")

    async def receive(self) -> bytes:
        await trio.sleep(PROXY_ROUND_TRIP_S)
        await self._faults.wait_while(lambda: self._is_silent() and not self._closed)
        self._closed = True
        raise LinkClosed(f"{self.remote}: closed")

    async def aclose(self) -> None:
        self._closed = True
        self._faults.wake()
        await trio.lowlevel.checkpoint()


class _QuorumLink:
    """One end of a quorum link, which stalls or changes the frames that ``receiver`` gets from ``sender``."""

    def __init__(self, inner: NowaitLink, faults: LinkFaults, sender: int, receiver: int) -> None:
        self.remote = inner.remote
        self.send, self.send_nowait, self.send_rest = inner.send, inner.send_nowait, inner.send_rest
        self._inner = inner
        self._faults = faults
        self._ends = sender, receiver
        self._stalled: bytes | None = None  # kept here, because a cancelled ``receive`` must lose nothing
        self._closed = False

    async def receive(self) -> bytes:
        frame = await self._inner.receive() if self._stalled is None else self._stalled
        is_stalled = partial(self._faults.is_stalled, *self._ends, frame)
        if self._stalled is not None or is_stalled():
            self._stalled = frame
            await self._faults.wait_while(lambda: is_stalled() and not self._closed)
            self._stalled = None
            if self._closed:
                raise LinkClosed(f"{self.remote}: closed at this end")
        return self._faults.corrupt(*self._ends, frame)

    async def aclose(self) -> None:
        self._closed = True
        self._faults.wake()
        await self._inner.aclose()
