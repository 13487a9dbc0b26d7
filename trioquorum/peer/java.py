"""Links to peers that may be ZooKeeper's own servers: finds out which dialect a peer speaks, and translates.

An ensemble may mix both kinds of servers, and a server of one kind may be replaced by one of the other at any time. So
the dialect is not configured: the first bytes of each link show it, and ``PeerDialects`` remembers what each peer spoke
last. Elections and roles see our own frames only.

- Election links (quorum-protocol §3): ``peer/election_links.py`` wraps each by ``called`` or ``calling``. If a peer
  does not understand our greeting, the next call tries the other dialect.
- Links between leader and learner (§2): ``to_master`` goes by what the master spoke in the election, ``from_learner``
  by the learner's first bytes. ``JavaLink`` then translates by ``wire/java.py``.

A Java server must never be sent what it cannot read, or would misread: ``java_packet_bytes_max`` and the ``refuse_...``
functions at the end guard against that.

``MeshPeer``, the state of the link to one peer, is driven by ``peer/election_links.py``. It is here because a failed
greeting makes it dial again.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

import trio

from trioquorum.errors import CallRefused, LinkClosed, PeerProtocolError
from trioquorum.limits import Limits
from trioquorum.peer.sasl import Proofs, read_exactly
from trioquorum.pipeline.leader import LeaderService
from trioquorum.pipeline.service import Service
from trioquorum.transport import Address, ByteLink, Link
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.election import (
    Hello,
    decode_hello,
    decode_java_hello,
    decode_java_notification,
    decode_notification,
    encode_connectivity,
    encode_hello,
    encode_java_hello,
    encode_java_notification,
    encode_notification,
    with_connectivity,
)
from trioquorum.wire.java import CONTAINERS_UNSUPPORTED, FromLearner, FromMaster, Translator
from trioquorum.wire.quorum import PacketType, decode_request
from trioquorum.wire.records import Op
from trioquorum.zab.link_tiebreak import keeps_dialled

# Another peer, as the election links know it.

YOUNG_LINK_S: Final = 1.0
"""A link that held this long was good: when it ends we dial again at once, and a call while it seems up means it is
dead. A younger one may have crossed the call."""

UNANSWERED_DIALS_MAX: Final = 8
"""This many links in a row are dialled in vain in some seconds; a peer that starts or stops just then ends a few."""


QUIET_AFTER: Final = 3
"""After this many, a link that we dial is only logged when something arrives on it: the peer may refuse each one."""


class MeshPeer:
    """What we know of another peer: its link, what waits for it, when to dial it. ``changed`` wakes its tasks."""

    def __init__(self, sid: int, address: Address, *, guest: bool = False) -> None:
        self.sid = sid
        self.address = address
        self.guest = guest
        self.named: Address | None = None  # where to dial next, and only then
        self.life = trio.CancelScope()  # of its dialling
        self.waiting: bytes | None = None
        self.call_now = False
        self.failures = 0  # dials since a link last held
        self.changed = trio.lowlevel.ParkingLot()
        self.scope: trio.CancelScope | None = None  # of its link
        self.up_since = 0.0
        self.silent_resends = 0  # over its link since anything came
        self.unanswered_dials = 0  # links that we dialled since anything came
        self.end_reason = ""

    @property
    def wants_link(self) -> bool:
        """Whether there is no link, and something to say or a wish to call."""
        return self.scope is None and (self.call_now or self.waiting is not None)

    @property
    def link_is_young(self) -> bool:
        """Whether the link has only just come up."""
        return self.scope is not None and trio.current_time() - self.up_since < YOUNG_LINK_S

    def is_deaf(self) -> bool:
        """Whether the link that we dialled, and which is over, was one too many without a word from the peer."""
        self.unanswered_dials += 1
        return self.unanswered_dials >= UNANSWERED_DIALS_MAX and self.scope is None

    def put(self, frame: bytes) -> None:
        """Send ``frame`` in place of what still waits."""
        self.waiting = frame
        self.changed.unpark_all()

    def call(self, named: Address | None = None) -> None:
        """Dial without waiting for the backoff, if there is no link; at ``named`` if the peer said that it is there.

        A peer may not know yet that its address changed, and could not if it were called at the new one alone.
        """
        self.named = named
        self.call_now = True
        self.failures = 0
        self.changed.unpark_all()

    def next_address(self) -> Address:
        """Where to dial this time."""
        named, self.named = self.named, None
        return named or self.address

    def link_up(self, scope: trio.CancelScope) -> None:
        """There is a link, which ``scope`` ends."""
        self.scope = scope
        self.up_since = trio.current_time()
        self.silent_resends = 0
        self.call_now = False
        self.named = None

    def end_link(self, reason: str) -> None:
        """End the link, if there is one."""
        if self.scope is not None:
            self.end_reason = reason
            self.scope.cancel(reason=reason)
            self.scope = None

    def link_down(self, scope: trio.CancelScope, reason: str) -> str:
        """The link of ``scope`` is gone; returns why, in the words of what ended it."""
        if self.scope is not scope:
            return self.end_reason
        self.scope = None
        if trio.current_time() - self.up_since >= YOUNG_LINK_S:
            self.failures = 0
        self.changed.unpark_all()
        return reason


# Which of the other peers are ZooKeeper's own servers. That is not configured: their first bytes show it.

CALL_BACK_S: Final = 0.1
"""A peer that was asked to call back, and understood, does so within this time."""

CLAIMED_MAX: Final = 1000
"""More than an ensemble has members. A caller may claim any id, and when more were claimed all are forgotten."""


class PeerDialects:
    """What each peer speaks, as it showed last: at one id an old server may give way to one of the other kind.

    An election link begins in Java's way: Java knows no other, and our peers understand it, but for the first versions.
    Those end the link at once. They are remembered, and greeted as they greet. ``proofs`` is how any of them proves
    who it is.
    """

    def __init__(self, proofs: Proofs | None = None) -> None:
        self.proofs = proofs or Proofs(None, str, votes=True)
        self._java: set[int] = set()
        self._ours: set[int] = set()
        self._greeted_in_ours: set[int] = set()

    def record(self, sid: int, *, java: bool) -> None:
        """A vote of ``sid`` shows what it is."""
        known, other = (self._java, self._ours) if java else (self._ours, self._java)
        _remember(known, sid)
        other.discard(sid)

    def is_java(self, sid: int) -> bool:
        """Whether to speak as Java's servers do; also to an unheard peer, because ours understand that."""
        return sid not in self._ours

    def speaks_java(self, sid: int) -> bool:
        """Whether ``sid`` has shown that it is one of ZooKeeper's servers."""
        return sid in self._java

    def greets_in_ours(self, sid: int) -> bool:
        """Whether ``sid`` needs to be greeted in our way."""
        return sid in self._greeted_in_ours

    def greeted(self, sid: int) -> None:
        """``sid`` greeted in our way, as the first versions do."""
        _remember(self._greeted_in_ours, sid)

    def misunderstood(self, sid: int) -> None:
        """``sid`` made nothing of our greeting: the next one is in the other way."""
        self._greeted_in_ours ^= {sid}


