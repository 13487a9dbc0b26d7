"""Emulates ZooKeeper's Java servers in simulated ensembles: their wire format and their packet timing."""

from collections.abc import Callable, Collection, Iterable, Iterator
from random import Random
from typing import Final

import msgspec
import trio

from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.server.peer.links.java import NATIVE_MARKER
from trioquorum.simulator.workloads.reconfig import ALTERNATE_PORTS
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.testing.network import CLIENT_PORT, ELECTION_PORT
from trioquorum.transport import Address, Link, Listener, Transport, Transports
from trioquorum.wire.java import FromLearner, FromMaster
from trioquorum.wire.quorum import JuteSplitter, PacketType, QuorumPacket, decode_packets, encode_jute, encode_packets

PACKET_BYTES_MAX: Final = 64 << 20
COUNTER_MASK: Final = 0xFFFFFFFF


class SyncStreamParser:
    """Parses a leader's packets for the transactions that a learner receives as committed before NEWLEADER.

    ``complete`` is true once NEWLEADER or a snapshot has arrived.
    """

    def __init__(self) -> None:
        self.zxids: list[int] = []
        self.complete = False
        self._splitter = JuteSplitter(PACKET_BYTES_MAX)

    def read(self, data: bytes) -> None:
        """Parse the next bytes from the leader."""
        if self.complete:
            return
        for packet in self._splitter.feed(data):
            if packet.type == PacketType.COMMIT and not self.complete:
                self.zxids.append(packet.zxid)
            elif packet.type in (PacketType.NEWLEADER, PacketType.SNAP):
                self.complete = True


class JavaDialect:
    """Rewrites the packets of one end of a link to match a ZooKeeper version drawn from ``rng``.

    A Java leader pings learners that have not yet received UPTODATE, and does not hold commits back until then. Up to
    3.9.2 a Java learner acknowledges each transaction of a DIFF separately, after UPTODATE.
    """

    def __init__(self, rng: Random, *, learns: bool) -> None:
        self._is_learner = learns
        self._passthrough = rng.random() < 0.5  # Once true, packets pass unchanged.
        self._history = SyncStreamParser()
        self._acks = 0  # of NEWLEADER and UPTODATE
        self._last = 0

    def heard(self, data: bytes) -> None:
        """Observe bytes received from the other end."""
        if self._is_learner and not self._passthrough:
            self._history.read(data)

    def outgoing(self, data: bytes) -> bytes:
        """Return the bytes to send instead of ``data``, which holds whole packets or part of a snapshot."""
        if self._passthrough:
            return data
        packets = JuteSplitter(PACKET_BYTES_MAX).feed(data)
        return self._from_learner(data, packets) if self._is_learner else self._from_leader(data, packets)

    def _from_leader(self, data: bytes, packets: list[QuorumPacket]) -> bytes:
        for at, packet in enumerate(packets):
            if packet.type == PacketType.SNAP:
                self._passthrough = True  # Snapshot bytes follow, not packets.
            elif packet.type in (PacketType.PROPOSAL, PacketType.NEWLEADER):
                self._last = packet.zxid
            elif packet.type == PacketType.UPTODATE:
                self._passthrough = True
                ping = QuorumPacket(PacketType.PING, self._last)
                return b"".join(map(encode_jute, [ping, *packets[:at], *packets[at + 1 :], packet]))
        return data

    def _from_learner(self, data: bytes, packets: list[QuorumPacket]) -> bytes:
        if any(packet.type == PacketType.OBSERVERINFO for packet in packets):
            self._passthrough = True  # Observers acknowledge no transactions.
        self._acks += sum(packet.type == PacketType.ACK and not packet.zxid & COUNTER_MASK for packet in packets)
        if self._acks < 2:
            return data
        self._passthrough = True
        return data + b"".join(encode_jute(QuorumPacket(PacketType.ACK, zxid)) for zxid in self._history.zxids)


# Peers that emulate ZooKeeper's Java servers in in-memory ensembles.
#
# Such a peer is a trioquorum peer behind links that speak Java's protocol. Its votes lack the trioquorum marker, so all
# others treat it as a Java server, and it treats them likewise. Traffic between the two kinds then passes the
# translators at both ends and arrives as Java's does: fragmented differently, with repeated votes, early commits and
# late acknowledgements. Links between two ordinary peers are unchanged.

