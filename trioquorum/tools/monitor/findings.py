"""Judges an ensemble: turns the observations of its servers into typed findings. Pure.

Each ``_check_*`` function is one rule, and returns its findings about one peer. ``_check_peer`` lists them in the order
in which they are printed.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from trioquorum.tools.monitor.liveness import Liveness
from trioquorum.tools.monitor.observation import (
    LEARNER_ROLES,
    NO_ADDRESS,
    SILENT_ROLES,
    Finding,
    Kind,
    Observation,
    Role,
    newest_leader,
)
from trioquorum.tools.monitor.quorum_rules import judge_quorum, judge_silent, leader_counts_quorum
from trioquorum.tools.monitor.report import EnsembleStatus, PeerStatus
from trioquorum.wire.zxid import zxid_counter, zxid_epoch
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.second_leader import TWO_LEADERS

HANGING_FLUSH_MS: Final = 2000
"""A log flush that takes longer than this is reported as a problem."""

ROLLING_RESTART_MS: Final = 15 * 60_000
"""For this long after a server has started, a rolling restart may be in progress."""

_LOOKING: Final = Finding(Kind.LOOKING, "looks for a leader")

_NOT_REACHED: Final = Finding(
    Kind.NO_CLIENT_ADDRESS,
    "it is down, or no known client address leads to it; if it is running, add one to --ensemble",
)

_UNLISTED: Final = Finding(Kind.UNLISTED, "follows the leader, but is in no list of members; stop it if it was removed")

_MEMBERS_UNKNOWN: Final = (
    "the members are unknown, so some may be missing here: no server reported them; allow the four-letter word conf, "
    "or pass a peers.toml or zoo.cfg to --ensemble"
)


def judge_ensemble(
    observed: Sequence[Observation], live: QuorumConfig | None, configured: QuorumConfig | None
) -> EnsembleStatus:
    """Return the status of the ``observed`` servers, of the other members, and of the learners that are not members.

    The members are those of ``live``, the newest configuration that a server reports, or else those of ``configured``.
    They define the quorum if all of them were queried; otherwise the leader's count of followers, or a majority of the
    queried voters, does.
    """
    members, ids = live or configured, {peer.id for peer in observed}
    missing = sorted(members.members.keys() - ids if members else ())
    unreached = [Observation(id=sid, address=NO_ADDRESS, role=Role.UNKNOWN, failure=_NOT_REACHED) for sid in missing]
    quorum = judge_quorum(observed, unreached, [each for each in (live, configured) if each is not None])
    peers = [*observed, *unreached]
    silent = judge_silent([peer for peer in peers if _describe_membership(peer, live) == "participant"])
    rows = [_judge_peer(peer, observed, live, silent) for peer in peers]
    rows += [
        PeerStatus(id=sid, address=NO_ADDRESS, role=Role.UNLISTED, member="no", findings=(_UNLISTED,))
        for sid in sorted({sid for peer in observed for sid in peer.unlisted_learners} - ids)
    ]
    known = members is not None or all(row.role in (Role.STANDALONE, Role.UNREACHABLE) for row in rows)
    return EnsembleStatus(
        quorum=bool(quorum), peers=rows, problem=None if known else _MEMBERS_UNKNOWN, quorum_unknown=quorum is None
    )


def _judge_peer(
    peer: Observation, observed: Sequence[Observation], live: QuorumConfig | None, silent: Liveness
) -> PeerStatus:
    """Return the row of ``peer``. ``silent`` is the state of the voters of ``live`` that did not respond."""
    member = _describe_membership(peer, live)
    findings = list(_check_peer(peer, observed))
    if member == "participant" and peer.role in SILENT_ROLES and silent is Liveness.UP:
        findings.append(Finding(Kind.SILENT_BUT_IN_SYNC, "its leader counts it as in sync"))
    return PeerStatus(
        id=peer.id,
        address=peer.address,
        role=peer.role,
        epoch=_find_epoch(peer, observed),
        zxid=None if peer.zxid is None else f"{peer.zxid:#x}",
        lag=_measure_lag(peer, newest_leader(observed)),
        sessions=peer.sessions,
        member=member,
        runs=peer.runs,
        synced_followers=peer.synced_followers,
        is_clientless_leader=peer.is_clientless_leader,
        refusals=peer.refusals,
        findings=tuple(findings),
    )


def _find_epoch(peer: Observation, peers: Sequence[Observation]) -> int | None:
    """Return a peer's epoch. Until an epoch has a transaction, its learners report a zxid of an earlier one."""
    leader = newest_leader(peers)
    if leader is None or peer.zxid is None or peer.role not in LEARNER_ROLES or zxid_counter(leader.zxid or 0):
        return peer.epoch
    roles = [each.role for each in peers]
    all_follow = roles.count(Role.LEADER) == 1 and leader.synced_followers in (None, roles.count(Role.FOLLOWER))
    return leader.epoch if all_follow else peer.epoch


