"""The election mesh: the links that carry votes between peers (quorum-protocol §3; ZooKeeper: QuorumCnxManager).

``ElectionMesh`` carries votes in every state and for the whole lifetime of a peer, because a LOOKING peer needs replies
from peers that have a leader. ``peer/quorum_peer.py`` opens it, and ``peer/election/driver.py`` sends and receives.

There is one dialling task per peer, so a dead peer does not delay the others. It dials when there is something to send
and no link. The send queue holds one notification, since only the newest vote matters. ``on_link_up`` is called before
anything is sent on a new link, so that it starts with the current vote: what the previous link delivered is unknown and
may be outdated.

Two peers may dial each other simultaneously, and both ends must then close the same link. The link dialled by the
higher id is kept (``zab/link_tiebreak.py``); the lower id dials only to request a call-back.

The set of peers changes with the membership. An unlisted peer is answered while its link lasts, so that it finds the
leader, but has no vote. When an ensemble is grown by editing configuration files, the peers with the longer list start
first; if the others rejected them, they would elect their own leader. The list is not access control, because any
connection can claim a listed id; TLS, SASL and tokens are.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from functools import partial
from typing import Final

import trio

from trioquorum.errors import CallRefused, ConfigError, LinkClosed, PeerProtocolError
from trioquorum.events import (
    Events,
    FrameDropped,
    LinkDown,
    LinkUp,
    PortBlocked,
)
from trioquorum.limits import Limits
from trioquorum.server.peer.links.binding import PortBinding
from trioquorum.server.peer.links.java import PeerDialects, request_call_back, wrap_inbound, wrap_outbound
from trioquorum.server.peer.links.listening import Refusals, listen, strip_port
from trioquorum.server.peer.links.mesh_peer import LOGGED_DIALS_MAX, MeshPeer
from trioquorum.system.net.host_names import FRESH_TIMEOUT_S
from trioquorum.transport import (
    WILDCARD_HOSTS,
    Address,
    Link,
    Listener,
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
from trioquorum.zab.link_tiebreak import Verdict, classify_inbound, is_dead, should_keep_outbound
from trioquorum.zab.reconfig import SID_MAX

KIND: Final = "election"
PROTOCOL: Final = 1
HELLO_BYTES_MAX: Final = 2048
NO_REPLY_REASON: Final = (
    "it accepts connections and closes them without a reply: it cannot connect back to this peer's address yet, it "
    "does not know this peer's id, another server has that id, or only a proxy is running; see its log"
)
WITHHELD_REASON: Final = (  # A fresh lookup may have to wait for one in flight, so each gets half of the timeout.
    "this server has no leader, and does not listen on {}, which its host name has gained. It cannot rule out a DNS "
    "outage, during which that name may resolve to public addresses. Check that the host names of the members resolve "
    f"within {FRESH_TIMEOUT_S / 2:g} s. If the members are listed by IP address, or must connect to the gained address "
    "now, restart this server"
)


class ElectionMesh:
    """Exchanges notifications with every other peer in ``addresses``.

    ``my_address`` is the local listen address; this peer's own entry in ``addresses`` is ignored.
    ``connect_timeout_ms`` bounds one dial. ``rng`` adds jitter to redials. ``on_link_up`` and ``on_link_down`` are
    called with a peer's id when it becomes connected or disconnected.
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
        self._on_link_up = on_link_up or _ignore
        self._on_link_down = on_link_down or _ignore
        self._hello = self._build_hello()
        self._peers = {sid: MeshPeer(sid, address) for sid, address in addresses.items() if sid != my_id}
        self._inbox: deque[tuple[int, Notification]] = deque(maxlen=limits.election_inbox_max)
        self._inbox_waiters = trio.lowlevel.ParkingLot()
        self._announced: set[trio.CancelScope] = set()  # links whose LinkUp event was emitted
        self._handshakes: dict[trio.CancelScope, None] = {}
        self._nursery: trio.Nursery | None = None
        self._listening = trio.CancelScope()
        self._binding: PortBinding | None = None
        self._blocked_reason = ""  # why the last ``bind_new_addresses`` left an address unbound

    @property
    def is_listening(self) -> bool:
        """True while the election port is bound."""
        return self._binding is not None

    @property
    def follows_name(self) -> bool:
        """True if the election port is bound to the IP addresses of a host name."""
        return self._binding is not None and self._binding.follows_name

    async def bind_new_addresses(self, *, lacks_leader: bool) -> None:
        """Also listen on new addresses of the own host name, as ``binding.choose_new_addresses`` decides.

        An address that cannot be bound is logged once, and so is one that is withheld while this peer ``lacks_leader``.
        """
        if self._binding is None or self._nursery is None:
            return
        members = {place.host for peer in self._peers.values() if not peer.guest for place in peer.address.places}
        try:
            withheld = await self._binding.follow_name(self._nursery, sorted(members), lacks_leader=lacks_leader)
            reason = WITHHELD_REASON.format(", ".join(withheld)) if withheld else ""
        except OSError as error:
            moved = f"its host name now resolves to {error.filename}: " if error.filename else ""
            reason = f"{moved}{error.strerror}"
        if reason and reason != self._blocked_reason:
            self._events.emit(PortBlocked(kind=KIND, address=str(self._my_address), reason=reason))
        self._blocked_reason = reason

    def _build_hello(self) -> bytes:
        return encode_hello(Hello(sid=self._my_id, address=str(self._my_address), protocol=PROTOCOL))

    def set_members(self, addresses: Mapping[int, Address]) -> None:
        """Replace the set of peers, closing the links to removed ones."""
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
        """Move the listener to ``address``; existing links stay open."""
        if address != self._my_address:
            self._my_address = address
            self._hello = self._build_hello()
            self._listening.cancel(reason="the election address changed")

    def _add(self, peer: MeshPeer) -> None:
        self._peers[peer.sid] = peer
        if self._nursery is not None:
            self._nursery.start_soon(self._dial_loop, peer, name=f"election link to {peer.sid}")

    def _remove(self, peer: MeshPeer, reason: str) -> None:
        del self._peers[peer.sid]
        peer.end_link(reason)
        peer.dial_scope.cancel(reason=reason)

    def send(self, sid: int, note: Notification) -> None:
        """Queue ``note`` for ``sid``, replacing any unsent one, and dial if there is no link."""
        peer = self._peers.get(sid)
        if peer is not None:
            peer.put(encode_notification(note))

    def discard(self, sid: int) -> None:
        """Drop the unsent, outdated notification for ``sid``."""
        peer = self._peers.get(sid)
        if peer is not None:
            peer.waiting = None

    def resend(self, sid: int, note: Notification) -> None:
        """Resend ``note`` to a peer whose reply is overdue, replacing the link if it appears dead."""
        peer = self._peers.get(sid)
        if peer is not None:
            if peer.scope is not None and is_dead(peer.silent_resends, link_is_young=peer.link_is_young):
                peer.end_link(f"no reply after {peer.silent_resends} resends")
                peer.call()
            peer.silent_resends += 1
            peer.put(encode_notification(note))

    def connect_all(self) -> None:
        """Dial every peer without a link now."""
        for peer in [it for it in self._peers.values() if not it.guest]:
            peer.call()

    def linked(self) -> set[int]:
        """Return the ids of the connected peers."""
        return {sid for sid, peer in self._peers.items() if peer.scope is not None}

    def any_queue_idle(self) -> bool:
        """Return whether some peer's send queue is empty, so that a resend reaches it. True without other peers."""
        return not self._peers or any(peer.waiting is None for peer in self._peers.values())

    async def receive(self) -> tuple[int, Notification]:
        """Return the next (sender, notification). If the inbox overflows, the oldest entries are dropped."""
        await trio.lowlevel.checkpoint()
        while not self._inbox:
            await self._inbox_waiters.park()
        return self._inbox.popleft()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen, dial and carry notifications until cancelled; started once the address is bound.

        Raises:
            OSError: our address cannot be bound; ``filename`` holds it.
            LinkClosed: (in a group) the listening socket broke.
        """
        listener: Listener | None = await self._listen(
            self._my_address, self._limits.election_port_patience_s or math.inf
        )
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for peer in self._peers.values():
                nursery.start_soon(self._dial_loop, peer, name=f"election link to {peer.sid}")
            task_status.started()
            try:
                while True:
                    with trio.CancelScope() as self._listening:
                        if listener is None:
                            # This address came from a reconfiguration, so wait indefinitely for it to become free.
                            listener = await self._listen(self._my_address, math.inf)
                        self._binding = PortBinding(self._listen, self._my_address, partial(self._accept, nursery))
                        async with aclosing(self._binding):
                            await self._accept(nursery, listener, self._binding.adopt(listener))
                    listener = self._binding = None
            finally:
                # The membership may still change during shutdown, but no more peers are dialled.
                self._nursery = None

    async def _listen(self, address: Address, timeout_s: float = 0.0) -> Listener:
        frame_max = self._limits.election_frame_bytes_max
        return await listen(self._transports, address, frame_max, self._events, kind=KIND, timeout_s=timeout_s)

    async def _accept(self, nursery: trio.Nursery, listener: Listener, scope: trio.CancelScope) -> None:
        with scope:
            while True:
                link = await listener.accept()
                if len(self._handshakes) >= self._limits.handshake_links_max:
                    # A real peer identifies itself at once, so evict the connection that has been silent longest.
                    longest = next(iter(self._handshakes))
                    del self._handshakes[longest]
                    longest.cancel(reason="too many pending handshakes")
                timeout = trio.CancelScope(deadline=trio.current_time() + self._handshake_timeout_s)
                self._handshakes[timeout] = None
                nursery.start_soon(self._serve_inbound, link, timeout, name=f"election link from {link.remote}")

    # -- outbound links --------------------------------------------------------------------------------------------

    async def _dial_loop(self, peer: MeshPeer) -> None:
        with peer.dial_scope:
            while True:
                while not peer.should_dial:
                    await peer.changed.park()
                peer.dial_now = False
                peer.failures += 1
                await self._dial(peer)
                with trio.move_on_after(self._pause_s(peer.failures)):
                    await trio.lowlevel.checkpoint()
                    while not (peer.dial_now and peer.should_dial):
                        await peer.changed.park()

    def _pause_s(self, failures: int) -> float:
        """Return the redial backoff, which doubles with each failure and has jitter to avoid dialling in lockstep."""
        if failures == 0:
            return 0.0
        longest_ms = min(self._limits.redial_ms_min << min(failures - 1, 20), self._limits.redial_ms_max)
        return longest_ms * (0.5 + self._rng.random() / 2) / 1000

    async def _dial(self, peer: MeshPeer) -> None:
        """Dial ``peer`` once, and serve the link until it closes if it is the one to keep."""
        address = peer.next_address()
        transport = self._transports[address.scheme]
        try:
            with trio.fail_after(self._connect_timeout_s):
                link = await transport.connect(address, frame_bytes_max=self._limits.election_frame_bytes_max)
        except CallRefused as error:
            self._refusals.denied(peer.sid, str(address), str(error))
            await trio.lowlevel.checkpoint()
            return
        except LinkClosed, trio.TooSlowError:
            await trio.lowlevel.checkpoint()
            return  # Normal: the peer may be down for days.
        async with aclosing(link):
            if should_keep_outbound(self._my_id, peer.sid):
                await self._serve(peer, wrap_outbound(link, self.dialects, peer), self._hello)
            else:
                await self._request_call_back(peer, link)
        if peer.count_unanswered_dial():
            self._refusals.denied(peer.sid, str(address), NO_REPLY_REASON)

    async def _request_call_back(self, peer: MeshPeer, link: Link) -> None:
        """Identify ourselves to a peer with a higher id, which then dials back."""
        with trio.move_on_after(self._handshake_timeout_s):
            await trio.lowlevel.checkpoint()
            try:
                await request_call_back(link, self.dialects, peer, self._hello)
            except CallRefused as error:
                self._log_denial(peer, str(error))
            except LinkClosed, PeerProtocolError:
                return

    def _log_denial(self, peer: MeshPeer, reason: str) -> None:
        """Log that an outbound link was explicitly refused by either end."""
        peer.unanswered_dials = LOGGED_DIALS_MAX - 1
        self._refusals.denied(peer.sid, str(peer.address), reason)

    # -- inbound links ---------------------------------------------------------------------------------------------

    async def _serve_inbound(self, link: Link, timeout: trio.CancelScope) -> None:
        link = wrap_inbound(link, self.dialects, self._my_id)
        async with aclosing(link):
            try:
                hello = await self._first_frame(link, timeout)
            finally:
                self._handshakes.pop(timeout, None)
            if hello is None:
                return
            if hello.sid in self._peers:
                self._refusals.claims(hello.sid, str(self._advertised_address(hello) or strip_port(link.remote)))
            peer = self._peers.get(hello.sid) or self._admit(hello)
            young = peer is not None and peer.link_is_young
            verdict = classify_inbound(self._my_id, hello.sid, self._peers, link_is_young=young)
            if peer is None:
                self._refuse(link, f"peer {hello.sid}: {verdict.value}")
            elif verdict is Verdict.KEEP:
                await self._serve(peer, link)
            elif verdict is Verdict.CALL_BACK:
                peer.end_link("the other end has lost the link")
                peer.call(self._advertised_address(hello))

    def _admit(self, hello: Hello) -> MeshPeer | None:
        """Admit an unlisted peer, evicting the oldest disconnected one if the limit is reached."""
        if hello.sid == self._my_id or not 0 <= hello.sid <= SID_MAX:
            return None
        guests = [peer for peer in self._peers.values() if peer.guest]
        if len(guests) >= self._limits.election_guests_max:
            idle = next((peer for peer in guests if peer.scope is None), None)
            if idle is None:
                return None
            self._remove(idle, "evicted for another unlisted peer")
        address = self._advertised_address(hello)
        if address is None:
            return None
        guest = MeshPeer(hello.sid, address, guest=True)
        self._add(guest)
        return guest

    def _advertised_address(self, hello: Hello) -> Address | None:
        """Return the listen address that an inbound peer advertises, if it can be dialled."""
        try:
            address = Address.parse(hello.address)
            self._transports[address.scheme]
        except ConfigError:
            return None
        if self._my_address.scheme == f"{address.scheme}+election":
            # ZooKeeper's initial message has no scheme, and a shared port takes a plain connection for a client.
            address = Address(self._my_address.scheme, address.host, address.port)
        return None if address.host in WILDCARD_HOSTS else address

    async def _first_frame(self, link: Link, timeout: trio.CancelScope) -> Hello | None:
        with timeout:
            await trio.lowlevel.checkpoint()
            try:
                return _parse_hello(await link.receive())
            except (LinkClosed, PeerProtocolError) as error:
                self._refuse(link, str(error))
                return None
        waits = timeout in self._handshakes
        self._refuse(link, "timed out waiting for the initial message" if waits else "too many pending handshakes")
        return None

    def _refuse(self, link: Link, reason: str) -> None:
        self._refusals.caller(link.remote, reason)

    # -- established links -----------------------------------------------------------------------------------------

    async def _serve(self, peer: MeshPeer, link: Link, hello: bytes | None = None) -> None:
        """Exchange notifications until the link closes or is replaced."""
        peer.end_link("replaced by a newer link")
        with trio.CancelScope() as scope:
            peer.link_up(scope)
            if hello is None or peer.unanswered_dials < LOGGED_DIALS_MAX:
                self._announce_link(peer, link)
            self._on_link_up(peer.sid)
            reason = "shutting down"
            try:
                reason = await self._exchange(peer, link, hello)
            finally:
                reason = peer.link_down(scope, reason)
                if scope in self._announced:
                    self._announced.remove(scope)
                    self._events.emit(LinkDown(kind=KIND, peer=peer.sid, reason=reason))
        if peer.scope is None:
            self._on_link_down(peer.sid)

    def _announce_link(self, peer: MeshPeer, link: Link) -> None:
        """Emit the ``LinkUp`` event for the link to ``peer``, once."""
        if peer.scope is not None and peer.scope not in self._announced:
            self._announced.add(peer.scope)
            self._events.emit(LinkUp(kind=KIND, peer=peer.sid, address=link.remote))

    async def _exchange(self, peer: MeshPeer, link: Link, hello: bytes | None) -> str:
        """Send and receive until either direction fails, and return the reason."""
        reasons: list[str] = []

        async def until_closed(work: Callable[[], Awaitable[None]]) -> None:
            await trio.lowlevel.checkpoint()
            try:
                await work()
            except (LinkClosed, PeerProtocolError) as error:
                if isinstance(error, CallRefused):
                    self._log_denial(peer, str(error))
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
                    peer.waiting = frame  # A queued frame triggers a redial.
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
            self.dialects.record_transport(peer.sid, link)
            self._inbox.append((peer.sid, note))
            self._inbox_waiters.unpark_all()


def _ignore(sid: int) -> None:
    """The default callback: does nothing."""
    del sid


def _parse_hello(frame: bytes) -> Hello:
    if len(frame) > HELLO_BYTES_MAX:
        raise PeerProtocolError(f"initial message too long: {len(frame)} bytes")
    hello = decode_hello(frame)
    if hello.protocol != PROTOCOL:
        raise PeerProtocolError(f"unsupported protocol {hello.protocol}, expected {PROTOCOL}")
    return hello
