"""Links between peers: the mesh for elections, and what all links have in common (quorum-protocol §3).

``ElectionMesh`` carries votes, in every state and for the whole life of a peer: a peer that is LOOKING must get an
answer from those that have a leader. ``peer/quorum_peer.py`` opens it, ``peer/electing.py`` sends and receives.

Each peer has a task that dials when there is something to send and no link, so a dead peer does not delay the others.
What is to be sent waits in a queue of one: only the newest vote matters. ``on_link_up`` is called before anything is
sent on a link, so that it begins with the present vote: it is unknown what the link before it delivered, and whether
that is still true.

Two peers may dial each other at the same time. One of the two links has to go, and both ends must choose the same one:
the link stays that the peer with the higher id dialled (``zab/link_tiebreak.py``). A peer with a lower id dials only to
say that it is there, and is called back.

Which peers are dialled and accepted changes with the members. One that is not listed is a guest: it is answered while
its link lasts, so that it finds the leader, and has no vote here. When an ensemble grows by its files, those with the
longer list start first; rejected by those with the shorter list, they would elect a leader of their own. The list is no
guard, because any caller can claim a listed id: TLS, SASL and tokens are.

In this file, before the mesh, and used by learners' links too:

- ``Refusals`` reports rejected callers, often enough to be found in a log, and no more: both sides try again for ever.
- ``LinkOutbox`` is the bounded queue of frames to one learner or to the master. ``put`` never waits; a peer that is too
  slow loses its link, and does not hold up the others.
- ``listen`` binds a port, and waits when the process before this one still has it, or its name does not resolve yet.
"""

import errno
import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from functools import partial
from typing import Final, TypeVar

import trio

from trioquorum.errors import CallRefused, ConfigError, LinkClosed, LocalProtocolError, PeerProtocolError
from trioquorum.events import (
    Events,
    FrameDropped,
    IdClaimedTwice,
    LinkDenied,
    LinkDown,
    LinkRefused,
    LinkUp,
    LogRateLimiter,
    PortBlocked,
)
from trioquorum.limits import Limits
from trioquorum.peer.frame_queue import FULL, FrameQueue
from trioquorum.peer.java import QUIET_AFTER, MeshPeer, PeerDialects, ask_to_be_called, called, calling
from trioquorum.transport import (
    WILDCARD_HOSTS,
    Address,
    GatheringLink,
    GuardedListener,
    Link,
    Listener,
    NowaitLink,
    Transports,
)
from trioquorum.wire.election import (
    Hello,
    Notification,
    decode_hello,
    decode_notification,
    encode_hello,
    encode_notification,
)
from trioquorum.zab.link_tiebreak import Verdict, is_dead, judge_incoming, keeps_dialled
from trioquorum.zab.reconfig import SID_MAX

SAY_AGAIN_S_MAX: Final = 3600.0
KEPT: Final = 256

CLAIMED_S: Final = 60.0
"""A peer that moved calls from a new address only. Calls from two in turn within this time are those of two."""


class Refusals:
    """Each case, by host and reason, is an event at once, then after a minute, two, four, up to an hour."""

    def __init__(self, events: Events, kind: str) -> None:
        """``kind`` is that of the links."""
        self._events = events
        self._kind = kind
        self._seldom = LogRateLimiter(trio.current_time, pause_s_max=SAY_AGAIN_S_MAX, cases_max=KEPT)
        self._claims: dict[int, list[tuple[float, str]]] = {}

    def caller(self, address: str, reason: str) -> None:
        """A link from ``address`` was rejected."""
        # Errors of a link begin with its address, which has another port each time.
        reason = reason.removeprefix(f"{address}: ")
        if self._seldom.is_due(host_of(address), reason):
            self._events.emit(LinkRefused(kind=self._kind, address=address, reason=reason))

    def denied(self, peer: int, address: str, reason: str) -> None:
        """What is at the ``address`` of ``peer`` and this server do not take each other for peers."""
        reason = reason.removeprefix(f"{address}: ")
        if self._seldom.is_due(peer, address, reason):
            self._events.emit(LinkDenied(kind=self._kind, peer=peer, address=address, reason=reason))

    def claims(self, peer: int, address: str) -> None:
        """A caller from or for ``address`` says that it is ``peer``."""
        now = trio.current_time()
        claims = [claim for claim in self._claims.get(peer, ()) if claim[0] > now - CLAIMED_S]
        if not claims or claims[-1][1] != address:
            claims.append((now, address))
        others = [claim[1] for claim in claims]
        self._claims[peer] = claims[-3:]
        if others.count(address) > 1 and self._seldom.is_due(peer, "claimed twice"):
            self._events.emit(IdClaimedTwice(peer=peer, addresses=tuple(sorted(set(others)))))