def _measure_lag(peer: Observation, leader: Observation | None) -> int | None:
    """Return the number of transactions that a peer lacks. This is a lower bound if the peer is in an older epoch."""
    if leader is None or peer.zxid is None:
        return None
    latest = leader.zxid or 0
    if peer.zxid >= latest:
        return 0
    return latest - peer.zxid if peer.epoch == zxid_epoch(latest) else zxid_counter(latest)


def _describe_membership(peer: Observation, config: QuorumConfig | None) -> str | None:
    if peer.id is None or config is None:
        return None
    member = config.members.get(peer.id)
    return "no" if member is None else member.role


def _check_peer(peer: Observation, peers: Sequence[Observation]) -> Iterator[Finding]:
    state = _check_state(peer, peers)
    yield from state
    yield from (Finding(Kind.REPORTED, text, is_warning=True) for text in peer.reported_warnings)
    if all(each.kind is not Kind.TWO_LEADERS for each in state):
        yield from _check_server_list(peer, peers)
    yield from _check_observing_voter(peer, peers)
    yield from _check_links(peer, peers, is_only_looking=state == [_LOOKING])
    for refusal in peer.refusals:
        yield Finding(Kind.REFUSES_CLIENTS if refusal.action == "admit" else Kind.REFUSES_DUTY, str(refusal))
    yield from _check_certificates(peer, peers)


def _check_state(peer: Observation, peers: Sequence[Observation]) -> list[Finding]:
    """Return the problems that a peer's own replies show, unless the roles of the other peers explain it better."""
    leader = newest_leader(peers)
    claims_to_lead = peer.role in (Role.LEADER, Role.STANDALONE) and peer.zxid is not None
    if claims_to_lead and leader is not None and peer is not leader:
        return [Finding(Kind.BESIDE_LEADER, f"is a {peer.role} beside the leader of epoch {leader.epoch}")]
    found = [peer.failure] if peer.failure else list(_check_machine(peer))
    if peer.role == Role.NOT_SERVING and not found:
        found.append(_LOOKING)
    found += peer.reported_problems
    if found == [_LOOKING] and leader is None and any(each.role in LEARNER_ROLES for each in peers):
        text = "takes no clients: it leads with leaderServes=no, or looks for a leader"
        return [Finding(Kind.MAY_LEAD_WITHOUT_CLIENTS, text)]
    return found


def _check_machine(peer: Observation) -> Iterator[Finding]:
    """Report an unfinished synchronization, a failing disk, and stalls."""
    if received := peer.sync_received_bytes:
        yield Finding(Kind.CATCHING_UP, f"is catching up: has received {received / (1 << 20):,.1f} MiB so far")
    if peer.is_disk_nearly_full:
        yield Finding(Kind.DISK_NEARLY_FULL, "its disk is nearly full")
    if peer.pending_flush_ms > HANGING_FLUSH_MS:
        yield Finding(Kind.DISK_HANGS, f"its disk has not responded for {peer.pending_flush_ms // 1000} s")
    if peer.stall_ms:
        yield Finding(Kind.STALLING, f"stalls repeatedly, for {peer.stall_ms} ms or longer")


def _check_server_list(peer: Observation, peers: Sequence[Observation]) -> Iterator[Finding]:
    """Report leaders whose server lists differ, unless one has lost its quorum and is about to step down."""

    def is_established_leader(each: Observation) -> bool:
        return each.role == Role.LEADER and leader_counts_quorum([each], each.config) is not False

    if peer.config is None or not is_established_leader(peer):
        return
    lists = [each.config for each in peers if each.config is not None and is_established_leader(each)]
    if not all(map(peer.config.has_same_quorums, lists)):
        yield Finding(Kind.TWO_LEADERS, f"{TWO_LEADERS}: this one has the voters {sorted(peer.config.voters)}")


