"""Translates between ZooKeeper's leader-learner protocol and trioquorum's (quorum-protocol §2, §8–§12). Pure.

trioquorum sends lists of packets in frames, and its ACK and COMMIT are cumulative. ZooKeeper sends single packets and
expects an ACK and a COMMIT for each PROPOSAL. The classes here translate one link in both directions, so that leader,
learner and log are the same for both kinds of peers.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from librt.strings import read_i32_be

from trioquorum.errors import PeerProtocolError
from trioquorum.limits import REQUEST_BYTES_MAX
from trioquorum.wire.fields import encode_text
from trioquorum.wire.quorum import (
    LEARNER_INFO_BYTES,
    LOCAL_SESSION_ZXID,
    LOW_DISK_SPACE,
    JuteSplitter,
    PacketType,
    QuorumPacket,
    decode_packets,
    decode_touched,
    encode_jute,
    encode_packets,
    encode_touched,
)
from trioquorum.wire.txn import creates_container_or_ttl

# ZooKeeper sends a snapshot inline between packets, without a length, so it must be parsed to find its end.

SIGNATURE: Final = encode_text("BenWasHere")
"""The marker that follows a snapshot."""

FIELD_BYTES_MAX: Final = 2 * REQUEST_BYTES_MAX
"""Upper bound on a znode's path or data; a larger length indicates corruption."""

_SESSION_BYTES: Final = 12
_ACL_HEAD_BYTES: Final = 12  # ACL id and entry count
_NODE_TAIL_BYTES: Final = 68  # ACL id and stat
_END_OF_NODES: Final = encode_text("/")