def host_of(address: str) -> str:
    """A caller has another port each time."""
    scheme, mark, rest = address.partition("://")
    host, colon, port = rest.rpartition(":")
    return f"{scheme}{mark}{host}" if colon and port.isdecimal() else address


TOGETHER_BYTES: Final = 64 << 10
"""Frames are sent together up to this size."""


async def send(link: Link, frame: bytes) -> None:
    """``link.send``; a frame that the link does not carry costs the link, never the process.

    Raises:
        LinkClosed: the link is gone, or is to be given up.
    """
    try:
        await link.send(frame)
    except LocalProtocolError as error:
        raise LinkClosed(str(error)) from None


class LinkOutbox:
    """Frames on their way to one peer. ``put`` queues them, and never waits; ``send_to`` is the task that sends them.

    While ``send_to`` has nothing to do, ``put`` itself sends a frame where the link can do that: waking a task costs
    several times as much.
    """

    put: Callable[[bytes], None]
    """Send or queue one frame. After an overflow nothing more is taken and ``send_to`` raises."""

    def __init__(self, limits: Limits) -> None:
        self._queue = FrameQueue(limits)
        self.put = self._queue.put

    def __len__(self) -> int:
        """Frames that have not left."""
        return len(self._queue.frames)

    async def send_to(self, link: Link) -> None:
        """Send for as long as the link lives.

        Raises:
            LinkClosed: the link is gone, or its peer fell further behind than ``learner_queue_*_max`` allows.
        """
        nowait = link if isinstance(link, NowaitLink) else None
        gathering = link if isinstance(link, GatheringLink) else None
        queue = self._queue
        try:
            with self.unless_full():
                while True:
                    if nowait is not None:
                        await nowait.send_rest()
                    while queue.frames:
                        if gathering is None:
                            await send(link, queue.pop())
                        else:
                            await gathering.send_together(queue.pop_batch(TOGETHER_BYTES))
                    queue.filled = trio.Event()
                    queue.send_nowait = None if nowait is None else nowait.send_nowait
                    await queue.filled.wait()
        finally:
            queue.send_nowait = None

    @contextmanager
    def unless_full(self) -> Iterator[None]:
        """Around work that holds the queue up, or is it: an overflow ends it at once.

        Raises:
            LinkClosed: the queue overflowed.
        """
        queue = self._queue
        with trio.CancelScope() as queue.stuck:
            if queue.overflowed:
                queue.stuck.cancel(reason=FULL)
            yield
        if queue.overflowed:
            raise LinkClosed(FULL)


# Binding ports

RETRY_S: Final = 0.1
SAY_FIRST_S: Final = 1.0
SAY_S_MAX: Final = 60.0
"""When a port has been tried for ``SAY_FIRST_S``, that is logged, then again after twice as long, up to this."""

_PASSES: Final = frozenset({errno.EADDRINUSE, errno.EADDRNOTAVAIL})


T = TypeVar("T")


async def patiently(
    bind: Callable[[], Awaitable[T]],
    events: Events,
    *,
    kind: str,
    patience_s: float,
    name_patience_s: float = math.inf,
) -> T:
    """What ``bind`` gives, which takes a port for ``kind`` and names it in its errors, as ``filename``.

    Raises:
        OSError: it is taken, or no address of this machine, for ``patience_s``; its name does not resolve for
            ``name_patience_s``; or it cannot be bound at all.
    """
    began = trio.current_time()
    seldom = LogRateLimiter(trio.current_time, 2 * SAY_FIRST_S, SAY_S_MAX)
    while True:
        try:
            return await bind()
        except OSError as error:
            reason = error.strerror or str(error)
            now = trio.current_time()
            if now >= began + (name_patience_s if is_unresolved(error) else patience_s if _passes(error) else 0.0):
                raise
            address = str(error.filename)
        if now >= began + SAY_FIRST_S and seldom.is_due():
            events.emit(PortBlocked(kind=kind, address=address, reason=reason))
        await trio.sleep(RETRY_S)