def _remember(known: set[int], sid: int) -> None:
    if len(known) >= CLAIMED_MAX:
        known.clear()
    known.add(sid)


# An election link whose other end may be one of ZooKeeper's servers (quorum-protocol §3).
#
# Java's introduction is not a frame; everything after it is, and in a frame the first byte tells a vote of Java's from
# one of ours. A vote that we send as Java does has a mark at its end, which Java does not read: a peer that understands
# it answers in our way, and from then on so do we.

MARK: Final = b"trioquorum"
"""After a vote in Java's form, and what else ours say with it: a peer of ours sent it."""

_NEGATIVE: Final = b"\xff\xff\xff\xff"  # the number of Java's election protocol begins so
_BARE_SID: Final = b"\0\0\0\0"  # Java up to 3.4 says its id and nothing else
_SID_BYTES: Final = 8
_HEAD_BYTES: Final = 20
_ADDRESS_BYTES_MAX: Final = 2048


def called(link: Link, dialects: PeerDialects, my_id: int) -> Link:
    """A link that was accepted; its first frame is the introduction of the caller, whatever it speaks."""
    return _ElectionLink(link, dialects, my_id=my_id) if isinstance(link, ByteLink) else link


def calling(link: Link, dialects: PeerDialects, peer: MeshPeer) -> Link:
    """A link that we dialled to ``peer``; the first frame that is sent must be our introduction."""
    return _ElectionLink(link, dialects, peer) if isinstance(link, ByteLink) else link


async def ask_to_be_called(link: Link, dialects: PeerDialects, peer: MeshPeer, hello: bytes) -> None:
    """Say who we are on a link that we dialled and that will not stay.

    ``peer`` closes it when it has read that, and calls. Java may take its time with the first, and calls only then: so
    the link is closed here.

    Raises:
        LinkClosed, PeerProtocolError: the link ended, as it should; ``CallRefused`` if one end refuses the other.
    """
    asking = calling(link, dialects, peer)
    await asking.send(hello)
    if asking is link:
        await link.receive()
        return
    if dialects.greets_in_ours(peer.sid):
        try:
            await link.receive()
        except CallRefused:
            raise
        except LinkClosed:
            await trio.lowlevel.checkpoint()
    await link.aclose()
    await trio.sleep(CALL_BACK_S)
    if peer.scope is None:
        _try_otherwise(dialects, peer)