class SnapshotSplitter:
    """Finds the end of the snapshot that follows a SNAP packet, in a stream that arrives in chunks of any size.

    Once the signature has arrived, ``rest`` holds the bytes after it. At most one incomplete znode is buffered.
    """

    def __init__(self) -> None:
        self.rest: bytes | None = None
        self._waiting: list[bytes] = []
        self._waiting_bytes = 0
        self._bytes_needed = 0  # bytes needed before parsing can continue
        self._data = b""
        self._at = 0
        self._remaining = 0
        self._step: Callable[[], bool] = self._sessions

    def feed(self, data: bytes) -> bytes:
        """Consume a chunk and return the next complete bytes of the snapshot, without the signature.

        Raises:
            PeerProtocolError: the snapshot is malformed.
        """
        self._waiting.append(data)
        self._waiting_bytes += len(data)
        if len(self._data) + self._waiting_bytes < self._bytes_needed:
            return b""  # Joining on every chunk would copy a large field once per chunk.
        self._data = b"".join((self._data, *self._waiting))
        self._waiting.clear()
        self._at = self._waiting_bytes = self._bytes_needed = 0
        while self._step():
            pass
        done, self._data = self._data[: self._at], self._data[self._at :]
        self._bytes_needed = max(self._bytes_needed - self._at, 0)
        if self.rest is not None:
            self._data = b""
        return done

    # Parser steps: each skips one element if it is complete, and returns whether it did

    def _count(self, step: Callable[[], bool]) -> bool:
        if len(self._data) - self._at < 4:
            return False
        self._remaining = read_i32_be(self._data, self._at)
        if self._remaining < 0:
            raise PeerProtocolError(f"invalid list length {self._remaining} in a snapshot")
        self._at += 4
        self._step = step
        return True

    def _sessions(self) -> bool:
        return self._count(self._session)

    def _session(self) -> bool:
        available = min(self._remaining, (len(self._data) - self._at) // _SESSION_BYTES)
        self._at += available * _SESSION_BYTES
        self._remaining -= available
        if self._remaining:
            return False
        self._step = self._acls
        return True

    def _acls(self) -> bool:
        return self._count(self._acl)

    def _acl(self) -> bool:
        if not self._remaining:
            self._step = self._node
            return True
        at = self._at + _ACL_HEAD_BYTES
        if at > len(self._data):
            return False
        count: int = read_i32_be(self._data, at - 4)
        if count > FIELD_BYTES_MAX:
            raise PeerProtocolError(f"invalid ACL length {count} in a snapshot")
        for _ in range(count):
            at = self._field_end(self._field_end(at + 4))
            if at > len(self._data):
                return False
        self._at = at
        self._remaining -= 1
        return True

    def _field_end(self, at: int) -> int:
        """Return the offset after the ustring or buffer at ``at``, beyond the data if the field is incomplete."""
        if at + 4 > len(self._data):
            return len(self._data) + 1
        size: int = read_i32_be(self._data, at)
        if size > FIELD_BYTES_MAX:
            raise PeerProtocolError(f"invalid field length {size} in a snapshot")
        end: int = at + 4 + max(size, 0)
        if end > len(self._data):
            self._bytes_needed = end
        return end

    def _node(self) -> bool:
        data, at = self._data, self._at
        size = len(data)
        while True:
            data_at = self._field_end(at)
            if data_at > size:
                break
            if data_at - at == len(_END_OF_NODES) and data.startswith(_END_OF_NODES, at):
                at = data_at
                self._step = self._signature
                break
            end = self._field_end(data_at) + _NODE_TAIL_BYTES
            if end > size:
                break
            at = end
        self._at = at
        return self._step == self._signature

    def _signature(self) -> bool:
        end = self._at + len(SIGNATURE)
        found = self._data[self._at : end]
        if not SIGNATURE.startswith(found):
            raise PeerProtocolError("missing signature at the end of a snapshot")
        if len(found) == len(SIGNATURE):
            self.rest = self._data[end:]
        return False


COUNTER_MASK: Final = 0xFFFFFFFF
CONTAINERS_UNSUPPORTED: Final = (
    "it runs ZooKeeper 3.4, which does not start on containers or TTL nodes; delete them or upgrade it"
)
_NO_ZXID: Final = -1


class Translator(Protocol):
    """Translates one link between trioquorum frames and ZooKeeper's byte stream."""

    def outgoing(self, frame: bytes) -> bytes:
        """Translate a trioquorum frame to the bytes for the ZooKeeper peer, which may be empty."""

    def incoming(self, data: bytes) -> list[bytes]:
        """Translate a chunk of any size from the ZooKeeper peer to trioquorum frames.

        Raises:
            PeerProtocolError: the stream is malformed and cannot be read further.
        """


class FromMaster:
    """Translates between a trioquorum learner and a ZooKeeper leader or ObserverMaster."""

    def __init__(self, packet_bytes_max: int) -> None:
        self._splitter = JuteSplitter(packet_bytes_max)
        self._snapshot: SnapshotSplitter | None = None  # set while a snapshot is being received
        self._to_acknowledge: deque[int] = deque()
        self._has_history = False
        self._last_proposed = _NO_ZXID

    def outgoing(self, frame: bytes) -> bytes:
        """Translate a frame for the leader; a cumulative ACK becomes one ACK per proposal."""
        return b"".join([self._outgoing(packet) for packet in decode_packets(frame)])

    def _outgoing(self, packet: QuorumPacket) -> bytes:
        kind = packet.type
        if kind == PacketType.ACK and packet.zxid & COUNTER_MASK:
            waiting, acks = self._to_acknowledge, []
            while waiting and waiting[0] <= packet.zxid:
                acks.append(encode_jute(QuorumPacket(kind, waiting.popleft())))
            return b"".join(acks)
        if kind == PacketType.PING:
            touched = [each for each in decode_touched(packet.data or b"") if each[0] != LOW_DISK_SPACE]
            return encode_jute(QuorumPacket(kind, packet.zxid, encode_touched(touched)))
        if kind == PacketType.REQUEST:
            return encode_jute(QuorumPacket(kind, _NO_ZXID, packet.data, packet.auth))
        return encode_jute(packet)

    def incoming(self, data: bytes) -> list[bytes]:
        """Translate the leader's bytes to frames; a snapshot becomes raw frames that end with an empty one."""
        frames: list[bytes] = []
        while True:
            if self._snapshot is not None:
                if part := self._snapshot.feed(data):
                    frames.append(part)
                if self._snapshot.rest is None:
                    return frames
                frames.append(b"")
                data, self._snapshot = self._snapshot.rest, None
            packets = self._splitter.feed(data)
            if packets:
                frames.append(encode_packets([self._incoming(packet) for packet in packets]))
            if not packets or packets[-1].type != PacketType.SNAP:
                return frames
            data, self._snapshot = self._splitter.rest(), SnapshotSplitter()

    def _incoming(self, packet: QuorumPacket) -> QuorumPacket:
        kind = packet.type
        if kind == PacketType.PROPOSAL:
            self._to_acknowledge.append(packet.zxid)
            self._last_proposed = packet.zxid
        elif kind in (PacketType.COMMIT, PacketType.COMMITANDACTIVATE) and not self._has_history:
            # The ACK of NEWLEADER covers these proposals.
            while self._to_acknowledge and self._to_acknowledge[0] <= packet.zxid:
                self._to_acknowledge.popleft()
        elif kind == PacketType.NEWLEADER:
            self._has_history = True
        elif kind == PacketType.PING:
            self._last_proposed = max(self._last_proposed, packet.zxid)
            return QuorumPacket(kind, packet.zxid)
        elif kind == PacketType.SYNC:
            return QuorumPacket(kind, packet.zxid)  # ZooKeeper confirms no lease renewals.
        elif kind == PacketType.REVALIDATE:
            # ZooKeeper does not send its last proposed zxid here, so use the last one received.
            return QuorumPacket(kind, self._last_proposed, packet.data)
        return packet


class FromLearner:
    """Translates between a trioquorum learner master and a ZooKeeper follower or observer.

    ``is_local`` returns whether a forwarded request may belong to a local session of the learner. ``identities`` are
    added to those of each forwarded request.
    """

    def __init__(
        self, packet_bytes_max: int, is_local: Callable[[bytes], bool], identities: Sequence[tuple[str, str]] = ()
    ) -> None:
        self._splitter = JuteSplitter(packet_bytes_max)
        self._is_local = is_local
        self._identities = identities
        self.supports_containers = True
        """False for ZooKeeper 3.4, which cannot start with a container or TTL node in its log."""
        self._in_snapshot = False
        self._synchronized = False
        self._proposed: deque[int] = deque()  # sent to this learner and not committed yet
        self._deferred_commits: list[bytes] | None = None  # commits deferred between NEWLEADER and UPTODATE

    def outgoing(self, frame: bytes) -> bytes:
        """Translate a frame for the learner; a cumulative COMMIT becomes one COMMIT per proposal."""
        if self._in_snapshot:
            if frame:
                return frame
            self._in_snapshot = False
            return SIGNATURE
        return b"".join([self._outgoing(packet) for packet in decode_packets(frame)])

    def _outgoing(self, packet: QuorumPacket) -> bytes:
        kind = packet.type
        if kind == PacketType.PROPOSAL:
            self._proposed.append(packet.zxid)
            self._refuse_containers(packet)
        elif kind == PacketType.INFORM:
            self._refuse_containers(packet)
        elif kind in (PacketType.COMMIT, PacketType.COMMITANDACTIVATE):
            return self._commit(packet)
        elif kind == PacketType.SNAP:
            self._in_snapshot = True
        elif kind == PacketType.NEWLEADER:
            self._deferred_commits = []
        elif kind == PacketType.UPTODATE:
            # ZooKeeper fails on an earlier commit of a proposal from before NEWLEADER (ZOOKEEPER-4394).
            held, self._deferred_commits = self._deferred_commits or [], None
            self._synchronized = True
            return b"".join([encode_jute(QuorumPacket(kind, packet.zxid)), *held])
        elif kind == PacketType.PING:
            return encode_jute(QuorumPacket(kind, packet.zxid))
        elif kind == PacketType.REVALIDATE:
            return encode_jute(QuorumPacket(kind, _NO_ZXID, packet.data))
        return encode_jute(packet)

    def _refuse_containers(self, packet: QuorumPacket) -> None:
        if not self.supports_containers and creates_container_or_ttl(packet.data or b""):
            raise PeerProtocolError(CONTAINERS_UNSUPPORTED)

    def _commit(self, packet: QuorumPacket) -> bytes:
        """Encode a COMMIT for each proposal up to ``packet``; ZooKeeper exits if one is missing or out of order."""
        waiting, commits = self._proposed, []
        while waiting and waiting[0] <= packet.zxid:
            zxid = waiting.popleft()
            activates = zxid == packet.zxid and packet.type == PacketType.COMMITANDACTIVATE
            commits.append(encode_jute(packet if activates else QuorumPacket(PacketType.COMMIT, zxid)))
        if self._deferred_commits is not None:
            self._deferred_commits += commits
            return b""
        return b"".join(commits)

    def incoming(self, data: bytes) -> list[bytes]:
        """Translate the learner's bytes to frames: one packet per frame during synchronization, batches after that."""
        packets = [self._incoming(packet) for packet in self._splitter.feed(data)]
        if self._synchronized and packets:
            return [encode_packets(packets)]
        return [encode_packets([packet]) for packet in packets]

    def _incoming(self, packet: QuorumPacket) -> QuorumPacket:
        if packet.type in (PacketType.FOLLOWERINFO, PacketType.OBSERVERINFO):
            self.supports_containers = len(packet.data or b"") >= LEARNER_INFO_BYTES
        if packet.type == PacketType.REQUEST and self._identities:
            packet.auth = [*(packet.auth or ()), *self._identities]
        if packet.type == PacketType.REQUEST and self._is_local(packet.data or b""):
            return QuorumPacket(packet.type, LOCAL_SESSION_ZXID, packet.data, packet.auth)
        return packet
