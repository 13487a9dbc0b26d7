"""Replication from a follower to its observers (ZooKeeper's ``ObserverMaster``; quorum-protocol §14, §18).

Sending each commit to many observers would load the leader, so observers can connect to a follower instead.
``peer/learner_master/observer_master.py`` manages their links, and ``ObserverFeed`` is its counterpart in the service.

Commits are forwarded as INFORM packets after they are applied locally. While an observer synchronizes (``expect``),
commits are retained; afterwards they are forwarded (``forward_to``). It must see every commit once and in order, so it
gets evicted commits from the log on disk.

The observers' writes, syncs and session revalidations go to the leader along with those of local clients, and the
responses arrive in request order. The leader sees them all as coming from one peer, so it cannot detect a session
moving between this follower and its observers. ``ObserverFeed`` tracks that, and rejects writes from the previous
owner.

``RetainedCommits`` holds one copy of the commits for all synchronizing observers, bounded in bytes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Protocol

from trioquorum.invariants import invariant
from trioquorum.server.pipeline.leader import Outbox, send_packets
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.prep import WriteRequest, mark_moved
from trioquorum.wire.quorum import PacketType, QuorumPacket, encode_packets
from trioquorum.zab.parking import Barrier

SyncCallback = Callable[[bytes | None], None]
"""Callback for a completed sync. Its argument is the leader's receipt for a lease renewal, if there is one."""


class ObserverFeed:
    """Replicates commits to the observers of one follower. ``bytes_max`` bounds the commits retained during their sync.

    Without observers nothing is retained or sent. A ``home`` is an opaque token that identifies one observer's link.
    """

    def __init__(self, service: LeaderProxy, bytes_max: int) -> None:
        self.observers: dict[int, Outbox] = {}
        self._service = service
        self._syncing: set[int] = set()
        self._retained = RetainedCommits(bytes_max)
        # The owner of each session that reconnected to this follower or its observers, which the leader cannot tell
        # apart.
        self._owners: dict[int, object] = {}

    # Commits

    def expect(self, sid: int) -> None:
        """Start retaining commits for an observer. Call this when its synchronization is planned."""
        self._syncing.add(sid)
        self._retained.begin(self._service.tree.last_zxid)

    def forward_to(self, sid: int, outbox: Outbox, last_seen_zxid: int) -> bool:
        """Send an observer the commits it missed and all future ones. Return false if some were already evicted."""
        missed = self._retained.start_forwarding(last_seen_zxid)
        if missed is None:
            return False
        send_packets(missed, [outbox])
        self.observers[sid] = outbox
        self._caught_up(sid)
        return True

    def forget(self, sid: int) -> None:
        """Stop replicating to an observer that has disconnected."""
        self.observers.pop(sid, None)
        self._caught_up(sid)

    def _caught_up(self, sid: int) -> None:
        self._syncing.discard(sid)
        if not self._syncing:
            self._retained.clear()

    def committed(self, records: list[tuple[int, bytes]], designated: int | None) -> None:
        """Forward committed and applied transactions. With ``designated`` (the new leader), the one record is a
        reconfig.
        """
        if not (self.observers or self._syncing):
            return
        if designated is not None:
            zxid, payload = records[0]
            data = designated.to_bytes(8, signed=True) + payload
            self._forward([QuorumPacket(PacketType.INFORMANDACTIVATE, zxid, data)])
        else:
            self._forward([QuorumPacket(PacketType.INFORM, zxid, payload) for zxid, payload in records])

    def _forward(self, packets: list[QuorumPacket]) -> None:
        if self._syncing:
            for packet in packets:
                self._retained.add(packet)
        if self.observers:
            send_packets(packets, self.observers.values())

    # Requests to the leader

    def submit(self, request: WriteRequest) -> None:
        """Forward a write from an observer's client. If the session has moved, it fails and the connection is closed.

        A client that reconnected to two observers may still be on the first one, since their revalidations can be
        reordered.
        """
        if self._owners.get(request.session, request.owner) is not request.owner:
            request = mark_moved(request)
        self._service.submit(request)

    def sync(self, outbox: Outbox, home: object, session: int, cxid: int, body: bytes) -> None:
        """Forward a sync from an observer's client. A lease renewal is not confirmed if the session has moved."""

        def answered(receipt: bytes | None) -> None:
            moved = self._owners.get(session, home) is not home
            outbox.put(encode_packets([QuorumPacket(PacketType.SYNC, 0, None if moved else receipt)]))

        self._service.forward_sync(session, cxid, body, answered)

    def revalidate(self, reply: RevalidationCallback, home: object, session: int, timeout_ms: int) -> None:
        """Revalidate a session that reconnected to an observer, and close its local connection."""

        def answered(*, valid: bool, reconnect_zxid: int, barrier: Barrier) -> None:
            if not valid:
                self.closed(session)
            reply(valid=valid, reconnect_zxid=reconnect_zxid, barrier=barrier)

        self._service.supersede(session)
        self._owners[session] = home
        self._service.forward_revalidation(session, timeout_ms, answered)

    def claim_session(self, session: int) -> None:
        """Record that a session has reconnected to this follower itself."""
        if self.observers or self._syncing:
            self._owners[session] = self

    def closed(self, session: int) -> None:
        """Forget the owner of a closed session."""
        self._owners.pop(session, None)