async def listen(
    transports: Transports,
    address: Address,
    frame_bytes_max: int,
    events: Events,
    *,
    kind: str,
    patience_s: float,
    name_patience_s: float = math.inf,
) -> Listener:
    """``patiently`` for a port of peers."""
    transport = transports[address.scheme]

    async def bind() -> Listener:
        try:
            return await transport.listen(address, frame_bytes_max=frame_bytes_max)
        except OSError as error:
            raise OSError(error.errno, error.strerror or str(error), str(address)) from None

    listener = await patiently(bind, events, kind=kind, patience_s=patience_s, name_patience_s=name_patience_s)
    if isinstance(listener, GuardedListener):
        listener.on_refused = Refusals(events, kind).caller
    return listener


def is_unresolved(error: OSError) -> bool:
    """Whether a name has no address: the codes of ``getaddrinfo`` are below those of the system."""
    return error.errno is not None and error.errno < 0


def _passes(error: OSError) -> bool:
    """Whether the address may become free without an operator."""
    return error.errno in _PASSES


# The election mesh

KIND: Final = "election"
PROTOCOL: Final = 1
HELLO_BYTES_MAX: Final = 2048
DEAF: Final = (
    "it takes links and ends them without a word: it does not know this peer's id, another server has it, or only a "
    "proxy is there; its log says more"
)


