"""Which peers may lead: promises, quorums, one leader per epoch."""

from bisect import bisect_right, insort
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from trioquorum import events
from trioquorum.invariants import invariant
from trioquorum.storage.database import Database
from trioquorum.storage.epochs import ACCEPTED, CURRENT
from trioquorum.storage.log_queue import LogQueue
from trioquorum.wire.zxid import counter_of, epoch_of, first_of
from trioquorum.zab.quorum import QuorumConfig

# One role after the other: which one a peer is in, and that nothing of the one before goes on (trap 27).

LEARNS = ("following", "observing")
LEADS = ("leading",)
FEEDS = ("following",)


class Role(msgspec.Struct):
    """The present one of a peer; ``number`` counts all of them, over restarts. ``log`` is what it writes to."""

    number: int = 0
    state: str = ""
    appended: int = 0
    log: LogQueue | None = None


class Roles:
    """The role of each peer."""

    def __init__(self) -> None:
        self._roles: dict[int, Role] = {}

    def of(self, peer: int) -> Role:
        """The present role of ``peer``."""
        role = self._roles.get(peer)
        if role is None:
            role = self._roles[peer] = Role()
        return role

    def speaks(self, peer: int, number: int, states: tuple[str, ...], **facts: object) -> None:
        """A frame leaves that belongs to role ``number`` of ``peer``, which must be one of ``states``."""
        role = self.of(peer)
        invariant(
            role.number == number and role.state in states,
            "nothing of a role leaves after its end",
            peer=peer,
            role=number,
            present=role.number,
            state=role.state,
            **facts,
        )

    def event(self, peer: int, db: Database | None, event: events.Event) -> None:
        """Look at a change of state."""
        match event:
            case events.PeerStarted() | events.StateChanged(new="starting"):
                # Its disk is full, or was: it goes on with what is found there.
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
    """Nothing is under way between roles."""
    if role.state == "looking":
        invariant(log.appended == role.appended, "who looks for a leader logs nothing", peer=peer, new=state)
    else:
        invariant(
            log.last_flushed >= log.last_appended,
            "the log is drained before the next role",
            peer=peer,
            appended=log.last_appended,
            flushed=log.last_flushed,
        )


# What the rules see of the peers beside their events and frames: disks, and the configurations in force.


class Durable(Protocol):
    """A disk that says what a machine would find on it that starts now. All calls must be cheap."""

    def logged_zxid(self) -> int:
        """The last transaction in its log or snapshots, 0 without one."""

    def epoch(self, name: str) -> int | None:
        """What an epoch file says, ``None`` without it."""

    def membership(self) -> int:
        """The newest version that a membership file holds, 0 without one."""


class Watched(Protocol):
    """A peer. ``configs`` are the committed configuration and, while one is proposed, that one behind it."""

    @property
    def disk(self) -> Durable:
        """As it is now, also while the peer is down."""

    @property
    def configs(self) -> Sequence[QuorumConfig]:
        """As the peer knows them."""

    @property
    def former(self) -> Sequence[QuorumConfig]:
        """Lists under which its history was written, where the operator's file has another one by now."""

    @property
    def may_lead_alone(self) -> bool:
        """Whether an oracle let it lead without the other one of two voters, since it was started."""


