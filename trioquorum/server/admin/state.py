"""The current state of a peer for the admin port, gathered from its events, its membership and its database."""

from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any, Final

import trio

from trioquorum import events as kinds
from trioquorum.config import PeerSpec, ServerConfig
from trioquorum.events import Event
from trioquorum.server.admin.feed import (
    FEED_VERSION,
    NO_PEER,
    LearnerInfo,
    LinkInfo,
    MemberInfo,
    Snapshot,
    TaskInfo,
    VoteInfo,
)
from trioquorum.server.client_port.admission import ClientSide
from trioquorum.server.client_port.metric_values import metrics
from trioquorum.server.metrics.backups import is_backup_event
from trioquorum.server.metrics.refusals import ActiveRefusal
from trioquorum.server.peer.membership.members import Members
from trioquorum.server.process.build import BUILD
from trioquorum.server.storage.database import Database
from trioquorum.wire.zxid import zxid_epoch
from trioquorum.zab.quorum import Member, QuorumConfig

LINKS_MAX: Final = 2048
"""The maximum number of tracked links; more than any ensemble has."""

COUNT_S: Final = 1.0
COUNT_SHARE: Final = 200
"""Counting watches walks all tables, so it runs at most every ``COUNT_S`` and uses at most 1/200 of the time."""


class ObservedPeer:
    """The peer's state as derived from its events. Subscribe ``read`` to the events; it is cheap and never raises.

    ``members``, ``database`` and ``clients`` are set once the peer has created them. Until then, the properties that
    depend on them are 0 or empty.
    """

    def __init__(self, config: ServerConfig, clock: Callable[[], float], wall_ms: Callable[[], int]) -> None:
        self.members: Members | None = None
        self.database: Database | None = None
        self.clients: ClientSide | None = None
        self.role = "starting"
        self.phase = ""
        self.serving = False
        self.reason = ""
        self.since_wall_ms = wall_ms()
        self.leader = self.master = NO_PEER
        self.round = 0
        self.vote: VoteInfo | None = None
        self.last_snapshot = (0, 0)
        """The zxid of the newest snapshot, and when it was taken or loaded, in Unix milliseconds."""
        self.certificates: dict[str, float] = {}
        """The expiry time of each of this server's certificates in Unix seconds, keyed by who it is presented to."""
        self.certificate_lifetimes: dict[str, float] = {}
        """The length of the validity period of each of ``certificates``, in seconds."""
        self.config = config
        self._clock = clock
        self._wall_ms = wall_ms
        self._epoch = 0
        self._links: dict[tuple[str, int], LinkInfo] = {}
        self._learners: dict[int, LearnerInfo] = {}
        self._watches = 0
        self._count_at = -1.0

    def read(self, event: Event) -> None:
        """Update the state from one event."""
        take = _READERS.get(type(event))
        if take is not None and not is_backup_event(event):
            take(self, event)

    async def numbers(self) -> dict[str, object]:
        """Return the ``mntr`` metrics; only a subset while the peer is not serving."""
        if self.clients is None:
            return {}
        work = metrics(self.clients, self.clients.service, self.database)
        while True:
            try:
                next(work)
            except StopIteration as end:
                found: dict[str, object] = end.value
                return found
            await trio.lowlevel.checkpoint()

    # Event handlers

    def _state_changed(self, event: kinds.StateChanged) -> None:
        self.role, self.reason, self.since_wall_ms = event.new, event.reason, self._wall_ms()
        self.serving, self.phase = event.new == "standalone", ""
        self._learners.clear()
        if event.new == "looking":
            self.leader = self.master = NO_PEER
            self.phase = "election"

    def _certificate_used(self, event: kinds.CertificateUsed) -> None:
        self.certificates[event.shown_to] = datetime.fromisoformat(event.ends).timestamp()
        if event.begins:
            lifetime = datetime.fromisoformat(event.ends) - datetime.fromisoformat(event.begins)
            self.certificate_lifetimes[event.shown_to] = lifetime.total_seconds()

    def _phase_changed(self, event: kinds.PhaseChanged) -> None:
        self.phase, self._epoch = event.phase, event.epoch

    def _voted(self, event: kinds.RoundStarted | kinds.VoteChanged) -> None:
        self.round = event.round
        self.vote = VoteInfo(round=event.round, leader=event.leader, zxid=event.zxid, peer_epoch=event.peer_epoch)

    def _elected(self, event: kinds.Elected) -> None:
        self.leader = event.leader

    def _established(self, event: kinds.Established) -> None:
        self.serving, self._epoch, self.leader = True, event.epoch, event.leader
        self.master = NO_PEER if event.role == "leader" else event.leader if event.master == NO_PEER else event.master

    def _link_up(self, event: kinds.LinkUp) -> None:
        if len(self._links) < LINKS_MAX:
            self._links[event.kind, event.peer] = LinkInfo(kind=event.kind, peer=event.peer, address=event.address)

    def _link_down(self, event: kinds.LinkDown) -> None:
        self._links.pop((event.kind, event.peer), None)

    def _syncing(self, event: kinds.LearnerSyncing) -> None:
        self._learners[event.learner] = LearnerInfo(id=event.learner, observer=False, mode=event.mode, synced=False)

    def _synced(self, event: kinds.LearnerSynced) -> None:
        known = self._learners.get(event.learner)
        mode = "" if known is None else known.mode
        self._learners[event.learner] = LearnerInfo(id=event.learner, observer=event.observer, mode=mode, synced=True)

    def _learner_left(self, event: kinds.LearnerLeft) -> None:
        self._learners.pop(event.learner, None)

    def _stopped(self, event: kinds.PeerStopped) -> None:
        del event
        self.role, self.serving, self.phase = "stopped", False, ""

    def _snapshot_taken(self, event: kinds.SnapshotTaken) -> None:
        self.last_snapshot = event.zxid, self._wall_ms()

    def _loaded(self, event: kinds.DatabaseLoaded) -> None:
        self.last_snapshot = event.snapshot_zxid, self._wall_ms()

    # Queries

    @property
    def peer(self) -> int:
        """The peer's id."""
        return self.config.my_id

    @property
    def zxid(self) -> int:
        """The last applied zxid."""
        return 0 if self.database is None else self.database.last_zxid

    @property
    def epoch(self) -> int:
        """The established epoch, or else the newest known one."""
        return max(self._epoch, zxid_epoch(self.zxid))

    @property
    def sessions(self) -> int:
        """The number of global sessions."""
        return 0 if self.database is None else self.database.tree_size.sessions

    @property
    def znodes(self) -> int:
        """The number of znodes, including those below ``/zookeeper``."""
        return 0 if self.database is None else self.database.tree_size.znodes

    @property
    def data_bytes(self) -> int:
        """The total size of all paths and data."""
        return 0 if self.database is None else self.database.tree_size.data_bytes

    def watches(self) -> int:
        """Return the number of watches, possibly cached from the last count."""
        began = self._clock()
        if self.database is not None and began >= self._count_at:
            tables = self.database.tree.watches
            self._watches = tables.count
            took = self._clock() - began
            self._count_at = began + max(COUNT_S, COUNT_SHARE * took)
        return self._watches

    def has_service(self) -> bool:
        """Return whether clients are served. While a disk hangs, the last reported role may have lost its service."""
        return self.serving and self.clients is not None and self.clients.service is not None

    def ensemble_time_ms(self) -> int:
        """Return the time that a transaction would get now, which can differ from this server's wall clock."""
        service = None if self.clients is None else self.clients.service
        return self._wall_ms() if service is None else service.options.wall_ms()

    def refusals(self) -> tuple[ActiveRefusal, ...]:
        """Return the refusals that are in effect."""
        return () if self.clients is None else tuple(self.clients.metrics.refusals.current())

    def member_infos(self) -> list[MemberInfo]:
        """Return the members of the current configuration in the feed's format."""
        return member_infos(self.configuration().members.values(), self.config.peers)

    def configuration(self) -> QuorumConfig:
        """Return the committed configuration or, until that is loaded, the one from the configuration file."""
        return self.config.quorum_config() if self.members is None else self.members.committed

    def learners(self) -> list[LearnerInfo]:
        """Return the learners that this peer replicates to."""
        return list(self._learners.values())

    def snapshot(
        self,
        *,
        mono_us: int,
        started_wall_ms: int,
        seqs: tuple[int, int],
        dropped: int,
        tasks: TaskInfo | None,
        past: bool = False,
    ) -> Snapshot:
        """Build a ``Snapshot`` frame. ``seqs`` are the sequence numbers of the oldest retained event and of the next
        one.
        """
        config = self.configuration()
        pending = self.members is not None and self.members.pending
        return Snapshot(
            feed=FEED_VERSION,
            server=BUILD,
            peer=self.config.my_id,
            wall_ms=self._wall_ms(),
            mono_us=mono_us,
            started_wall_ms=started_wall_ms,
            role=self.role,
            phase=self.phase,
            serving=self.serving,
            since_wall_ms=self.since_wall_ms,
            reason=self.reason,
            leader=self.leader,
            master=self.master,
            epoch=self.epoch,
            zxid=self.zxid,
            round=self.round,
            vote=self.vote,
            members=self.member_infos(),
            config_version=config.version,
            pending_version=self.members.last_seen.version if pending and self.members is not None else None,
            links=list(self._links.values()),
            learners=self.learners(),
            sessions=self.sessions,
            watches=self.watches(),
            znodes=self.znodes,
            data_bytes=self.data_bytes,
            tasks=tasks,
            oldest_seq=seqs[0],
            next_seq=seqs[1],
            dropped=dropped,
            controls=False,
            past=past,
            refusals=self.refusals(),
        )