LENGTH_BYTES: Final = 4
PIECE_BYTES_MAX: Final = 64 << 10
ELECTION_PORTS: Final = frozenset((ELECTION_PORT, *ALTERNATE_PORTS["election"]))
_JAVA_HANDSHAKES: Final = (b"\xff\xff\xff\xff", b"\0\0\0\0")


class Stream:
    """A ``ByteLink`` over a link of frames, fragmented at arbitrary offsets.

    ``java``: this end emulates a Java server. ``greets``: the connecting side sends Java's election handshake.
    ``dialect`` rewrites this end's packets between leader and learner.
    """

    def __init__(
        self,
        link: Link,
        frame_bytes_max: int,
        rng: Random,
        *,
        java: bool,
        dialled: bool,
        greets: bool,
        dialect: JavaDialect | None,
    ) -> None:
        self._link = link
        self._frame_bytes_max = frame_bytes_max
        self._rng = rng
        self._java = java
        self._dialled = dialled
        self._has_handshake = greets
        self._dialect = dialect
        self._unread = b""
        self._handshake_done = False

    @property
    def remote(self) -> str:
        """The address of the other end."""
        return self._link.remote

    async def _receive_more(self) -> None:
        data = await self._link.receive()
        if self._dialect is not None:
            self._dialect.heard(data)
        self._unread += data

    async def peek(self, count: int) -> bytes:
        """Return the next ``count`` bytes without consuming them. A Java end closes on a trioquorum handshake."""
        await trio.lowlevel.checkpoint()
        while len(self._unread) < count:
            await self._receive_more()
        if self._java and self._has_handshake and self._unread[:count] not in _JAVA_HANDSHAKES:
            raise LinkClosed("unexpected first packet on a link to a Java peer")
        return self._unread[:count]

    async def read(self, bytes_max: int) -> bytes:
        """Return the available bytes, at least one and at most ``bytes_max``."""
        await trio.lowlevel.checkpoint()
        while not self._unread:
            await self._receive_more()
        data, self._unread = self._unread[:bytes_max], self._unread[bytes_max:]
        return data

    async def write(self, data: bytes) -> None:
        """Send bytes. A Java end fragments them at random, except for the handshake."""
        await trio.lowlevel.checkpoint()
        if self._dialect is not None:
            data = self._dialect.outgoing(data)
        at = 0
        while at < len(data):
            size = (
                self._rng.choice((4, 100, PIECE_BYTES_MAX)) if self._java and self._handshake_done else PIECE_BYTES_MAX
            )
            await self._link.send(data[at : at + size])
            at += size
        self._handshake_done = True

    async def send(self, frame: bytes) -> None:
        """Send one length-prefixed frame."""
        if self._java:
            if self._has_handshake and self._dialled and not self._handshake_done:
                raise LinkClosed("a Java peer only sends its own handshake")
            frame = frame.removesuffix(NATIVE_MARKER)
        await self.write(len(frame).to_bytes(LENGTH_BYTES, "big") + frame)

    async def receive(self) -> bytes:
        """Receive one length-prefixed frame."""
        await trio.lowlevel.checkpoint()
        while len(self._unread) < LENGTH_BYTES:
            await self._receive_more()
        size = int.from_bytes(self._unread[:LENGTH_BYTES], "big")
        if size > self._frame_bytes_max:
            await self.aclose()
            raise PeerProtocolError(f"frame of {size} bytes exceeds the limit of {self._frame_bytes_max}")
        while len(self._unread) < LENGTH_BYTES + size:
            await self._receive_more()
        frame, self._unread = self._unread[LENGTH_BYTES:][:size], self._unread[LENGTH_BYTES + size :]
        return frame.removesuffix(NATIVE_MARKER) if self._java else frame

    async def aclose(self) -> None:
        """Close both directions."""
        await self._link.aclose()