class SafetyView:
    """Looks at all peers of an ensemble. ``strangers`` are played by a test: they may claim whatever they like."""

    def __init__(self, peers: Mapping[int, Watched]) -> None:
        self._peers = peers
        self.strangers: set[int] = set()

    def logged(self, peer: int) -> int:
        """The last transaction that is durable at ``peer``."""
        return self._peers[peer].disk.logged_zxid()

    def holds(self, peer: int, zxid: int) -> bool:
        """Whether everything up to ``zxid`` is durable at ``peer``; the start of an epoch is in no log."""
        return counter_of(zxid) == 0 or self._peers[peer].disk.logged_zxid() >= zxid

    def accepted(self, peer: int) -> int:
        """acceptedEpoch on the disk of ``peer``, −1 without one."""
        return _or_none_yet(self._peers[peer].disk.epoch(ACCEPTED))

    def current(self, peer: int) -> int:
        """currentEpoch on the disk of ``peer``, −1 without one."""
        return _or_none_yet(self._peers[peer].disk.epoch(CURRENT))

    def membership(self, peer: int) -> int:
        """The newest membership, proposed or committed, on the disk of ``peer``: its version, 0 without one."""
        return self._peers[peer].disk.membership()

    def configs(self, peer: int) -> Sequence[QuorumConfig]:
        """The committed configuration of ``peer`` and, while one is proposed, that one behind it."""
        return self._peers[peer].configs

    def former(self, peer: int) -> Sequence[QuorumConfig]:
        """Older lists that still count at ``peer``."""
        return self._peers[peer].former

    def is_quorum(self, leader: int, peers: set[int], configs: Sequence[QuorumConfig]) -> bool:
        """Whether ``peers`` decide in every one of ``configs``, by the word of the oracle of ``leader`` if need be."""
        watched = self._peers[leader]
        peers = peers | self.strangers
        alone = watched.may_lead_alone and leader in peers and all(config.oracle_may_decide for config in configs)
        return alone or all(config.contains_quorum(peers) for config in configs)

    def may_lead_alone(self, peer: int) -> bool:
        """Whether ``peer`` has an oracle."""
        return self._peers[peer].may_lead_alone

    def is_quorum_port(self, peer: int, port: int) -> bool:
        """Whether ``peer`` listens there for learners, by a configuration that it knows."""
        members = [config.members.get(peer) for config in self._peers[peer].configs]
        return any(member is not None and member.quorum.endswith(f":{port}") for member in members)

    def holders(self, zxid: int) -> set[int]:
        """All peers on whose disk ``zxid`` is."""
        return {peer for peer, watched in self._peers.items() if watched.disk.logged_zxid() >= zxid}


def _or_none_yet(epoch: int | None) -> int:
    return -1 if epoch is None else epoch


NOTHING: Final = (-1, -1)


class Term(msgspec.Struct):
    """One leader's time in one epoch: which peers promised to follow or took over its history, what it proposed last.

    ``configs`` are those in force when a quorum had promised: a pending one may be committed with the term's begin.
    """

    promised: set[int]
    synced: set[int]
    configs: Sequence[QuorumConfig] = ()
    proposed: int = -1
    established: bool = False