class ElectionMesh:
    """Notifications to and from every other peer in ``addresses``.

    ``my_address`` is where we listen, ``addresses`` where the others do; an entry for ourselves is ignored.
    ``connect_timeout_ms`` bounds one dial. ``rng`` spreads redials. ``on_link_up`` and ``on_link_down`` get the id
    of a peer when there is a link to it, or none any more.
    """

    def __init__(
        self,
        my_id: int,
        addresses: Mapping[int, Address],
        my_address: Address,
        transports: Transports,
        limits: Limits,
        events: Events,
        connect_timeout_ms: int,
        rng: random.Random,
        *,
        dialects: PeerDialects | None = None,
        on_link_up: Callable[[int], None] | None = None,
        on_link_down: Callable[[int], None] | None = None,
    ) -> None:
        self._my_id = my_id
        self._my_address = my_address
        self._transports = transports
        self._limits = limits
        self._events = events
        self._refusals = Refusals(events, KIND)
        self._connect_timeout_s = connect_timeout_ms / 1000
        self._handshake_timeout_s = limits.handshake_timeout_ms / 1000
        self._rng = rng
        self.dialects = dialects or PeerDialects()
        self._on_link_up = on_link_up or _unheeded
        self._on_link_down = on_link_down or _unheeded
        self._hello = self._introduce()
        self._peers = {sid: MeshPeer(sid, address) for sid, address in addresses.items() if sid != my_id}
        self._inbox: deque[tuple[int, Notification]] = deque(maxlen=limits.election_inbox_max)
        self._arrived = trio.lowlevel.ParkingLot()
        self._announced: set[trio.CancelScope] = set()  # links that the log knows
        self._greeting: dict[trio.CancelScope, None] = {}
        self._nursery: trio.Nursery | None = None
        self._listening = trio.CancelScope()

    def _introduce(self) -> bytes:
        return encode_hello(Hello(sid=self._my_id, address=str(self._my_address), protocol=PROTOCOL))

    def set_members(self, addresses: Mapping[int, Address]) -> None:
        """From now on these are the other peers; links to those that are gone end, others stay."""
        for sid, peer in list(self._peers.items()):
            if sid in addresses:
                peer.guest = False
                peer.address = addresses[sid]
            elif not peer.guest:
                self._remove(peer, "it left the ensemble")
        for sid, address in addresses.items():
            if sid != self._my_id and sid not in self._peers:
                self._add(MeshPeer(sid, address))

    def set_my_address(self, address: Address) -> None:
        """Listen at ``address`` from now on; links live on."""
        if address != self._my_address:
            self._my_address = address
            self._hello = self._introduce()
            self._listening.cancel(reason="the election address changed")

    def _add(self, peer: MeshPeer) -> None:
        self._peers[peer.sid] = peer
        if self._nursery is not None:
            self._nursery.start_soon(self._keep_dialling, peer, name=f"election link to {peer.sid}")

    def _remove(self, peer: MeshPeer, reason: str) -> None:
        del self._peers[peer.sid]
        peer.end_link(reason)
        peer.life.cancel(reason=reason)

    def send(self, sid: int, note: Notification) -> None:
        """Queue ``note`` for ``sid`` in place of what still waits; dials a member without a link."""
        peer = self._peers.get(sid)
        if peer is not None:
            peer.put(encode_notification(note))

    def discard(self, sid: int) -> None:
        """Drop what still waits for ``sid``: it is out of date."""
        peer = self._peers.get(sid)
        if peer is not None:
            peer.waiting = None

    def send_again(self, sid: int, note: Notification) -> None:
        """``send`` to a peer that should have answered by now; a link that has proved dead gives way to a new one."""
        peer = self._peers.get(sid)
        if peer is not None:
            if peer.scope is not None and is_dead(peer.silent_resends, link_is_young=peer.link_is_young):
                peer.end_link(f"nothing came back, though we sent again {peer.silent_resends} times")
                peer.call()
            peer.silent_resends += 1
            peer.put(encode_notification(note))

    def connect_all(self) -> None:
        """Dial every peer without a link now."""
        for peer in [it for it in self._peers.values() if not it.guest]:
            peer.call()

    def linked(self) -> set[int]:
        """Whom there is a link to."""
        return {sid for sid, peer in self._peers.items() if peer.scope is not None}

    def any_queue_idle(self) -> bool:
        """Whether nothing waits for some peer, so that sending again reaches one. True when we are alone."""
        return not self._peers or any(peer.waiting is None for peer in self._peers.values())

    async def receive(self) -> tuple[int, Notification]:
        """The next notification and who sent it. What is not taken gives way to what is newer."""
        await trio.lowlevel.checkpoint()
        while not self._inbox:
            await self._arrived.park()
        return self._inbox.popleft()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen, dial and carry notifications until cancelled; started once the address is bound.

        Raises:
            OSError: our address cannot be bound; ``filename`` holds it.
            LinkClosed: (in a group) the listening socket broke.
        """
        listener: Listener | None = await self._listen(self._limits.election_port_patience_s or math.inf)
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for peer in self._peers.values():
                nursery.start_soon(self._keep_dialling, peer, name=f"election link to {peer.sid}")
            task_status.started()
            try:
                while True:
                    with trio.CancelScope() as self._listening:
                        if listener is None:
                            # The ensemble gave us the address: it may be taken, until it is freed.
                            listener = await self._listen(math.inf)
                        async with aclosing(listener):
                            await self._accept(listener, nursery)
                    listener = None
            finally:
                # The membership may change until the last moment; no peer is dialled any more.
                self._nursery = None

    async def _listen(self, patience_s: float) -> Listener:
        frame_max = self._limits.election_frame_bytes_max
        return await listen(
            self._transports, self._my_address, frame_max, self._events, kind=KIND, patience_s=patience_s
        )

    async def _accept(self, listener: Listener, nursery: trio.Nursery) -> None:
        while True:
            link = await listener.accept()
            if len(self._greeting) >= self._limits.handshake_links_max:
                # A peer says at once who it is: the caller that was silent longest is the least likely to be one.
                longest = next(iter(self._greeting))
                del self._greeting[longest]
                longest.cancel(reason="others call")
            patience = trio.CancelScope(deadline=trio.current_time() + self._handshake_timeout_s)
            self._greeting[patience] = None
            nursery.start_soon(self._answer, link, patience, name=f"election link from {link.remote}")

    # -- we dial ---------------------------------------------------------------------------------------------------

    async def _keep_dialling(self, peer: MeshPeer) -> None:
        with peer.life:
            while True:
                while not peer.wants_link:
                    await peer.changed.park()
                peer.call_now = False
                peer.failures += 1
                await self._dial(peer)
                with trio.move_on_after(self._pause_s(peer.failures)):
                    await trio.lowlevel.checkpoint()
                    while not (peer.call_now and peer.wants_link):
                        await peer.changed.park()

    def _pause_s(self, failures: int) -> float:
        """Doubles with each failure; jitter keeps peers that lost each other from dialling in step."""
        if failures == 0:
            return 0.0
        longest_ms = min(self._limits.redial_ms_min << min(failures - 1, 20), self._limits.redial_ms_max)
        return longest_ms * (0.5 + self._rng.random() / 2) / 1000

    async def _dial(self, peer: MeshPeer) -> None:
        """One attempt; a link that stays is served to its end."""
        address = peer.next_address()
        transport = self._transports[address.scheme]
        try:
            with trio.fail_after(self._connect_timeout_s):
                link = await transport.connect(address, frame_bytes_max=self._limits.election_frame_bytes_max)
        except CallRefused as error:
            self._refusals.denied(peer.sid, str(address), str(error))
            await trio.lowlevel.checkpoint()
            return
        except (LinkClosed, trio.TooSlowError):
            await trio.lowlevel.checkpoint()
            return  # Normal: the peer may be down for days.
        async with aclosing(link):
            if keeps_dialled(self._my_id, peer.sid):
                await self._serve(peer, calling(link, self.dialects, peer), self._hello)
            else:
                await self._ask_to_be_called(peer, link)
        if peer.is_deaf():
            self._refusals.denied(peer.sid, str(address), DEAF)

    async def _ask_to_be_called(self, peer: MeshPeer, link: Link) -> None:
        """Say who we are to a peer that dials us when it has read that."""
        with trio.move_on_after(self._handshake_timeout_s):
            await trio.lowlevel.checkpoint()
            try:
                await ask_to_be_called(link, self.dialects, peer, self._hello)
            except CallRefused as error:
                self._denied(peer, str(error))
            except (LinkClosed, PeerProtocolError):
                return

    def _denied(self, peer: MeshPeer, reason: str) -> None:
        """One end of a link that we dialled refuses the other, and says why: no need to guess."""
        peer.unanswered_dials = QUIET_AFTER - 1
        self._refusals.denied(peer.sid, str(peer.address), reason)

    # -- we are dialled --------------------------------------------------------------------------------------------

    async def _answer(self, link: Link, patience: trio.CancelScope) -> None:
        link = called(link, self.dialects, self._my_id)
        async with aclosing(link):
            try:
                hello = await self._first_frame(link, patience)
            finally:
                self._greeting.pop(patience, None)
            if hello is None:
                return
            if hello.sid in self._peers:
                self._refusals.claims(hello.sid, str(self._named_address(hello) or host_of(link.remote)))
            peer = self._peers.get(hello.sid) or self._admit(hello)
            young = peer is not None and peer.link_is_young
            verdict = judge_incoming(self._my_id, hello.sid, self._peers, link_is_young=young)
            if peer is None:
                self._refuse(link, f"peer {hello.sid}: {verdict.value}")
            elif verdict is Verdict.KEEP:
                await self._serve(peer, link)
            elif verdict is Verdict.CALL_BACK:
                peer.end_link("the other end has no link any more")
                peer.call(self._named_address(hello))

    def _admit(self, hello: Hello) -> MeshPeer | None:
        """A peer that is not listed becomes a guest; the one that has been without a link longest makes room."""
        if hello.sid == self._my_id or not 0 <= hello.sid <= SID_MAX:
            return None
        guests = [peer for peer in self._peers.values() if peer.guest]
        if len(guests) >= self._limits.election_guests_max:
            idle = next((peer for peer in guests if peer.scope is None), None)
            if idle is None:
                return None
            self._remove(idle, "another guest came")
        address = self._named_address(hello)
        if address is None:
            return None
        guest = MeshPeer(hello.sid, address, guest=True)
        self._add(guest)
        return guest

    def _named_address(self, hello: Hello) -> Address | None:
        """Where the caller says that it listens, if that can be dialled."""
        try:
            address = Address.parse(hello.address)
            self._transports[address.scheme]
        except ConfigError:
            return None
        return None if address.host in WILDCARD_HOSTS else address

    async def _first_frame(self, link: Link, patience: trio.CancelScope) -> Hello | None:
        with patience:
            await trio.lowlevel.checkpoint()
            try:
                return _introduction(await link.receive())
            except (LinkClosed, PeerProtocolError) as error:
                self._refuse(link, str(error))
                return None
        waits = patience in self._greeting
        self._refuse(link, "it does not say who it is" if waits else "too many callers have not said who they are")
        return None

    def _refuse(self, link: Link, reason: str) -> None:
        self._refusals.caller(link.remote, reason)

    # -- a link ----------------------------------------------------------------------------------------------------

    async def _serve(self, peer: MeshPeer, link: Link, hello: bytes | None = None) -> None:
        """Carry notifications until the link ends or another one takes its place."""
        peer.end_link("a newer link took its place")
        with trio.CancelScope() as scope:
            peer.link_up(scope)
            if hello is None or peer.unanswered_dials < QUIET_AFTER:
                self._announce_link(peer, link)
            self._on_link_up(peer.sid)
            reason = "we stop"
            try:
                reason = await self._carry(peer, link, hello)
            finally:
                reason = peer.link_down(scope, reason)
                if scope in self._announced:
                    self._announced.remove(scope)
                    self._events.emit(LinkDown(kind=KIND, peer=peer.sid, reason=reason))
        if peer.scope is None:
            self._on_link_down(peer.sid)

    def _announce_link(self, peer: MeshPeer, link: Link) -> None:
        """Have the log and the page know the link of ``peer``, once."""
        if peer.scope is not None and peer.scope not in self._announced:
            self._announced.add(peer.scope)
            self._events.emit(LinkUp(kind=KIND, peer=peer.sid, address=link.remote))

    async def _carry(self, peer: MeshPeer, link: Link, hello: bytes | None) -> str:
        """Send and receive; returns why one of them could not go on."""
        reasons: list[str] = []

        async def until_closed(work: Callable[[], Awaitable[None]]) -> None:
            await trio.lowlevel.checkpoint()
            try:
                await work()
            except (LinkClosed, PeerProtocolError) as error:
                if isinstance(error, CallRefused):
                    self._denied(peer, str(error))
                reasons.append(str(error))
                nursery.cancel_scope.cancel(reason="the link ended")

        await trio.lowlevel.checkpoint()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(until_closed, partial(self._send_queued, peer, link, hello), name="send")
            nursery.start_soon(until_closed, partial(self._receive, peer, link), name="receive")
        return reasons[0]

    async def _send_queued(self, peer: MeshPeer, link: Link, hello: bytes | None) -> None:
        if hello is not None:
            await link.send(hello)
        while True:
            while peer.waiting is None:
                await peer.changed.park()
            frame, peer.waiting = peer.waiting, None
            try:
                await link.send(frame)
            except LinkClosed:
                if peer.waiting is None:
                    peer.waiting = frame  # Something to say is a reason to dial again.
                raise

    async def _receive(self, peer: MeshPeer, link: Link) -> None:
        while True:
            frame = await link.receive()
            peer.silent_resends = peer.unanswered_dials = 0
            self._announce_link(peer, link)
            try:
                note = decode_notification(frame)
            except PeerProtocolError as error:
                self._events.emit(FrameDropped(kind=KIND, peer=peer.sid, reason=str(error)))
                continue
            self._inbox.append((peer.sid, note))
            self._arrived.unpark_all()


def _unheeded(sid: int) -> None:
    """Nothing wants to know."""
    del sid


def _introduction(frame: bytes) -> Hello:
    if len(frame) > HELLO_BYTES_MAX:
        raise PeerProtocolError(f"an introduction of {len(frame)} bytes")
    hello = decode_hello(frame)
    if hello.protocol != PROTOCOL:
        raise PeerProtocolError(f"protocol {hello.protocol}, we speak {PROTOCOL}")
    return hello
