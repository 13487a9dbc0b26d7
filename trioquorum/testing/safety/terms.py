"""Leadership invariants: promises, quorums, and one leader per epoch."""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from trioquorum import events
from trioquorum.invariants import invariant
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.epochs import ACCEPTED_EPOCH_FILE, CURRENT
from trioquorum.server.storage.log_queue import LogQueue
from trioquorum.wire.zxid import epoch_start_zxid, zxid_counter, zxid_epoch
from trioquorum.zab.quorum import QuorumConfig

NO_HISTORY: Final = (-1, -1)


class Terms:
    """Tracks and checks all leadership terms of a run."""

    def __init__(self, view: SafetyView, roles: Roles) -> None:
        self.proposed: dict[int, int] = {}  # epoch → its last proposal
        self._view = view
        self._roles = roles
        self._terms: dict[tuple[int, int], Term] = {}
        self._promises: dict[tuple[int, int], int] = {}
        self._leaders: dict[int, int] = {}
        self._history_keys: dict[
            int, tuple[int, int]
        ] = {}  # (currentEpoch, last zxid) of each peer in its last election
        self._wiped: set[int] = set()  # lost their data: votes for them may predate that
        self._served: set[int] = set()  # have served since they last loaded their data
        self._oldest_history: dict[
            tuple[int, int], tuple[int, int]
        ] = {}  # (round, peer) → its oldest history in that round

    def of(self, epoch: int, leader: int) -> Term:
        """Return the term of ``leader`` in ``epoch``, which may never become established."""
        term = self._terms.get((epoch, leader))
        if term is None:
            term = self._terms[epoch, leader] = Term({leader}, {leader})
        return term

    def has_begun(self, epoch: int) -> bool:
        """Return whether ``epoch`` has or had an established leader."""
        return self.leader_of(epoch) is not None

    def leader_of(self, epoch: int) -> int | None:
        """The established leader of ``epoch``, if there is or was one."""
        leader = self._leaders.get(epoch)
        return leader if leader is not None and self.of(epoch, leader).established else None

    def promised(self, epoch: int, leader: int, learner: int) -> None:
        """Record that ``learner`` promised ``leader`` to reject epochs before ``epoch``.

        The promise does not count if the learner's history is newer than that of the leader, which would truncate it.
        """
        other = self._promises.get((epoch, learner))
        invariant(other is None, "one epoch is promised once", epoch=epoch, peer=learner, leader=leader, earlier=other)
        self._promises[epoch, learner] = leader
        # The start of an epoch without transactions is on no disk: only the leader knows it.
        if self._on_disk(learner) <= max(self._on_disk(leader), self._history_keys.get(leader, NO_HISTORY)):
            self.of(epoch, leader).promised.add(learner)

    def _on_disk(self, peer: int) -> tuple[int, int]:
        """Return the sort key of the durable history of ``peer``: its currentEpoch, then its last zxid.

        A peer has everything that preceded its current epoch, whether or not a transaction followed.
        """
        current = self._view.claimed(peer)
        return current, max(self._view.logged(peer), epoch_start_zxid(current))

    def record_epoch_proposal(self, epoch: int, leader: int) -> None:
        """Record that ``leader`` proposed ``epoch`` to its learners, after accepting it itself."""
        self._promises.setdefault((epoch, leader), leader)

    def synced(self, epoch: int, leader: int, learner: int) -> None:
        """Record that ``learner`` acknowledged NEWLEADER."""
        self.of(epoch, leader).synced.add(learner)

    def check_promised(self, epoch: int, leader: int) -> None:
        """Check that a quorum promised to follow ``leader``; skipped once established, as members may change."""
        term = self.of(epoch, leader)
        promised = term.promised
        invariant(
            term.established or self._view.is_quorum(leader, promised, self._configs(term, leader)),
            "a quorum promised to follow",
            epoch=epoch,
            leader=leader,
            promised=promised,
        )

    def check_synced(self, epoch: int, leader: int) -> None:
        """Check that a quorum synchronized with ``leader``; skipped once established, as members may change."""
        term = self.of(epoch, leader)
        synced = term.synced
        invariant(
            term.established or self._view.is_quorum(leader, synced, self._configs(term, leader)),
            "a quorum took over the history",
            epoch=epoch,
            leader=leader,
            synced=synced,
        )

    def _configs(self, term: Term, leader: int) -> Sequence[QuorumConfig]:
        return term.configs or self._view.configs(leader)

    def event(self, peer: int, event: events.Event) -> None:
        """Check and record an event of ``peer``."""
        if isinstance(event, events.Established):
            self._served.add(peer)
        match event:
            case events.DatabaseLoaded() | events.DataUntrusted():
                self._served.discard(peer)
            case events.PhaseChanged(phase="synchronization" | "broadcast", epoch=epoch) if self._is_leader(peer):
                leader = self._leaders.setdefault(epoch, peer)
                invariant(leader == peer, "one leader per epoch", epoch=epoch, leader=leader, second=peer)
                if event.phase == "synchronization":
                    self.of(epoch, peer).configs = self._view.configs(peer)
                self.check_promised(epoch, peer)
            case events.RoundStarted(round=number, zxid=zxid, peer_epoch=current):
                invariant(
                    zxid != -1 or peer not in self._served, "a peer that has served votes with its history", peer=peer
                )
                self._history_keys[peer] = current, max(zxid, epoch_start_zxid(current)) if zxid >= 0 else zxid
                self._record_vote(peer, number)
            case events.VoteChanged(round=number):
                self._record_vote(peer, number)
            case events.Elected(leader=leader, voters=voters):
                self._check_elected(peer, leader, set(voters))
                if leader == peer:
                    self._check_up_to_date(peer, event.round, voters)
                elif peer not in voters:
                    # It joined a leader that others elected. If that one restarts, it may count this as a vote (rule
                    # A).
                    self._oldest_history.pop((event.round, peer), None)
            case events.Established(role=role) if role not in ("leader", "standalone"):
                self._wiped.discard(peer)
            case events.Established(role="leader", epoch=epoch):
                self.check_promised(epoch, peer)
                self.check_synced(epoch, peer)
                self.of(epoch, peer).established = True
            case events.Established(role="standalone", epoch=epoch, zxid=zxid):
                self.of(epoch, peer).established = True
                self.proposed[epoch] = zxid
            case events.Proposed(first_zxid=first, last_zxid=last):
                self._propose(peer, first, last)

    def _check_elected(self, peer: int, leader: int, voters: set[int]) -> None:
        """Check that the votes that ``peer`` counted form a quorum.

        An oracle may elect without a quorum, and one of two voters rejoins the other even if that one has no followers
        (quorum-protocol §5.2). A leader also needs quorums of a pending configuration and of former server lists; a
        peer that joins a leader uses the current or a former committed configuration.
        """
        configs, former = self._view.configs(peer), self._view.former(peer)
        needed = [(*configs, *former)] if peer == leader else [configs[:1], *((each,) for each in former)]
        invariant(
            any(self._view.is_quorum(peer, voters, each) for each in needed)
            or self._view.may_lead_alone(peer)
            or (peer != leader and all(config.oracle_may_decide for config in configs)),
            "an election needs a quorum",
            peer=peer,
            leader=leader,
            voters=voters,
        )

    def _record_vote(self, peer: int, number: int) -> None:
        """Record that ``peer`` votes in a round. After a restart it may vote again, and either vote may be counted."""
        self._oldest_history[number, peer] = min(
            self._history_keys[peer], self._oldest_history.get((number, peer), self._history_keys[peer])
        )

    def _check_up_to_date(self, leader: int, number: int, voters: Sequence[int]) -> None:
        """Check that no voter has a newer history than the elected leader; voters of weight zero are exempt."""
        if leader in self._wiped:
            return  # Rule A rejects it (quorum-protocol §7.1).
        knows = self._history_keys[leader]
        weighty = [voter for voter in voters if all(config.weight(voter) for config in self._view.configs(leader))]
        more = {
            voter: least for voter in weighty if (least := self._oldest_history.get((number, voter), knows)) > knows
        }
        invariant(
            not more,
            "the leader is as up to date as its voters",
            leader=leader,
            round=number,
            knows=knows,
            electors=more,
        )

    def _is_leader(self, peer: int) -> bool:
        return self._roles.of(peer).state in LEADER_STATES

    def _propose(self, peer: int, first: int, last: int) -> None:
        epoch = zxid_epoch(first)
        before = self.proposed.get(epoch, epoch_start_zxid(epoch))
        term = self._terms.get((epoch, peer))
        invariant(
            term is not None
            and term.established
            and first == before + 1
            and last >= first
            and zxid_epoch(last) == epoch,
            "an established leader proposes without gaps",
            peer=peer,
            first=first,
            last=last,
            before=before,
        )
        self.proposed[epoch] = last

    def check_delivered(self, zxid: int) -> None:
        """Check that a delivered ``zxid`` was proposed by a leader."""
        proposed = self.proposed.get(zxid_epoch(zxid), -1)
        invariant(
            zxid_counter(zxid) != 0 and zxid <= proposed,
            "only what a leader proposed is delivered",
            zxid=zxid,
            proposed=proposed,
        )

    def wiped(self, peer: int) -> None:
        """Forget the promises and history of ``peer``, whose disk was erased; other peers must keep theirs."""
        self._wiped.add(peer)
        self._promises = {key: leader for key, leader in self._promises.items() if key[1] != peer}