class Terms:
    """All terms of a run."""

    def __init__(self, view: SafetyView, roles: Roles) -> None:
        self.proposed: dict[int, int] = {}  # epoch → its last proposal
        self._view = view
        self._roles = roles
        self._terms: dict[tuple[int, int], Term] = {}
        self._promises: dict[tuple[int, int], int] = {}
        self._leaders: dict[int, int] = {}
        self._knows: dict[int, tuple[int, int]] = {}  # (currentEpoch, last zxid) of each peer since it looks
        self._forgetful: set[int] = set()  # they lost data: votes for them may be older
        self._served: set[int] = set()  # since they last loaded their data
        self._least: dict[tuple[int, int], tuple[int, int]] = {}  # (round, peer) → the least that it knew in it

    def of(self, epoch: int, leader: int) -> Term:
        """The term of ``leader`` in ``epoch``, which may never come to anything."""
        term = self._terms.get((epoch, leader))
        if term is None:
            term = self._terms[epoch, leader] = Term({leader}, {leader})
        return term

    def has_begun(self, epoch: int) -> bool:
        """Whether a peer leads, or led, in ``epoch``."""
        return self.leader_of(epoch) is not None

    def leader_of(self, epoch: int) -> int | None:
        """The established leader of ``epoch``, if there is or was one."""
        leader = self._leaders.get(epoch)
        return leader if leader is not None and self.of(epoch, leader).established else None

    def promised(self, epoch: int, leader: int, learner: int) -> None:
        """``learner`` promised ``leader`` to follow none older than ``epoch``, and wants to be counted.

        It is not if it knows more than the leader, which would cut it back.
        """
        other = self._promises.get((epoch, learner))
        invariant(other is None, "one epoch is promised once", epoch=epoch, peer=learner, leader=leader, earlier=other)
        self._promises[epoch, learner] = leader
        # The start of an epoch without a transaction is on no disk: the leader alone knows it.
        if self._on_disk(learner) <= max(self._on_disk(leader), self._knows.get(leader, NOTHING)):
            self.of(epoch, leader).promised.add(learner)

    def _on_disk(self, peer: int) -> tuple[int, int]:
        """What ``peer`` knows: histories are ordered by the epoch they were taken over in, then by their end.

        It has all that was there when its current epoch began, whether a transaction followed or not.
        """
        current = self._view.current(peer)
        return current, max(self._view.logged(peer), first_of(current))

    def proposes_epoch(self, epoch: int, leader: int) -> None:
        """``leader`` tells its learners an epoch, which it promised itself before."""
        self._promises.setdefault((epoch, leader), leader)

    def synced(self, epoch: int, leader: int, learner: int) -> None:
        """``learner`` acknowledged NEWLEADER."""
        self.of(epoch, leader).synced.add(learner)

    def check_promised(self, epoch: int, leader: int) -> None:
        """A quorum promised to follow none older than ``leader``; once it is established others may be members."""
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
        """A quorum took over the history of ``leader``; once it is established others may be members."""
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
        """Look at an event of ``peer``."""
        if isinstance(event, events.Established):
            self._served.add(peer)
        match event:
            case events.DatabaseLoaded() | events.DataUntrusted():
                self._served.discard(peer)
            case events.PhaseChanged(phase="synchronization" | "broadcast", epoch=epoch) if self._leads(peer):
                leader = self._leaders.setdefault(epoch, peer)
                invariant(leader == peer, "one leader per epoch", epoch=epoch, leader=leader, second=peer)
                if event.phase == "synchronization":
                    self.of(epoch, peer).configs = self._view.configs(peer)
                self.check_promised(epoch, peer)
            case events.RoundStarted(round=number, zxid=zxid, peer_epoch=current):
                invariant(zxid != -1 or peer not in self._served, "who has served votes with its history", peer=peer)
                self._knows[peer] = current, max(zxid, first_of(current)) if zxid >= 0 else zxid
                self._takes_part(peer, number)
            case events.VoteChanged(round=number):
                self._takes_part(peer, number)
            case events.Elected(leader=leader, voters=voters):
                self._check_elected(peer, leader, set(voters))
                if leader == peer:
                    self._check_knowledge(peer, event.round, voters)
                elif peer not in voters:
                    # It joined whom others elected. If that one starts again it may count this as a vote (rule A).
                    self._least.pop((event.round, peer), None)
            case events.Established(role=role) if role not in ("leader", "standalone"):
                self._forgetful.discard(peer)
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
        """``peer`` counted these votes. An oracle may elect as well, and needs none; one of two voters comes back to
        the other though no peer follows that one (quorum-protocol §5.2.7c).

        A leader needs a pending configuration's votes too, and those of former lists; one that joins a leader goes by
        what is committed or was so.
        """
        configs, former = self._view.configs(peer), self._view.former(peer)
        needed = [(*configs, *former)] if peer == leader else [configs[:1], *((each,) for each in former)]
        invariant(
            any(self._view.is_quorum(peer, voters, each) for each in needed)
            or self._view.may_lead_alone(peer)
            or (peer != leader and all(config.oracle_may_decide for config in configs)),
            "a quorum elects",
            peer=peer,
            leader=leader,
            voters=voters,
        )

    def _takes_part(self, peer: int, number: int) -> None:
        """``peer`` votes in a round, perhaps again after a restart: it is unknown which vote is counted."""
        self._least[number, peer] = min(self._knows[peer], self._least.get((number, peer), self._knows[peer]))

    def _check_knowledge(self, leader: int, number: int, voters: Sequence[int]) -> None:
        """No peer votes for one that knows less; a vote for one without weight is worth nothing, so that may be."""
        if leader in self._forgetful:
            return  # Rule A turns it away.
        knows = self._knows[leader]
        weighty = [voter for voter in voters if all(config.weight(voter) for config in self._view.configs(leader))]
        more = {voter: least for voter in weighty if (least := self._least.get((number, voter), knows)) > knows}
        invariant(
            not more,
            "whom a quorum elects knows as much as its electors",
            leader=leader,
            round=number,
            knows=knows,
            electors=more,
        )

    def _leads(self, peer: int) -> bool:
        return self._roles.of(peer).state in LEADS

    def _propose(self, peer: int, first: int, last: int) -> None:
        epoch = epoch_of(first)
        before = self.proposed.get(epoch, first_of(epoch))
        term = self._terms.get((epoch, peer))
        invariant(
            term is not None and term.established and first == before + 1 and last >= first and epoch_of(last) == epoch,
            "an established leader proposes without gaps",
            peer=peer,
            first=first,
            last=last,
            before=before,
        )
        self.proposed[epoch] = last

    def check_delivered(self, zxid: int) -> None:
        """A peer delivered ``zxid``."""
        proposed = self.proposed.get(epoch_of(zxid), -1)
        invariant(
            counter_of(zxid) != 0 and zxid <= proposed,
            "only what a leader proposed is delivered",
            zxid=zxid,
            proposed=proposed,
        )

    def wiped(self, peer: int) -> None:
        """``peer`` forgot its promises and what it knew; others have to keep theirs."""
        self._forgetful.add(peer)
        self._promises = {key: leader for key, leader in self._promises.items() if key[1] != peer}


