"""How ZooKeeper's servers time what they say between leader and learners, where that differs from ours."""

from collections.abc import Callable, Collection, Iterable, Iterator
from random import Random
from typing import Final

import msgspec
import trio

from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.peer.java import MARK
from trioquorum.simulator.workloads.reconfig import MOVED
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.testing.network import CLIENT_PORT, ELECTION_PORT
from trioquorum.transport import Address, Link, Listener, Transport, Transports
from trioquorum.wire.java import FromLearner, FromMaster
from trioquorum.wire.quorum import JuteSplitter, PacketType, QuorumPacket, decode_packets, encode_jute, encode_packets

PACKET_BYTES_MAX: Final = 64 << 20
COUNTER_MASK: Final = 0xFFFFFFFF


class History:
    """The transactions that a learner gets as committed before NEWLEADER, read from what its leader says.

    ``complete`` once that has come; a snapshot ends the reading.
    """

    def __init__(self) -> None:
        self.zxids: list[int] = []
        self.complete = False
        self._splitter = JuteSplitter(PACKET_BYTES_MAX)

    def read(self, data: bytes) -> None:
        """The leader said this."""
        if self.complete:
            return
        for packet in self._splitter.feed(data):
            if packet.type == PacketType.COMMIT and not self.complete:
                self.zxids.append(packet.zxid)
            elif packet.type in (PacketType.NEWLEADER, PacketType.SNAP):
                self.complete = True


class JavaDialect:
    """One end of a link that passes for Java's, of a version that ``rng`` draws.

    A leader of Java's pings learners that have not heard UPTODATE yet, and holds no commits back until then. Up to
    3.9.2 its learners acknowledge each transaction of a difference by itself, behind UPTODATE.
    """

    def __init__(self, rng: Random, *, learns: bool) -> None:
        self._learns = learns
        self._over = rng.random() < 0.5  # Nothing is different from here on.
        self._history = History()
        self._acks = 0  # of NEWLEADER and UPTODATE
        self._last = 0

    def heard(self, data: bytes) -> None:
        """The other end said this."""
        if self._learns and not self._over:
            self._history.read(data)

    def outgoing(self, data: bytes) -> bytes:
        """What leaves instead of ``data``, which is some whole packets, or a piece of a snapshot."""
        if self._over:
            return data
        packets = JuteSplitter(PACKET_BYTES_MAX).feed(data)
        return self._from_learner(data, packets) if self._learns else self._from_leader(data, packets)

    def _from_leader(self, data: bytes, packets: list[QuorumPacket]) -> bytes:
        for at, packet in enumerate(packets):
            if packet.type == PacketType.SNAP:
                self._over = True  # What follows are no packets.
            elif packet.type in (PacketType.PROPOSAL, PacketType.NEWLEADER):
                self._last = packet.zxid
            elif packet.type == PacketType.UPTODATE:
                self._over = True
                ping = QuorumPacket(PacketType.PING, self._last)
                return b"".join(map(encode_jute, [ping, *packets[:at], *packets[at + 1 :], packet]))
        return data

    def _from_learner(self, data: bytes, packets: list[QuorumPacket]) -> bytes:
        if any(packet.type == PacketType.OBSERVERINFO for packet in packets):
            self._over = True  # Observers acknowledge no transactions.
        self._acks += sum(packet.type == PacketType.ACK and not packet.zxid & COUNTER_MASK for packet in packets)
        if self._acks < 2:
            return data
        self._over = True
        return data + b"".join(encode_jute(QuorumPacket(PacketType.ACK, zxid)) for zxid in self._history.zxids)


# Peers that pass for ZooKeeper's own servers, in ensembles in memory.
#
# Such a peer is one of ours behind links on which it says and hears what Java would: its votes have no mark of ours, so
# all others take it for one of ZooKeeper's, and it takes them for the same. Whatever goes between the two kinds then
# passes the translators of both ends, and comes as Java's does: in other pieces, votes repeated, commits early,
# acknowledgements late. Links between two peers of ours stay as they are.

LENGTH_BYTES: Final = 4
PIECE_BYTES_MAX: Final = 64 << 10
ELECTION_PORTS: Final = frozenset((ELECTION_PORT, *MOVED["election"]))
_JAVA_GREETS: Final = (b"\xff\xff\xff\xff", b"\0\0\0\0")