def _try_otherwise(dialects: PeerDialects, peer: MeshPeer) -> None:
    """``peer`` did not understand how we greeted."""
    dialects.misunderstood(peer.sid)
    if dialects.greets_in_ours(peer.sid):
        peer.call_now = True  # The other way back there is no hurry: more likely it is busy.


class _ElectionLink:
    def __init__(self, link: ByteLink, dialects: PeerDialects, peer: MeshPeer | None = None, my_id: int = -1) -> None:
        self._link = link
        self._my_id = my_id
        self._dialects = dialects
        self._peer = peer
        self._sid = None if peer is None else peer.sid
        self._introduces = peer is not None
        self._introduced = trio.Event()
        self._java = True
        self._dialect_judged = False

    @property
    def remote(self) -> str:
        """What is at the other end."""
        return self._link.remote

    async def send(self, frame: bytes) -> None:
        """A frame of ours, as the other end understands it."""
        try:
            await self._send_frame(frame)
        except LinkClosed:
            self._ended()
            raise

    def _ended(self) -> None:
        """Nothing came back: perhaps it did not understand how we greeted."""
        if self._peer is not None and not self._dialect_judged:
            self._dialect_judged = True
            _try_otherwise(self._dialects, self._peer)

    async def _send_frame(self, frame: bytes) -> None:
        if self._introduces and self._sid is not None:
            self._introduces = False
            if self._dialects.greets_in_ours(self._sid):
                self._java = False
                self._introduced.set()
            else:
                hello = decode_hello(frame)
                address = Address.parse(hello.address)
                host = f"[{address.host}]" if ":" in address.host else address.host
                await self._link.write(encode_java_hello(hello.sid, [f"{host}:{address.port}"]))
                await self._dialects.proofs.prove(self._link)
                self._introduced.set()
                return
        elif self._java:
            note = decode_notification(frame)
            frame = encode_java_notification(note) + encode_connectivity(note) + MARK
        await self._link.send(frame)

    async def receive(self) -> bytes:
        """The next frame, as ours."""
        if self._sid is None:
            return await self._introduction()
        if self._peer is not None:
            await self._introduced.wait()
        try:
            frame = await self._link.receive()
        except LinkClosed:
            self._ended()
            raise
        self._dialect_judged = True
        # Our votes are lists, and as such begin with a byte above 0x80; Java's begin with a small number.
        self._java = frame[:1] == b"\0" and not frame.endswith(MARK)
        self._dialects.record(self._sid, java=self._java)
        if frame[:1] != b"\0":
            return frame
        try:
            note = decode_java_notification(frame)
            return encode_notification(note if self._java else with_connectivity(note, frame.removesuffix(MARK)))
        except PeerProtocolError:
            await trio.lowlevel.checkpoint()
            return frame  # The reader says what is wrong, and goes on.

    async def _introduction(self) -> bytes:
        first = await self._link.peek(len(_NEGATIVE))
        if first not in (_NEGATIVE, _BARE_SID):
            if self._dialects.proofs.demands:
                raise PeerProtocolError("it does not prove who it is")
            frame = await self._link.receive()
            self._sid = decode_hello(frame).sid
            self._java = False
            self._dialect_judged = True
            self._dialects.greeted(self._sid)
            return frame
        head = await read_exactly(self._link, _SID_BYTES if first == _BARE_SID else _HEAD_BYTES)
        size = int.from_bytes(head[_SID_BYTES + 8 :], "big") if first == _NEGATIVE else 0
        if size > _ADDRESS_BYTES_MAX:
            raise PeerProtocolError(f"an introduction with an address of {size} bytes")
        sid, addresses, _ = decode_java_hello(head + await read_exactly(self._link, size))
        proofs = self._dialects.proofs
        if proofs.demands or keeps_dialled(sid, self._my_id):  # Nobody else stays: it is called back.
            await proofs.check(self._link, election=True)
        self._sid = sid
        self._dialect_judged = True
        return encode_hello(Hello(sid, f"tcp://{addresses[0]}" if addresses else ""))

    async def aclose(self) -> None:
        """Close both directions."""
        await self._link.aclose()


# A link between leader and learner whose other end is one of ZooKeeper's servers (quorum-protocol §2).

READ_BYTES: Final = 64 << 10
_INTRODUCTIONS: Final = tuple(int(kind).to_bytes(4) for kind in (PacketType.FOLLOWERINFO, PacketType.OBSERVERINFO))