def member_infos(members: Iterable[Member], specs: tuple[PeerSpec, ...]) -> list[MemberInfo]:
    """Convert members to the feed's format. Admin URLs come from ``specs``, because only the file has them."""
    admins = {spec.id: spec.admin for spec in specs}

    def describe_member(member: Member) -> MemberInfo:
        return MemberInfo(
            id=member.id,
            role=member.role,
            weight=member.weight,
            group=member.group,
            quorum=member.quorum,
            election=member.election,
            client=member.client,
            admin=admins.get(member.id),
        )

    return [describe_member(member) for member in members]


_READERS: Final[dict[type[Event], Callable[[ObservedPeer, Any], None]]] = {
    kinds.StateChanged: ObservedPeer._state_changed,
    kinds.CertificateUsed: ObservedPeer._certificate_used,
    kinds.PhaseChanged: ObservedPeer._phase_changed,
    kinds.RoundStarted: ObservedPeer._voted,
    kinds.VoteChanged: ObservedPeer._voted,
    kinds.Elected: ObservedPeer._elected,
    kinds.Established: ObservedPeer._established,
    kinds.LinkUp: ObservedPeer._link_up,
    kinds.LinkDown: ObservedPeer._link_down,
    kinds.LearnerSyncing: ObservedPeer._syncing,
    kinds.LearnerSynced: ObservedPeer._synced,
    kinds.LearnerLeft: ObservedPeer._learner_left,
    kinds.PeerStopped: ObservedPeer._stopped,
    kinds.SnapshotTaken: ObservedPeer._snapshot_taken,
    kinds.DatabaseLoaded: ObservedPeer._loaded,
}