class Term(msgspec.Struct):
    """One leader's term in one epoch: the peers that promised to follow or have synchronized, and its last proposal.

    ``configs`` are those in effect when a quorum had promised: a pending one may be committed when the term starts.
    """

    promised: set[int]
    synced: set[int]
    configs: Sequence[QuorumConfig] = ()
    proposed: int = -1
    established: bool = False


# Tracks each peer's role, and checks that nothing of the previous role keeps running (trap 27).

LEARNER_STATES = ("following", "observing")
LEADER_STATES = ("leading",)
OBSERVER_MASTER_STATES = ("following",)


class Role(msgspec.Struct):
    """A peer's current role. ``number`` counts its roles across restarts; ``log`` is the log that it writes to."""

    number: int = 0
    state: str = ""
    appended: int = 0
    log: LogQueue | None = None


class Roles:
    """The role of each peer."""

    def __init__(self) -> None:
        self._roles: dict[int, Role] = {}

    def of(self, peer: int) -> Role:
        """Return the current role of ``peer``."""
        role = self._roles.get(peer)
        if role is None:
            role = self._roles[peer] = Role()
        return role

    def check_sender(self, peer: int, number: int, states: tuple[str, ...], **facts: object) -> None:
        """Check that a frame is sent by the current role of ``peer``: role ``number``, in one of ``states``."""
        role = self.of(peer)
        invariant(
            role.number == number and role.state in states,
            "a role sends nothing after it ends",
            peer=peer,
            role=number,
            present=role.number,
            state=role.state,
            **facts,
        )

    def event(self, peer: int, db: Database | None, event: events.Event) -> None:
        """Check and record a state change."""
        match event:
            case events.PeerStarted() | events.StateChanged(new="starting"):
                # Its disk is or was full: it restarts from the data on disk.
                role = self.of(peer)
                role.number += 1
                role.state = "starting"
            case events.StateChanged(new=state):
                role = self.of(peer)
                if db is not None:
                    _check_log(peer, role, db.log, state)
                    role.appended = db.log.appended
                role.log = None if db is None else db.log
                role.number += 1
                role.state = state


