"""Decides from the observations of its servers whether an ensemble has a serving quorum. Pure."""

from collections.abc import Sequence
from typing import Final

import msgspec

from trioquorum.tools.monitor.liveness import Liveness, judge_silent_voters
from trioquorum.tools.monitor.observation import LEARNER_ROLES, SILENT_ROLES, Kind, Observation, Role, newest_leader
from trioquorum.zab.quorum import Member, QuorumConfig

_MAY_LEAD: Final = (Role.NOT_SERVING, Role.UNKNOWN)
"""Roles reported for a leader that serves no clients or cannot be queried."""


def judge_quorum(
    peers: Sequence[Observation], unreached: Sequence[Observation], lists: Sequence[QuorumConfig]
) -> bool | None:
    """Return whether a quorum is serving, or None if that is unknown.

    ``lists`` are the known lists of members, the most reliable one first. ``unreached`` are its members without a
    response.
    """
    members, leader = next(iter(lists), None), newest_leader(peers)
    has_oracle = leader is not None and leader.has_oracle
    is_only_leader = sum(peer.role == Role.LEADER for peer in peers) == 1
    if has_oracle and is_only_leader and members is not None and members.oracle_may_decide:
        return True  # This leader steps down at its next heartbeat if it may not lead alone.
    complete = next((each for each in lists if each.members.keys() <= {peer.id for peer in peers}), None)
    if complete is None and members is not None and members.hierarchical:
        return _has_quorum([*peers, *unreached], members)  # A majority of the responses says nothing about weights.
    counted = leader_counts_quorum(peers, members)
    return _has_quorum(peers, complete) if counted is None or (counted and complete is not None) else counted


def leader_counts_quorum(peers: Sequence[Observation], members: QuorumConfig | None) -> bool | None:
    """Return whether the leader counts enough followers, or None if unknown. Others may follow an older leader."""
    leader = newest_leader(peers)
    if leader is None or leader.synced_followers is None or members is None or members.hierarchical:
        return None
    return leader.synced_followers >= len(members.voters) // 2


def judge_silent(voters: Sequence[Observation]) -> Liveness:
    """Return the state of the silent peers among ``voters``."""
    leader = newest_leader(voters)
    return judge_silent_voters(
        silent=sum(peer.role in SILENT_ROLES for peer in voters),
        followers=sum(peer.role == Role.FOLLOWER for peer in voters),
        synced=None if leader is None else leader.synced_followers,
    )


class _Voters(msgspec.Struct, frozen=True, kw_only=True):
    """The ids of the voters of ``config``, by what their responses show. A voter in no set is down."""

    config: QuorumConfig
    up: set[int]
    """The newest leader and the followers. An older leader belongs to no current quorum."""
    unknown: set[int]
    """The silent voters, unless the leader's count of followers shows that they are down."""
    may_lead: set[int]
    """The voters that respond as a leader would that takes no clients (``leaderServes=no``), or refuses ``srvr``."""


def _classify_voters(peers: Sequence[Observation], ensemble: QuorumConfig | None) -> _Voters:
    """Group the voters by their responses. Without ``ensemble``, every peer but the observers is taken for a voter."""
    if ensemble is None:
        voters = list(enumerate(peer for peer in peers if peer.role != Role.OBSERVER))
        ensemble = QuorumConfig(Member(sid, "", "") for sid, _ in voters)
    else:
        voters = [(peer.id, peer) for peer in peers if peer.id is not None and peer.id in ensemble.voters]

    def with_role(*roles: str) -> set[int]:
        return {sid for sid, peer in voters if peer.role in roles}

    leader = newest_leader(peers)
    are_silent_down = judge_silent([peer for _, peer in voters]) is Liveness.DOWN
    return _Voters(
        config=ensemble,
        up=with_role(Role.FOLLOWER) | {sid for sid, peer in voters if peer is leader},
        unknown=set() if are_silent_down else with_role(*SILENT_ROLES),
        may_lead=with_role(*_MAY_LEAD),
    )


def _has_quorum(peers: Sequence[Observation], ensemble: QuorumConfig | None) -> bool | None:
    """Return whether a leader and a quorum are serving, or a standalone server is; None if that is unknown.

    A serving leader or follower is believed unless the other responses rule out its quorum, which it may not have
    noticed yet. ``tests/tools/monitor/test_quorum_rules.py`` has examples of each rule.
    """
    roles = [peer.role for peer in peers]
    if roles == [Role.STANDALONE]:
        return True
    if Role.LEADER in roles:
        return _is_quorum_possible(_classify_voters(peers, ensemble))
    if any(role in LEARNER_ROLES for role in roles):  # A learner implies a leader.
        return _has_hidden_leader_quorum(_classify_voters(peers, ensemble), is_guessed=ensemble is None)
    if any(peer.failure and peer.failure.kind is Kind.CERTIFICATE_REFUSED for peer in peers):
        return None  # That server is running, and may be serving.
    if all(role in SILENT_ROLES for role in roles):
        return None  # The fault may be in this command's network.
    return False


def _is_quorum_possible(voters: _Voters) -> bool:
    """Return whether there would be a quorum if all unknown voters were up."""
    return voters.config.contains_quorum(voters.up | voters.unknown)


def _has_hidden_leader_quorum(voters: _Voters, *, is_guessed: bool) -> bool | None:
    """Return whether a leader that only its learners show has a quorum. The first rule that applies decides."""
    is_quorum = voters.config.contains_quorum
    if voters.up >= voters.config.voters:
        # Their list omits the leader, as while an ensemble shrinks. If only observers were queried, both are empty.
        return True
    if is_guessed and is_quorum(voters.up):
        return True  # The leader is probably a member that was not queried.
    if any(is_quorum(voters.up | {sid}) for sid in voters.may_lead):
        return True  # That voter can be the leader, and completes the quorum.
    if not voters.unknown:
        return False  # Every voter has responded, and none can be the leader of a quorum.
    if not _is_quorum_possible(voters):
        return False  # Too many voters are down, even if all silent ones are up.
    if not voters.up:
        return None  # An observer alone is too little evidence.
    return True