class RetainedCommits:
    """A gapless window of the latest commits as observer packets, with at most ``bytes_max`` bytes of data.

    Call ``begin`` when the first observer starts to synchronize, and ``clear`` when none is synchronizing.
    """

    def __init__(self, bytes_max: int) -> None:
        self._retaining = False
        self._bytes_max = bytes_max
        self._packets: deque[QuorumPacket] = deque()
        self._bytes = 0
        self._floor = -1  # every commit after this zxid is retained

    def begin(self, last_committed: int) -> None:
        """Start retaining the commits after ``last_committed``. No effect if already retaining."""
        if not self._retaining:
            self._retaining = True
            self._floor = last_committed

    def clear(self) -> None:
        """Stop retaining and drop all commits."""
        self._retaining = False
        self._packets.clear()
        self._bytes = 0

    def add(self, packet: QuorumPacket) -> None:
        """Retain the next commit, and evict the oldest ones until the data fits ``bytes_max``."""
        last = self._packets[-1].zxid if self._packets else self._floor
        invariant(packet.zxid > last, "commits are retained in their order", zxid=packet.zxid, last=last)
        self._packets.append(packet)
        self._bytes += _size(packet)
        while self._bytes > self._bytes_max:
            self._floor = self._packets[0].zxid
            self._bytes -= _size(self._packets.popleft())

    def start_forwarding(self, last_seen_zxid: int) -> list[QuorumPacket] | None:
        """Return the retained commits after ``last_seen_zxid``.

        Returns ``None`` if some were evicted: the observer has fallen too far behind, and needs the log on disk.
        """
        invariant(self._retaining, "commits are retained while an observer takes over its history")
        if last_seen_zxid < self._floor:
            return None
        return [packet for packet in self._packets if packet.zxid > last_seen_zxid]


def _size(packet: QuorumPacket) -> int:
    return len(packet.data or b"")


class RevalidationCallback(Protocol):
    """Callback for the result of a session revalidation."""

    def __call__(self, *, valid: bool, reconnect_zxid: int, barrier: Barrier) -> None:
        """Receive whether the session is alive, the leader's last proposal at that time, and the client's barrier."""


class LeaderProxy(Protocol):
    """The part of the follower's service that forwards the observers' requests to the leader."""

    tree: DataTree

    def submit(self, request: WriteRequest) -> None:
        """Send a write to the leader."""

    def forward_sync(self, session: int, cxid: int, body: bytes, done: SyncCallback) -> None:
        """Send a sync to the leader, and call ``done`` when it completes."""

    def forward_revalidation(self, session: int, timeout_ms: int, answered: RevalidationCallback) -> None:
        """Ask the leader whether a session is alive, and pass the result to ``answered``."""

    def supersede(self, session: int) -> None:
        """Close the local connection of a session that has moved."""