def _check_log(peer: int, role: Role, log: LogQueue, state: str) -> None:
    """Check that no log writes are in flight between roles."""
    if role.state == "looking":
        invariant(log.appended == role.appended, "a looking peer logs nothing", peer=peer, new=state)
    else:
        invariant(
            log.last_flushed >= log.last_appended,
            "the log is drained before the next role",
            peer=peer,
            appended=log.last_appended,
            flushed=log.last_flushed,
        )


# The peer state that the invariants inspect besides events and frames: disks and configurations.


class Durable(Protocol):
    """The durable state of a disk: the state that a peer would recover now. All calls must be cheap."""

    def logged_zxid(self) -> int:
        """Return the last zxid in the log or snapshots; 0 if there is none."""

    def epoch(self, name: str) -> int | None:
        """Return the value of an epoch file; ``None`` if it does not exist."""

    def membership(self) -> int:
        """Return the highest version in a membership file; 0 if there is none."""


class Watched(Protocol):
    """A peer under observation. ``configs`` is the committed configuration, followed by the pending one if any."""

    @property
    def disk(self) -> Durable:
        """The current disk, also while the peer is down."""

    @property
    def configs(self) -> Sequence[QuorumConfig]:
        """The configurations as known to the peer."""

    @property
    def former(self) -> Sequence[QuorumConfig]:
        """Server lists under which the peer's history was written, if the configuration file has changed since."""

    @property
    def may_lead_alone(self) -> bool:
        """Whether an oracle has allowed the peer to lead without the other voter since it was started."""