# acceptedEpoch and currentEpoch on disks, and what a vote says of them and of the log.

UNTRUSTED: Final = -1
"""What a voter says whose data is gone: it is not counted."""

WATCHED: Final = (events.PeerStarted, events.PhaseChanged, events.StateChanged, events.Established)


class EpochsOnDisk:
    """What was seen of each peer, over its restarts."""

    def __init__(self, view: SafetyView) -> None:
        self._view = view
        self._seen: dict[int, tuple[int, int]] = {}

    def event(self, peer: int, event: events.Event) -> None:
        """Look at the disk whenever something may have been written."""
        if isinstance(event, WATCHED):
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
            logged, current = self._view.logged(peer), self._view.current(peer)
            invariant(
                self._view.holds(peer, event.zxid)
                and (event.zxid >= logged or event.zxid == -1)  # it may not vote
                and event.peer_epoch == current,
                "a vote says what the disk holds",
                peer=peer,
                vote=event.zxid,
                logged=logged,
                epoch=event.peer_epoch,
                current=current,
            )

    def _check_history(self, peer: int, zxid: int) -> None:
        """A learner has written currentEpoch: the history of that epoch's leader must be on disk (ZOOKEEPER-4643)."""
        logged = self._view.logged(peer)
        holds = self._view.holds(peer, zxid)
        invariant(holds, "history first, then currentEpoch", peer=peer, zxid=zxid, logged=logged)

    def wiped(self, peer: int) -> None:
        """The disk of ``peer`` is a new one."""
        self._seen.pop(peer, None)


# Which configurations decide: each follows the one in force, by quorums of both (quorum-protocol §19).

ENDED_BY: Final = "configuration "
"""So begins the reason of a peer whose role a change of members has ended."""