class MixedTransport:
    """The transport of one ``node`` in an ensemble where the nodes in ``java`` emulate ZooKeeper servers."""

    def __init__(self, inner: Transport, node: str, java: Collection[str], rng: Random) -> None:
        self._inner = inner
        self._node = node
        self._java = java
        self._rng = rng

    async def listen(self, address: Address, *, frame_bytes_max: int) -> Listener:
        """Bind ``address``."""
        listener = await self._inner.listen(_in_memory(address), frame_bytes_max=frame_bytes_max)
        if address.port == CLIENT_PORT:
            return listener
        return WrappingListener(
            listener, lambda link: self._wrap_link(link, address.port, frame_bytes_max, dialled=False)
        )

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        """Connect to ``address``, ignoring its scheme: Java identifies itself by host and port only."""
        address = _in_memory(address)
        link = await self._inner.connect(address, frame_bytes_max=frame_bytes_max)
        return self._wrap_link(link, address.port, frame_bytes_max, dialled=True)

    def _wrap_link(self, link: Link, port: int, frame_bytes_max: int, *, dialled: bool) -> Link:
        java = self._node in self._java
        if not java and Address.parse(link.remote).host not in self._java:
            return link
        greets = port in ELECTION_PORTS
        dialect = JavaDialect(self._rng, learns=dialled) if java and not greets else None
        return Stream(link, frame_bytes_max, self._rng, java=java, dialled=dialled, greets=greets, dialect=dialect)


class WrappingListener:
    """A listener that passes each accepted link through ``wrap_link``."""

    def __init__(self, inner: Listener, wrap_link: Callable[[Link], Link]) -> None:
        self._inner = inner
        self._wrap_link = wrap_link

    @property
    def address(self) -> Address:
        """The bound address."""
        return self._inner.address

    async def accept(self) -> Link:
        """Accept and wrap the next link."""
        return self._wrap_link(await self._inner.accept())

    async def aclose(self) -> None:
        """Release the address."""
        await self._inner.aclose()


def _in_memory(address: Address) -> Address:
    return msgspec.structs.replace(address, scheme="memory")


class _LinkDecoder:
    """Decodes both directions of one leader-learner link into trioquorum frames."""

    def __init__(self) -> None:
        self.learner = FromLearner(PACKET_BYTES_MAX, lambda _: False)
        self.master = FromMaster(PACKET_BYTES_MAX)
        self.history = SyncStreamParser()

    def frames(self, data: bytes, *, learner_sends: bool) -> Iterator[bytes]:
        """Yield the frames that ``data`` completes, without ACKs that the ACK of NEWLEADER already covers."""
        if not learner_sends:
            self.history.read(data)
            yield from self.master.incoming(data)
            return
        for frame in self.learner.incoming(data):
            packets = decode_packets(frame)
            news = [it for it in packets if it.type != PacketType.ACK or it.zxid not in self.history.zxids]
            if news:
                yield encode_packets(news)


class JavaFrameTranslator:
    """Translates traffic to and from Java peers into trioquorum frames for the safety checker."""

    def __init__(self, java: Collection[str]) -> None:
        self._java = frozenset(java)
        self._links: dict[int, _LinkDecoder] = {}

    def frames(self, nodes: tuple[str, str], port: int, dialler_sends: bool, data: bytes, link: int) -> Iterable[bytes]:
        """See ``MemoryEnsemble.translate_frame``."""
        if port == CLIENT_PORT or self._java.isdisjoint(nodes):
            return (data,)
        if port in ELECTION_PORTS:
            return ()
        return self._links.setdefault(link, _LinkDecoder()).frames(data, learner_sends=dialler_sends)


def emulate_java(ensemble: MemoryEnsemble, ids: Iterable[int], seed: int) -> None:
    """Make these peers emulate ZooKeeper servers. Must be called before any peer is started."""
    java = frozenset(ensemble.peers[peer].node for peer in ids)
    ensemble.translate_frame = JavaFrameTranslator(java).frames
    for peer in ensemble.peers.values():
        rng = Random(f"java/{seed}/{peer.id}")

        def reaches(network: Transport, node: str = peer.node, rng: Random = rng) -> Transports:
            both = MixedTransport(network, node, java, rng)
            return Transports(memory=both, tcp=both)

        peer.reaches = reaches