class SafetyView:
    """A global view of all peers. ``scripted`` are scripted by a test, so their claims are not checked."""

    def __init__(self, peers: Mapping[int, Watched]) -> None:
        self._peers = peers
        self.scripted: set[int] = set()
        self.incomplete: set[int] = set()
        """Peers that have reported lost data and not yet synchronized; they must claim epoch 0."""

    def logged(self, peer: int) -> int:
        """Return the last zxid that is durable on ``peer``."""
        return self._peers[peer].disk.logged_zxid()

    def holds(self, peer: int, zxid: int) -> bool:
        """Return whether everything up to ``zxid`` is durable on ``peer``; the start of an epoch is never logged."""
        return zxid_counter(zxid) == 0 or self._peers[peer].disk.logged_zxid() >= zxid

    def accepted(self, peer: int) -> int:
        """acceptedEpoch on the disk of ``peer``, −1 without one."""
        return _or_minus_one(self._peers[peer].disk.epoch(ACCEPTED_EPOCH_FILE))

    def current(self, peer: int) -> int:
        """currentEpoch on the disk of ``peer``, −1 without one."""
        return _or_minus_one(self._peers[peer].disk.epoch(CURRENT))

    def claimed(self, peer: int) -> int:
        """The currentEpoch that ``peer`` may report to others."""
        return 0 if peer in self.incomplete else self.current(peer)

    def membership(self, peer: int) -> int:
        """Return the highest membership version, proposed or committed, on the disk of ``peer``; 0 if there is none."""
        return self._peers[peer].disk.membership()

    def configs(self, peer: int) -> Sequence[QuorumConfig]:
        """Return the committed configuration of ``peer``, followed by the pending one if any."""
        return self._peers[peer].configs

    def former(self, peer: int) -> Sequence[QuorumConfig]:
        """Return the earlier server lists whose quorums ``peer`` still requires."""
        return self._peers[peer].former

    def is_quorum(self, leader: int, peers: set[int], configs: Sequence[QuorumConfig]) -> bool:
        """Return whether ``peers`` form a quorum in all ``configs``, taking the oracle of ``leader`` into account."""
        watched = self._peers[leader]
        peers = peers | self.scripted
        alone = watched.may_lead_alone and leader in peers and all(config.oracle_may_decide for config in configs)
        return alone or all(config.contains_quorum(peers) for config in configs)

    def may_lead_alone(self, peer: int) -> bool:
        """Return whether an oracle has allowed ``peer`` to lead alone."""
        return self._peers[peer].may_lead_alone

    def is_quorum_port(self, peer: int, port: int) -> bool:
        """Return whether ``port`` is the quorum port of ``peer`` in a configuration that it knows."""
        members = [config.members.get(peer) for config in self._peers[peer].configs]
        return any(member is not None and member.quorum.endswith(f":{port}") for member in members)

    def holders(self, zxid: int) -> set[int]:
        """Return the peers on which ``zxid`` is durable."""
        return {peer for peer, watched in self._peers.items() if watched.disk.logged_zxid() >= zxid}


def _or_minus_one(epoch: int | None) -> int:
    return -1 if epoch is None else epoch


# acceptedEpoch and currentEpoch on disk, and whether votes agree with them and with the log.

UNTRUSTED: Final = -1
"""The zxid in the vote of a peer that has lost its data; such a vote is not counted."""

WATCHED_EVENTS: Final = (events.PeerStarted, events.PhaseChanged, events.StateChanged, events.Established)


def _is_leading_event(event: events.Event) -> bool:
    return isinstance(event, events.PhaseChanged) and event.phase == "synchronization"


