"""Bugs in reconfiguration (quorum-protocol §19), and in which peers count toward a quorum."""

from collections.abc import Collection
from typing import Any, Final

import pytest
import trio

from tests.simulator.mutants.mutant import mutant
from trioquorum.peer.leader import reconfig_driver
from trioquorum.peer.learner.following import Following
from trioquorum.peer.membership import members
from trioquorum.storage.epochs import Membership
from trioquorum.zab import leader
from trioquorum.zab.election import Election
from trioquorum.zab.electorate import Electorate
from trioquorum.zab.leader import Leader, Proposal
from trioquorum.zab.learner_effects import SetLastSeen
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.reconfig import Outcome, outcome

BOTH: Final = "a reconfiguration needs both quorums"
NO_VOTE: Final = "a demoted leader commits nothing"
COMMIT: Final = "a quorum's disks first, then COMMIT"
STORM: Final[Any] = {"workloads": ("register", "storm"), "seeds": 6, "joiners": 3}
SLOW: Final[Any] = {**STORM, "kinds": ("slow_disk",)}


@mutant("quorum-protocol §19.3", BOTH, COMMIT, **SLOW)
def old_quorum_alone_commits_a_reconfiguration(patch: pytest.MonkeyPatch) -> None:
    real = Leader._quorum_zxid
    patch.setattr(Leader, "_quorum_zxid", lambda self, configs, end: real(self, configs[:1], end))


@mutant("quorum-protocol §19.3", BOTH, COMMIT, "a demoted leader commits nothing", **SLOW)
def activated_when_it_is_proposed(patch: pytest.MonkeyPatch) -> None:
    real = Leader.propose

    def propose(self: Leader, zxid: int, payload: bytes, context: object, config: QuorumConfig | None = None) -> None:
        real(self, zxid, payload, context, config)
        if config is not None:
            self.decided = config

    patch.setattr(Leader, "propose", propose)


@mutant("quorum-protocol §19.3", BOTH, **STORM)
def proposed_membership_in_force_at_learners(patch: pytest.MonkeyPatch) -> None:
    real = members.Members.propose

    async def propose(self: members.Members, config: QuorumConfig) -> None:
        await real(self, config)
        await self.activate(config, self._my_id, None)

    patch.setattr(members.Members, "propose", propose)


@mutant("quorum-protocol §19.4", NO_VOTE, **STORM)
def leader_goes_on_without_a_vote(patch: pytest.MonkeyPatch) -> None:
    def stays(
        my_id: int, of: int, old: QuorumConfig, new: QuorumConfig, designated: int | None, **role: bool
    ) -> Outcome:
        return outcome(my_id, of, old, new, designated, **role) if designated is None else Outcome(ends_role=False)

    patch.setattr(leader, "designated_leader", lambda my_id, *_: my_id)
    patch.setattr(members, "outcome", stays)
    patch.setattr(reconfig_driver, "keeps_address", lambda *_: True)


@mutant("quorum-protocol §19.6", "a membership is on disk before it counts", **STORM, kinds=("crash", "crash_at"))
def proposed_membership_forgotten_in_a_crash(patch: pytest.MonkeyPatch) -> None:
    real = Membership.load.__func__  # type: ignore[attr-defined]

    async def load(cls: Any, disk: Any, written: QuorumConfig) -> Membership:
        found: Membership = await real(cls, disk, written)
        found.last_seen = found.committed
        return found

    patch.setattr(Membership, "load", classmethod(load))


@mutant("quorum-protocol §19.6", "a membership is on disk before it counts", **STORM)
def proposed_membership_only_in_memory(patch: pytest.MonkeyPatch) -> None:
    async def see(self: Membership, config: QuorumConfig) -> None:
        self.last_seen = config if config.version > self.committed.version else self.committed
        await trio.lowlevel.checkpoint()

    patch.setattr(Membership, "_set_last_seen", see)


def _reaches(self: Leader, configs: tuple[QuorumConfig, ...], end: int, acked: Collection[tuple[int, int]]) -> int:
    """Return the highest zxid with a majority's number of ACKs in each of ``configs``, regardless of their senders."""
    for zxid in sorted({min(reached, end) for _, reached in acked}, reverse=True):
        count = sum(reached >= zxid for _, reached in acked)
        if zxid > self.last_committed and all(count > len(config.voters) // 2 for config in configs):
            return zxid
    return self.last_committed


@mutant("quorum-protocol §19.7", COMMIT, BOTH, NO_VOTE, **SLOW)
def acknowledgements_of_removed_members_count(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leader, "_quorum_zxid", lambda self, configs, end: _reaches(self, configs, end, self._acked.items()))


@mutant("quorum-protocol §16.4", COMMIT, peers=5, kinds=("slow_disk", "break_links"), seeds=8, flush_s=0.02)
def learner_counted_once_for_each_link(patch: pytest.MonkeyPatch) -> None:
    real = Leader.start_forwarding

    def forwards(self: Any, sid: int, last_seen_zxid: int, *, participant: bool) -> list[Proposal]:
        if participant and sid in self._acked:
            self.again = {*getattr(self, "again", ()), sid}
        return real(self, sid, last_seen_zxid, participant=participant)

    def held(self: Any, configs: tuple[QuorumConfig, ...], end: int) -> int:
        acked = [(sid, zxid) for sid, zxid in self._acked.items() if sid in configs[0].voters]
        again = [(sid, zxid) for sid, zxid in acked if sid in getattr(self, "again", ())]
        return _reaches(self, configs, end, acked + again)

    patch.setattr(Leader, "start_forwarding", forwards)
    patch.setattr(Leader, "_quorum_zxid", held)


@mutant("quorum-protocol §19.7", "an election needs a quorum", **STORM, kinds=("crash", "stop"))
def votes_of_removed_members_count(patch: pytest.MonkeyPatch) -> None:
    """The election keeps counting any peer that was ever a voter."""
    real = Election.set_configs

    def remembers(self: Any, committed: QuorumConfig, *others: Any) -> None:
        self.ever = getattr(self, "ever", frozenset()) | committed.voters
        real(self, committed, *others)
        self._electorate.voters |= self.ever
        self._electorate.includes_me = self.my_id in self._electorate.voters
        self.others = tuple(sorted(self._electorate.voters - {self.my_id}))

    def enough(self: Any, sids: Collection[int]) -> bool:
        return len(set(sids)) > len(self.committed.voters) // 2

    patch.setattr(Election, "set_configs", remembers)
    patch.setattr(Electorate, "has_all_quorums", enough)


@mutant("quorum-protocol §19.3", "a proposed membership first, then its ACK", **STORM)
def follower_does_not_note_a_proposed_membership(patch: pytest.MonkeyPatch) -> None:
    real = Following._reconfigure

    async def reconfigure(self, effect):
        if isinstance(effect, SetLastSeen):
            await trio.lowlevel.checkpoint()
        else:
            await real(self, effect)

    patch.setattr(Following, "_reconfigure", reconfigure)