class Stream:
    """A ``ByteLink`` over a link of frames, cut anywhere.

    ``java`` says that this end passes for one of ZooKeeper's, ``greets`` that whoever dialled introduces itself as Java
    does between voters, ``dialect`` how this end speaks between leader and learner.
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
        self._greets = greets
        self._dialect = dialect
        self._unread = b""
        self._greeted = False

    @property
    def remote(self) -> str:
        """Who is at the other end."""
        return self._link.remote

    async def _more(self) -> None:
        data = await self._link.receive()
        if self._dialect is not None:
            self._dialect.heard(data)
        self._unread += data

    async def peek(self, count: int) -> bytes:
        """The next ``count`` bytes; they stay. Java closes where it is greeted as we greet each other."""
        await trio.lowlevel.checkpoint()
        while len(self._unread) < count:
            await self._more()
        if self._java and self._greets and self._unread[:count] not in _JAVA_GREETS:
            raise LinkClosed("unexpected first packet on a link to a Java peer")
        return self._unread[:count]

    async def read(self, bytes_max: int) -> bytes:
        """The next bytes, as many as there are."""
        await trio.lowlevel.checkpoint()
        while not self._unread:
            await self._more()
        data, self._unread = self._unread[:bytes_max], self._unread[bytes_max:]
        return data

    async def write(self, data: bytes) -> None:
        """Hand over bytes; who passes for Java cuts them as it likes, but for the greeting."""
        await trio.lowlevel.checkpoint()
        if self._dialect is not None:
            data = self._dialect.outgoing(data)
        at = 0
        while at < len(data):
            size = self._rng.choice((4, 100, PIECE_BYTES_MAX)) if self._java and self._greeted else PIECE_BYTES_MAX
            await self._link.send(data[at : at + size])
            at += size
        self._greeted = True

    async def send(self, frame: bytes) -> None:
        """One frame behind its length."""
        if self._java:
            if self._greets and self._dialled and not self._greeted:
                raise LinkClosed("Java greets in its own way only")
            frame = frame.removesuffix(MARK)
        await self.write(len(frame).to_bytes(LENGTH_BYTES, "big") + frame)

    async def receive(self) -> bytes:
        """The next frame."""
        await trio.lowlevel.checkpoint()
        while len(self._unread) < LENGTH_BYTES:
            await self._more()
        size = int.from_bytes(self._unread[:LENGTH_BYTES], "big")
        if size > self._frame_bytes_max:
            await self.aclose()
            raise PeerProtocolError(f"frame of {size} bytes, at most {self._frame_bytes_max} are taken")
        while len(self._unread) < LENGTH_BYTES + size:
            await self._more()
        frame, self._unread = self._unread[LENGTH_BYTES:][:size], self._unread[LENGTH_BYTES + size :]
        return frame.removesuffix(MARK) if self._java else frame

    async def aclose(self) -> None:
        """Close both directions."""
        await self._link.aclose()


class MixedTransport:
    """The transport of one ``node``, where the nodes of ``java`` pass for ZooKeeper's servers."""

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
        return _Accepting(listener, lambda link: self._of_kind(link, address.port, frame_bytes_max, dialled=False))

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        """Dial ``address``; Java names itself by host and port alone."""
        address = _in_memory(address)
        link = await self._inner.connect(address, frame_bytes_max=frame_bytes_max)
        return self._of_kind(link, address.port, frame_bytes_max, dialled=True)

    def _of_kind(self, link: Link, port: int, frame_bytes_max: int, *, dialled: bool) -> Link:
        java = self._node in self._java
        if not java and Address.parse(link.remote).host not in self._java:
            return link
        greets = port in ELECTION_PORTS
        dialect = JavaDialect(self._rng, learns=dialled) if java and not greets else None
        return Stream(link, frame_bytes_max, self._rng, java=java, dialled=dialled, greets=greets, dialect=dialect)


class _Accepting:
    def __init__(self, inner: Listener, of_kind: Callable[[Link], Link]) -> None:
        self._inner = inner
        self._of_kind = of_kind

    @property
    def address(self) -> Address:
        return self._inner.address

    async def accept(self) -> Link:
        return self._of_kind(await self._inner.accept())

    async def aclose(self) -> None:
        await self._inner.aclose()


def _in_memory(address: Address) -> Address:
    return msgspec.structs.replace(address, scheme="memory")


class _LinkDecoder:
    """Both directions of one link between leader and learner, as frames of ours."""

    def __init__(self) -> None:
        self.learner = FromLearner(PACKET_BYTES_MAX, lambda _: False)
        self.master = FromMaster(PACKET_BYTES_MAX)
        self.history = History()

    def frames(self, data: bytes, *, learner_sends: bool) -> Iterator[bytes]:
        """What ``data`` completes; without what is acknowledged twice, by NEWLEADER's acknowledgement and by itself."""
        if not learner_sends:
            self.history.read(data)
            yield from self.master.incoming(data)
            return
        for frame in self.learner.incoming(data):
            packets = decode_packets(frame)
            news = [it for it in packets if it.type != PacketType.ACK or it.zxid not in self.history.zxids]
            if news:
                yield encode_packets(news)


class Interpreter:
    """Tells ``safety`` in frames of ours what goes between peers of both kinds."""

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
    """Let these peers pass for ZooKeeper's from their next start on; nobody may have been started yet."""
    java = frozenset(ensemble.peers[peer].node for peer in ids)
    ensemble.translate_frame = Interpreter(java).frames
    for peer in ensemble.peers.values():
        rng = Random(f"java/{seed}/{peer.id}")

        def reaches(network: Transport, node: str = peer.node, rng: Random = rng) -> Transports:
            both = MixedTransport(network, node, java, rng)
            return Transports(memory=both, tcp=both)

        peer.reaches = reaches