class EpochsOnDisk:
    """Checks each peer's epoch files across restarts."""

    def __init__(self, view: SafetyView) -> None:
        self._view = view
        self._seen: dict[int, tuple[int, int]] = {}
        self._damaged: set[int] = set()  # peers that could not load their files, and so vote without them

    def event(self, peer: int, event: events.Event) -> None:
        """Check the disk after each event that may follow a write."""
        if isinstance(event, events.DataUntrusted):
            self._view.incomplete.add(peer)
        elif isinstance(event, events.PeerStarted | events.SyncReceived) or _is_leading_event(event):
            self._view.incomplete.discard(peer)
        if isinstance(event, events.DamageFound):
            self._damaged.add(peer)
        elif isinstance(event, events.DamageRepaired | events.DatabaseLoaded):
            self._damaged.discard(peer)
        if isinstance(event, WATCHED_EVENTS):
            accepted, current = self._view.accepted(peer), self._view.current(peer)
            had = self._seen.get(peer, (-1, -1))
            invariant(
                accepted >= had[0] and current >= had[1],
                "epochs never decrease",
                peer=peer,
                accepted=accepted,
                current=current,
                had=had,
            )
            invariant(
                current <= accepted, "currentEpoch is an accepted one", peer=peer, found=current, accepted=accepted
            )
            self._seen[peer] = accepted, current
        elif isinstance(event, events.SyncReceived):
            self._check_history(peer, event.zxid)
        elif isinstance(event, events.RoundStarted) and event.leader == peer and event.zxid != UNTRUSTED:
            logged, current = self._view.logged(peer), self._view.claimed(peer)
            if peer in self._damaged and peer in self._view.incomplete:
                logged = 0
            invariant(
                (self._view.holds(peer, event.zxid) or (event.zxid == 1 and peer in self._view.incomplete))
                and (event.zxid >= logged or event.zxid == -1)  # it may not vote
                and event.peer_epoch == current,
                "a vote matches the disk",
                peer=peer,
                vote=event.zxid,
                logged=logged,
                epoch=event.peer_epoch,
                current=current,
            )

    def _check_history(self, peer: int, zxid: int) -> None:
        """Check that a learner's history is durable before it writes currentEpoch (ZOOKEEPER-4643)."""
        logged = self._view.logged(peer)
        holds = self._view.holds(peer, zxid)
        invariant(holds, "history first, then currentEpoch", peer=peer, zxid=zxid, logged=logged)

    def wiped(self, peer: int) -> None:
        """Forget the epochs of ``peer``, whose disk was erased."""
        self._seen.pop(peer, None)


# Reconfiguration: each configuration succeeds the current one, with quorums of both (quorum-protocol §19).

ENDED_BY: Final = "configuration "
"""Prefix of the state change reason when a reconfiguration ends a peer's role."""


