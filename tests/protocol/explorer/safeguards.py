"""The safeguards of the protocol, each with a patch that removes it and the search that must then find a violation."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from trioquorum.errors import PeerProtocolError
from trioquorum.storage.applier import DigestCheck
from trioquorum.zab import (
    establishment,
    gaps,
    handshake,
    history_transfer,
    learner_effects as effects,
    reachability,
    standing,
)
from trioquorum.zab.election import Election
from trioquorum.zab.electorate import Electorate
from trioquorum.zab.establishment import Step
from trioquorum.zab.handover import Handover
from trioquorum.zab.handshake import EpochAgreement
from trioquorum.zab.history_transfer import HistoryTransfer
from trioquorum.zab.leader import Leader
from trioquorum.zab.learner import Learner
from trioquorum.zab.learner_handshake import LearnerHandshake, Stage
from trioquorum.zab.membership import MembershipState
from trioquorum.zab.reachability import Reachability
from trioquorum.zab.retry_policy import RetryPolicy
from trioquorum.zab.standing import knowledge
from trioquorum.zab.votes import NO_VOTE


@dataclass(frozen=True)
class Safeguard:
    """Without it, the search of ``scenario`` ends with ``violation`` in its message."""

    remove: Callable
    scenario: str
    violation: str


SAFEGUARDS = {}


def safeguard(scenario, violation):
    def register(remove):
        SAFEGUARDS[remove.__name__] = Safeguard(remove, scenario, violation)
        return remove

    return register


def wrap(patch, owner, name):
    """Replace a method with the decorated function, which gets the original as its first argument."""
    real = getattr(owner, name)

    def install(replacement):
        def method(*args, **options):
            return replacement(real, *args, **options)

        method.__wrapped__ = partial(replacement, real)  # Shows the replacement's signature to ``check_patch``.
        patch.setattr(owner, name, method)

    return install


# Discovery and synchronization (quorum-protocol §7, §11)


@safeguard("two-terms", "second leader")
def a_promise_counts_once(patch):
    @wrap(patch, Learner, "_accept_epoch")
    def promise_again(real, self, epoch, todo):
        self._accepted_epoch -= epoch == self._accepted_epoch
        real(self, epoch, todo)


@safeguard("two-terms", "go back")
def a_promise_excludes_older_epochs(patch):
    @wrap(patch, Learner, "_accept_epoch")
    def accept_any(real, self, epoch, todo):
        self._accepted_epoch = min(self._accepted_epoch, epoch)
        real(self, epoch, todo)


@safeguard("new-term", "without delivered writes")
def rule_a_compares_histories(patch):
    @wrap(patch, EpochAgreement, "ack_epoch")
    def no_better(real, self, sid, epoch, zxid):
        return real(self, sid, *min((epoch, zxid), self._summary))


@safeguard("two-terms", "without delivered writes")
def rule_n_needs_a_quorum(patch):
    patch.setattr(EpochAgreement, "ack_new_leader", lambda *_: True)


@safeguard("new-term", "without delivered writes")
def rule_n_waits_for_the_ack_of_newleader(patch):
    @wrap(patch, LearnerHandshake, "end_history")
    def count_when_sent(real, self, *arguments):
        packet = real(self, *arguments)
        self.stage = Stage.SYNCED
        return packet


def move_step(patch, moved, *, before):
    steps = [step for step in establishment.STEPS if step is not moved]
    steps.insert(steps.index(before), moved)
    patch.setattr(establishment, "STEPS", steps)


@safeguard("new-term", "without delivered writes")
def the_leader_writes_its_epoch_after_the_promises(patch):
    move_step(patch, Step.WRITE_CURRENT_EPOCH, before=Step.AWAIT_PROMISES)

    @wrap(patch, EpochAgreement, "ack_epoch")
    def own_history_as_elected(real, self, sid, *history):
        return real(self, sid, *(self._summary if sid == self._my_id else history))


def move_before_the_log(patch, kind):
    @wrap(patch, Learner, "_on_new_leader")
    def reorder(real, self, packet, todo):
        real(self, packet, todo)
        todo.sort(key=lambda effect: not isinstance(effect, kind))


@safeguard("crash-in-synchronization", "without delivered writes")
def the_history_is_flushed_before_the_epoch(patch):
    move_before_the_log(patch, effects.SetCurrentEpoch)


@safeguard("new-term", "without delivered writes")
def the_history_is_flushed_before_the_ack(patch):
    @wrap(patch, Learner, "_on_new_leader")
    def skip_flush(real, self, packet, todo):
        real(self, packet, todo)
        todo.remove(effects.FlushLog())


@safeguard("new-term", "without delivered writes")
def a_restart_does_not_make_the_accepted_epoch_current(patch):
    patch.setattr(handshake, "recovered_epoch", lambda last_zxid, accepted, **_: accepted)


# Broadcast and early commit (§16, §27)


@safeguard("early-commit", "without delivered writes")
def a_commit_needs_a_quorum(patch):
    patch.setattr(Leader, "_commit_point", lambda self: max(self._acked.values()))


@safeguard("early-commit", "without delivered writes")
def early_commit_needs_the_own_flush(patch):
    @wrap(patch, Learner, "commit_early")
    def unflushed(real, self, **options):
        acked, self._acked = self._acked, self._last_queued
        try:
            return real(self, **options)
        finally:
            self._acked = acked


@safeguard("five-early-commit", "without delivered writes")
def early_commit_needs_three_voters(patch):
    patch.setattr(Leader, "early_commit_allowed", lambda self: True)


@safeguard("reconfig-early-commit", "LOGGED")
def early_commit_pauses_during_a_reconfiguration(patch):
    patch.setattr(Leader, "early_commit_allowed", lambda self: True)


@safeguard("early-commit-sync", "is applied before the sync")
def early_commit_waits_for_a_sync(patch):
    wrap(patch, Learner, "commit_early")(lambda real, self, sync_pending=False: real(self))


@safeguard("early-commit", "truncates delivered writes")
def a_log_is_not_truncated_in_its_epoch(patch):
    patch.setattr(Leader, "_is_outstanding", lambda *_: False)


@safeguard("five-interrupted-transfer", "without delivered writes")
def only_a_synchronized_log_counts(patch):
    patch.setattr(
        Leader, "count_log", lambda self, sid, zxid: self.ack(sid, zxid) if self._is_outstanding(zxid) else []
    )


# Sync (§18)


@safeguard("deposed-sync", "a sync at 1 misses")
def a_quorum_confirms_a_sync(patch):
    patch.setattr(Leader, "_is_confirmed", lambda *_: True)


@safeguard("handover", "a sync at 1 misses")
def a_quorum_confirms_a_sync_after_a_handover(patch):
    wrap(patch, Leader, "_is_confirmed")(lambda real, self, number: not self.accepts_proposals or real(self, number))


@safeguard("deposed-sync", "a sync at 1 misses")
def only_later_pings_confirm_a_sync(patch):
    @wrap(patch, Leader, "ping_answered")
    def any_reply(real, self, sid):
        real(self, sid)
        self._answered_round[sid] = self._round


@safeguard("five-deposed-sync", "a sync at 2 misses")
def a_forwarded_sync_is_one_confirmation(patch):
    patch.setattr(Leader, "sync", lambda self, sid: self._syncs.append((self.last_proposed, 0, sid)))


@safeguard("early-commit-sync", "misses")
def a_sync_waits_for_earlier_proposals(patch):
    @wrap(patch, Leader, "sync")
    def at_once(real, self, sid):
        real(self, sid)
        self._syncs.append((self.last_committed, *self._syncs.pop()[1:]))


# Handover (§22) and reconfiguration (§19)


@safeguard("handover", "which lacks writes")
def the_successor_has_every_proposal(patch):
    patch.setattr(Handover, "complete", lambda self, successor, last: self.settled(last))


@safeguard("reconfig", "without delivered writes")
def a_reconfiguration_needs_the_old_quorum(patch):
    wrap(patch, Leader, "_quorum_zxid")(lambda real, self, configs, end: real(self, configs[-1:], end))


@safeguard("reconfig", "without delivered writes")
def a_reconfiguration_needs_the_new_quorum(patch):
    wrap(patch, Leader, "_quorum_zxid")(lambda real, self, configs, end: real(self, configs[:1], end))


@safeguard("reconfig", "without delivered writes")
def discovery_needs_the_pending_quorum(patch):
    patch.setattr(EpochAgreement, "_decide", lambda self, sids: self._configs[0].contains_quorum(sids))


@safeguard("reconfig", "without delivered writes")
def a_logged_proposal_stays_pending_after_a_restart(patch):
    patch.setattr(MembershipState, "has_unlogged_proposal", lambda self, last_logged: self.pending)


@safeguard("reconfig-pending", "without delivered writes")
def a_pending_configuration_is_committed_after_rule_n(patch):
    move_step(patch, Step.COMMIT_PENDING_CONFIG, before=Step.AWAIT_SYNCHRONIZATION)


@safeguard("reconfig-late-follower", "without delivered writes")
def newleader_keeps_a_later_proposal_pending(patch):
    @wrap(patch, Learner, "_on_new_leader")
    def take_its_configuration(real, self, packet, todo):
        proposed, self._reconfig = self._reconfig, 0
        real(self, packet, todo)
        self._reconfig = proposed


# Lost disks (§21.1) and history transfer (§5.3)


@safeguard("lost-disk", "without delivered writes")
def an_empty_voter_proves_nothing(patch):
    patch.setattr(EpochAgreement, "_knows_all", lambda self: True)


@safeguard("lost-disk-rejoin", "without delivered writes")
def a_learner_that_lost_data_waits_for_every_proposal(patch):
    patch.setattr(Leader, "sync_barrier", lambda self, sid, zxid: zxid)


@safeguard("lost-log", "without delivered writes")
def an_incomplete_replica_reports_no_epoch(patch):
    patch.setattr(standing, "reported_epoch", lambda epoch, complete: epoch)


@safeguard("refused-truncation", "does not serve in the same term")
def a_second_connection_counts_for_newleader(patch):
    @wrap(patch, EpochAgreement, "propose_epoch")
    def forget_promise(real, self, sid, accepted):
        if self._acked and sid in self._ackers:
            self._uncounted.add(sid)
        return real(self, sid, accepted)

    @wrap(patch, EpochAgreement, "ack_new_leader")
    def ignore_uncounted(real, self, sid, zxid):
        return sid not in self._uncounted and real(self, sid, zxid)


def fetch_if(patch, condition):
    for module in (history_transfer, reachability):
        patch.setattr(module, "may_fetch", condition)


@safeguard("lost-disk", "without delivered writes")
def an_empty_voter_fetches_no_history(patch):
    fetch_if(patch, lambda mine, theirs: knowledge(*theirs) > knowledge(*mine))


@safeguard("transfer", "truncates delivered writes")
def only_a_better_history_is_fetched(patch):
    fetch_if(patch, lambda mine, theirs: 0 < mine[0] <= theirs[0] and mine != theirs)
    patch.setattr(HistoryTransfer, "_check", lambda *_: None)


@safeguard("reconfig-transfer", "changes the members")
def a_transfer_copies_reconfigurations(patch):
    @wrap(patch, HistoryTransfer, "_check")
    def refuse(real, self, effect):
        if isinstance(effect, effects.SetLastSeen):
            raise PeerProtocolError("the history changes the members")
        real(self, effect)


# The election (§5)


@safeguard("election", "have a better history")
def votes_are_ordered_by_history(patch):
    patch.setattr(Election, "_beats", lambda self, new, old: new.leader > old.leader)


@safeguard("election-cuts", "without the votes of a quorum")
def an_election_needs_a_quorum(patch):
    patch.setattr(Electorate, "has_all_quorums", lambda self, sids: True)


@safeguard("five-election-hub", "no leader is elected")
def voters_consider_connectivity(patch):
    patch.setattr(Reachability, "supports_strict_mode", lambda self, view: False)


@safeguard("five-election-hub", "no leader is elected")
def a_hub_fetches_the_best_history(patch):
    patch.setattr(Reachability, "may_exchange_history", lambda self, view: False)


@safeguard("election-pending-everywhere", "no leader is elected")
def a_pending_voter_offers_its_history(patch):
    @wrap(patch, Election, "_exchange_history")
    def only_with_candidates(real, self, sender, note):
        return [] if note.leader == NO_VOTE else real(self, sender, note)


@safeguard("election-pending-everywhere", "which is not a candidate")
def a_pending_voter_reports_no_quorum(patch):
    patch.setattr(Electorate, "is_candidate", lambda self: True)


@safeguard("blocked-needed", "no leader is elected")
def a_failed_winner_withdraws(patch):
    patch.setattr(RetryPolicy, "take_withdrawal", lambda self, now: None)


@safeguard("lost-disk-late-zookeeper", "without an acknowledged write")
def a_winner_that_waited_for_data_does_not_withdraw(patch):
    @wrap(patch, RetryPolicy, "record")
    def withdraw_anyway(real, self, outcome, now, other_voters):
        return real(self, replace(outcome, met_obstacle=False), now, other_voters)


@safeguard("withdrawn-rollback", "have a better history")
def a_withdrawn_voter_compares_histories(patch):
    @wrap(patch, Election, "_beats")
    def accept_any_candidate(real, self, new, old):
        return old.leader == NO_VOTE or real(self, new, old)


@safeguard("election-lost-disk", "follows the deposed leader")
def an_empty_voter_trusts_no_single_leader(patch):
    @wrap(patch, Election, "_may_join_directly")
    def trust(real, self, note):
        is_followed = self._electorate.committed.contains_quorum(self._reported_followers(note))
        return real(self, note) or (self._reachability.strict and is_followed)


@safeguard("lost-disk-deposed", "without delivered writes")
def an_empty_voter_does_not_rejoin_a_deposed_leader(patch):
    an_empty_voter_trusts_no_single_leader(patch)


# Telling histories apart (quorum-protocol §21.4)


@safeguard("rollback", "serves a tree that differs")
def a_different_term_id_is_refused(patch):
    patch.setattr(standing, "terms_differ", lambda *_: False)


@safeguard("foreign-disk", "serves a tree that differs")
def a_learner_acts_on_a_digest_mismatch(patch):
    patch.setattr(DigestCheck, "_diverge", lambda self: None)


@safeguard("foreign-disk", "discarded without a copy")
def a_snapshot_without_proof_keeps_a_copy(patch):
    def copy_only_a_known_fork(own, leader_gaps, _):
        return standing.QuarantinePlan(gaps.fork_zxid(leader_gaps, own.last_zxid))

    patch.setattr(standing, "plan_quarantine", copy_only_a_known_fork)


@safeguard("false-alarm", "without the acknowledged writes")
def a_diverged_voter_applies_rule_a_itself(patch):
    @wrap(patch, standing, "vouches_for")
    def vouch_for_any_leader(real, own, *vote, **options):
        return real(replace(own, diverged=False), *vote, **options)