def _check_observing_voter(peer: Observation, peers: Sequence[Observation]) -> Iterator[Finding]:
    """Report a server that runs as an observer, although its leader lists it as a voter.

    Such a server acknowledges no writes. That is a problem if the next step of a rolling restart could end the quorum.
    It is a warning otherwise, and also before the last step of a rolling restart that changes its role. Only ``mntr``
    shows that step, so without it there is only the warning: a problem would block the rolling restart for ever.
    """
    leader = newest_leader(peers)
    if leader is None or (config := leader.config) is None:
        return
    if peer.role != Role.OBSERVER or peer.id not in config.voters:
        return
    voters = [each for each in peers if each.id in config.voters]
    voting = config.voters - {each.id for each in voters if each.role == Role.OBSERVER}
    is_fragile = any(
        config.contains_quorum(config.voters - {sid}) and not config.contains_quorum(voting - {sid}) for sid in voting
    )
    last_step = _find_last_restart(peer, leader, voters)
    advice = last_step or "restart it with the leader's list of servers"
    text = f"runs as an observer, but its leader counts it as a voter; {advice}"
    is_problem = is_fragile and not last_step and peer.observer_syncs is not None
    yield Finding(Kind.VOTER_OBSERVES, text, is_warning=not is_problem)


def _find_last_restart(observer: Observation, leader: Observation, voters: Sequence[Observation]) -> str | None:
    """Return the remaining step of a rolling restart that promotes or demotes ``observer``, if it is the only one left.

    The next stop is then that step, which does not end the quorum. ``voters`` are those of the leader's list.
    """

    def have_restarted(servers: Iterable[Observation], *, after: Observation) -> bool:
        uptimes_ms = [math.inf if each.uptime_ms is None else each.uptime_ms for each in servers]
        is_in_progress = min(uptimes_ms, default=0) < ROLLING_RESTART_MS
        return is_in_progress and all(uptime_ms < (after.uptime_ms or 0) for uptime_ms in uptimes_ms)

    voting = [each for each in voters if each.role != Role.OBSERVER]
    # An observer that has synchronized only once may have started together with the voters.
    if (observer.observer_syncs or 0) > 1 and have_restarted(voting, after=observer):
        return "restart it next, before any voter"
    others = [each for each in voters if each is not leader]
    is_demoted = all(each.config is not None and observer.id in each.config.observers for each in others)
    return "restart the leader next" if is_demoted and have_restarted(others, after=leader) else None


def _check_links(peer: Observation, peers: Sequence[Observation], *, is_only_looking: bool) -> Iterator[Finding]:
    """Report broken and slow links, except links to peers that are down or stalling.

    ``is_only_looking`` means that the peer has no leader, and that its own replies do not explain why.
    """
    by_id = {each.id: each for each in peers if each.id is not None}
    steady = {sid: each for sid, each in by_id.items() if not each.stall_ms}
    serving = {each.id for each in peers if each.role in (Role.LEADER, Role.FOLLOWER)} & steady.keys()
    if peer.id is not None and peer.id in serving:
        own = steady[peer.id]
        if cut := own.unreached_voters & serving:
            yield Finding(Kind.BROKEN_LINK, f"cannot reach peer {_format_ids(cut)}")
        if slow := own.slow_voters & serving:
            text = f"slow link to peer {_format_ids(slow)}: a round trip takes {own.slow_link_ms} ms"
            yield Finding(Kind.SLOW_LINK, text)
    elif is_only_looking and (by := [sid for sid, each in steady.items() if peer.id in each.unreached_voters]):
        yield Finding(Kind.BROKEN_LINK, f"peer {_format_ids(by)} cannot reach it")


def _format_ids(ids: Iterable[int]) -> str:
    return ", ".join(map(str, sorted(ids)))


def _check_certificates(peer: Observation, peers: Sequence[Observation]) -> Iterator[Finding]:
    """Report the reasons why a server's next TLS handshake would fail.

    A failure that precedes the recent start of another server is only a warning. Otherwise a rolling restart that
    repairs the servers one by one would wait forever for those that it has not reached yet.
    """
    uptimes_ms = [other.uptime_ms for other in peers if other is not peer and other.uptime_ms is not None]
    for text, age_ms in peer.certificate_failures:
        is_being_repaired = any(uptime_ms < min(age_ms, ROLLING_RESTART_MS) for uptime_ms in uptimes_ms)
        yield Finding(Kind.NEXT_HANDSHAKE_FAILS, text, is_warning=is_being_repaired)