class Memberships:
    """Tracks and checks every configuration of a run. Version 0 is each peer's own file; later versions are shared.

    A version takes effect once its proposal is durable on quorums of both the previous and the new configuration.
    """

    def __init__(self, view: SafetyView, terms: Terms, roles: Roles) -> None:
        self._versions: list[int] = []
        self._view = view
        self._terms = terms
        self._roles = roles
        self._configs: dict[int, QuorumConfig] = {}
        self._previous_configs: dict[int, QuorumConfig] = {}  # version → the configuration that it replaced
        self._known: dict[int, QuorumConfig] = {}  # peer → its last committed configuration
        self._changed: dict[int, QuorumConfig] = {}  # peer → its committed configuration before that
        self._led_by: dict[int, int] = {}

    def event(self, peer: int, event: events.Event) -> None:
        """Check the membership of ``peer`` after each event that may have changed it."""
        if isinstance(event, events.Committed):
            self._check_leads(peer, event.zxid)
        elif isinstance(event, events.Established) and event.master in (-1, event.leader):
            # An observer behind an observer master may still name an earlier leader.
            self._led_by[peer] = event.leader
        elif isinstance(event, events.StateChanged):
            leader = self._led_by.pop(peer, None)
            if leader is not None and event.reason.startswith(ENDED_BY):
                self._check_ends(peer, leader, was_observing=event.old == "observing")
        if not isinstance(event, events.PeerStarted | events.MembershipProposed | events.MembershipChanged):
            return
        self._check_on_disk(peer)
        for config in self._view.configs(peer):
            first = self._configs.setdefault(config.version, config)
            invariant(
                not config.version or first.text() == config.text(),
                "one version, one membership",
                peer=peer,
                version=config.version,
                first=first,
                found=config,
            )
        committed = self._view.configs(peer)[0]
        old = self._known.get(peer)
        invariant(
            old is None or committed.version >= old.version,
            "a membership never goes back",
            peer=peer,
            had=old,
            found=committed,
        )
        if old is not None and isinstance(event, events.MembershipChanged):
            self._changed[peer] = old
        self._known[peer] = committed
        if committed.version and committed.version not in self._previous_configs:
            # A leader that stops or crashes right after storing the decision reports it at its next start.
            decides = self._roles.of(peer).state in LEADER_STATES or isinstance(event, events.PeerStarted)
            self._check_first_commit(peer, old, committed, decides=decides)

    def _check_leads(self, peer: int, zxid: int) -> None:
        """Check that a leader commits nothing after the reconfiguration that removes its vote (§19.4)."""
        config = self._view.configs(peer)[0]
        invariant(
            self._roles.of(peer).state not in LEADER_STATES or peer in config.voters or zxid <= config.version,
            "a demoted leader commits nothing",
            peer=peer,
            zxid=zxid,
            config=config,
        )

    def _check_ends(self, peer: int, leader: int, *, was_observing: bool) -> None:
        """Check that a reconfiguration ends only the roles that it affects; else each would be an outage (§19.6)."""
        old, new = self._changed.get(peer), self._known[peer]
        if old is None or leader not in old.voters or leader not in new.voters:
            return
        stays = old.members[leader].quorum == new.members[leader].quorum
        # A joiner follows without a vote, even if its own file makes it an observer (§19.10).
        same_role = was_observing == (peer in new.observers)
        invariant(
            not (stays and same_role),
            "a change of members ends only the roles that it changes",
            peer=peer,
            leader=leader,
            old=old,
            new=new,
        )

    def _check_on_disk(self, peer: int) -> None:
        """Check that the newest membership known to ``peer``, proposed or committed, is the one on its disk."""
        seen, disk = self._view.configs(peer)[-1].version, self._view.membership(peer)
        invariant(disk == seen, "a membership is on disk before it counts", peer=peer, version=seen, disk=disk)

    def _check_first_commit(self, peer: int, old: QuorumConfig | None, new: QuorumConfig, *, decides: bool) -> None:
        """Check the first commit of the configuration ``new`` in the ensemble, which happened on ``peer``."""
        version = new.version
        if old is not None and not self._view.scripted:
            newest = self._versions[-1] if self._versions else 0
            epoch = self._view.current(peer)
            if decides and self._terms.of(epoch, peer).established:
                held = self._view.holders(version)
            else:
                # A new leader completes a pending change: every peer that synchronized with it has the proposal.
                held = self._terms.of(epoch, peer).synced if decides else set()
            facts = {"peer": peer, "version": version, "old": old, "new": new, "held_by": sorted(held)}
            invariant(
                decides and self._view.is_quorum(peer, held, (old, new)),
                "a reconfiguration needs both quorums",
                **facts,
            )
            invariant(
                newest == old.version < version, "each membership follows the one in force", newest=newest, **facts
            )
        insort(self._versions, version)
        self._previous_configs[version] = old or new

    def deciding(self, leader: int, zxid: int) -> tuple[QuorumConfig, ...]:
        """Return the configurations whose quorums the proposal ``zxid`` of ``leader`` needs."""
        in_force = self._view.configs(leader)
        pending = tuple(
            config for config in in_force[1:] if config.version <= zxid and config.version not in self._previous_configs
        )
        at = bisect_right(self._versions, zxid)
        if at:
            version = self._versions[at - 1]
            new = self._configs[version]
            return (new, *pending) if zxid > version else (self._previous_configs[version], new, *pending)
        # The leader may have restarted with an edited server list while its packets were in flight.
        at_start = self._terms.of(zxid_epoch(zxid), leader).configs or in_force
        first = self._previous_configs[self._versions[0]] if self._versions else at_start[0]
        return (first, *pending)

    def steps(self, after: int, zxid: int) -> Iterator[int]:
        """Yield the commit steps up to ``zxid``: each reconfiguration after ``after``, then ``zxid`` itself."""
        for version in self._versions:
            if after < version < zxid and zxid_counter(version):
                yield version
        yield zxid

    def wiped(self, peer: int) -> None:
        """Forget the membership of ``peer``, which restarts from its configuration file."""
        self._known.pop(peer, None)
        self._changed.pop(peer, None)