class JavaLink:
    """A ``Link`` of our frames over the stream of ``translator``'s packets."""

    def __init__(self, link: ByteLink, translator: Translator) -> None:
        self._link = link
        self._translator = translator
        self._frames: deque[bytes] = deque()

    @property
    def remote(self) -> str:
        """What is at the other end."""
        return self._link.remote

    @property
    def knows_containers(self) -> bool:
        """Whether the other end, if it is a learner, can have containers and nodes that live for a time."""
        return not isinstance(self._translator, FromLearner) or self._translator.knows_containers

    async def send(self, frame: bytes) -> None:
        """A frame of ours, as Java's packets."""
        await self.send_together((frame,))

    async def send_together(self, frames: Iterable[bytes]) -> None:
        """Java's packets are small, and there are many: each commit is one."""
        await self._link.write(b"".join(map(self._translator.outgoing, frames)))

    async def receive(self) -> bytes:
        """What came together of Java's packets, as a frame of ours."""
        await trio.lowlevel.checkpoint()
        while not self._frames:
            self._frames.extend(self._translator.incoming(await self._link.read(READ_BYTES)))
        return self._frames.popleft()

    async def aclose(self) -> None:
        """Close both directions."""
        await self._link.aclose()


async def to_master(link: Link, dialects: PeerDialects, sid: int, packet_bytes_max: int) -> Link:
    """A link that a learner dialled to ``sid``, which it knows by its votes.

    Raises:
        LinkClosed, PeerProtocolError: one end does not trust the other.
    """
    await trio.lowlevel.checkpoint()
    if not isinstance(link, ByteLink):
        return link
    await dialects.proofs.prove(link)
    return JavaLink(link, FromMaster(packet_bytes_max)) if dialects.is_java(sid) else link


async def from_learner(
    link: Link, dialects: PeerDialects, service: Callable[[], Service], packet_bytes_max: int
) -> Link:
    """A link that a learner dialled to a master with this ``service``: its first bytes show what it speaks.

    Java's first packet begins with its type. Ours begins with its length, which is greater than both types.

    Raises:
        LinkClosed, PeerProtocolError: the learner is gone, or not to be trusted.
    """
    await trio.lowlevel.checkpoint()
    if not isinstance(link, ByteLink):
        return link
    await dialects.proofs.check(link)
    if await link.peek(len(_INTRODUCTIONS[0])) in _INTRODUCTIONS:
        return JavaLink(link, FromLearner(packet_bytes_max, _Locals(service).has))
    return link


def refuse_who_lacks_containers(link: Link, tree: DataTree) -> None:
    """ZooKeeper 3.4 would end on a history with a container, and never start again.

    Raises:
        PeerProtocolError: that is who called, and there is one.
    """
    if isinstance(link, JavaLink) and not link.knows_containers and (tree.containers or tree.ttls):
        raise PeerProtocolError(CONTAINERS_UNSUPPORTED)


class _Locals:
    """Finds out which requests are of sessions that Java's learner keeps to itself, as it may while we do so too.

    One that is about to become everybody's is not: its first write follows in the same breath.
    """

    def __init__(self, service: Callable[[], Service]) -> None:
        self._service = service
        self._upgraded: set[int] = set()  # and not known here yet

    def has(self, request: bytes) -> bool:
        """Whether ``request`` is of such a session."""
        service = self._service()
        if service.local is None:
            return False
        # A follower that feeds an observer knows a session no later than that observer does.
        known = service.tracker if isinstance(service, LeaderService) else service.tree.sessions
        session, _, op, _ = decode_request(request)
        if op == Op.CREATE_SESSION:
            self._upgraded = {each for each in self._upgraded if each not in known} | {session}
            return False
        return session not in known and session not in self._upgraded


def java_packet_bytes_max(limits: Limits) -> int:
    """The longest packet that Java reads: twice ``jute.maxbuffer``, which is the same on all servers."""
    return 2 * limits.client_frame_bytes_max


def refuse_while_members_change(service: Service, *, proposed: bool = False) -> None:
    """Java takes the configuration of NEWLEADER for committed, though it may only be proposed.

    Then two configurations could have a leader each. So its learner waits until the proposal is committed. What is
    ``proposed`` by its disk counts for a master that follows; a leader that is not established yet commits that itself,
    and needs its learners for it.

    Raises:
        LinkClosed: one is proposed; the learner comes back.
    """
    if service.machine.changes_members if isinstance(service, LeaderService) else proposed:
        raise LinkClosed("the membership is being changed, the learner has to come back")