class Memberships:
    """Every configuration of a run. Version 0 is what operators wrote, each for one peer; later ones are for all.

    A version takes effect once its proposal is held by quorums of the one before and of itself.
    """

    def __init__(self, view: SafetyView, terms: Terms, roles: Roles) -> None:
        self._versions: list[int] = []
        self._view = view
        self._terms = terms
        self._roles = roles
        self._configs: dict[int, QuorumConfig] = {}
        self._before: dict[int, QuorumConfig] = {}  # version → the one that it took the place of
        self._known: dict[int, QuorumConfig] = {}  # peer → what was committed there last
        self._changed: dict[int, QuorumConfig] = {}  # peer → what was committed there before that
        self._led_by: dict[int, int] = {}

    def event(self, peer: int, event: events.Event) -> None:
        """Look at what a peer takes for the membership whenever that may have changed."""
        if isinstance(event, events.Committed):
            self._check_leads(peer, event.zxid)
        elif isinstance(event, events.Established) and event.master in (-1, event.leader):
            # An observer that a follower feeds may still take an earlier leader for the present one.
            self._led_by[peer] = event.leader
        elif isinstance(event, events.StateChanged):
            leader = self._led_by.pop(peer, None)
            if leader is not None and event.reason.startswith(ENDED_BY):
                self._check_ends(peer, leader)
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
        if committed.version and committed.version not in self._before:
            # A leader that stops, or loses power, right after it noted what was decided tells of it at its next start.
            decides = self._roles.of(peer).state in LEADS or isinstance(event, events.PeerStarted)
            self._takes_effect(peer, old, committed, decides=decides)

    def _check_leads(self, peer: int, zxid: int) -> None:
        """A leader that a membership leaves without a vote commits that membership last (§19.4)."""
        config = self._view.configs(peer)[0]
        invariant(
            self._roles.of(peer).state not in LEADS or peer in config.voters or zxid <= config.version,
            "who has no vote any more commits nothing",
            peer=peer,
            zxid=zxid,
            config=config,
        )

    def _check_ends(self, peer: int, leader: int) -> None:
        """All others go on as before, or each change of members would be an outage (§19.6)."""
        old, new = self._changed.get(peer), self._known[peer]
        if old is None or leader not in old.voters or leader not in new.voters:
            return
        stays = old.members[leader].quorum == new.members[leader].quorum
        same_role = (peer in old.observers) == (peer in new.observers)
        invariant(
            not (stays and same_role),
            "a change of members ends only the roles that it changes",
            peer=peer,
            leader=leader,
            old=old,
            new=new,
        )

    def _check_on_disk(self, peer: int) -> None:
        """What a start finds on disk, and what a peer tells of, is the newest membership there, proposed or not."""
        seen, disk = self._view.configs(peer)[-1].version, self._view.membership(peer)
        invariant(disk == seen, "a membership is on disk before it counts", peer=peer, version=seen, disk=disk)

    def _takes_effect(self, peer: int, old: QuorumConfig | None, new: QuorumConfig, *, decides: bool) -> None:
        """``new`` is committed at ``peer``, and nowhere before."""
        version = new.version
        if old is not None and not self._view.strangers:
            newest = self._versions[-1] if self._versions else 0
            epoch = self._view.current(peer)
            if decides and self._terms.of(epoch, peer).established:
                held = self._view.holders(version)
            else:
                # A new leader completes what was pending: a peer that took over its history has that too.
                held = self._terms.of(epoch, peer).synced if decides else set()
            facts = {"peer": peer, "version": version, "old": old, "new": new, "held_by": sorted(held)}
            invariant(
                decides and self._view.is_quorum(peer, held, (old, new)),
                "quorums of both, then a new membership",
                **facts,
            )
            invariant(
                newest == old.version < version, "each membership follows the one in force", newest=newest, **facts
            )
        insort(self._versions, version)
        self._before[version] = old or new

    def deciding(self, leader: int, zxid: int) -> tuple[QuorumConfig, ...]:
        """Quorums of which configurations a proposal of ``leader`` needs."""
        in_force = self._view.configs(leader)
        pending = tuple(
            config for config in in_force[1:] if config.version <= zxid and config.version not in self._before
        )
        at = bisect_right(self._versions, zxid)
        if at:
            version = self._versions[at - 1]
            new = self._configs[version]
            return (new, *pending) if zxid > version else (self._before[version], new, *pending)
        first = self._before[self._versions[0]] if self._versions else in_force[0]
        return (first, *pending)

    def steps(self, after: int, zxid: int) -> Iterator[int]:
        """The reconfigurations behind ``after`` and before ``zxid``, and that one: what is committed one by one."""
        for version in self._versions:
            if after < version < zxid and counter_of(version):
                yield version
        yield zxid

    def wiped(self, peer: int) -> None:
        """``peer`` begins anew, with what its operator wrote."""
        self._known.pop(peer, None)
        self._changed.pop(peer, None)
