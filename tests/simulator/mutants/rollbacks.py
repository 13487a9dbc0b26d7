"""Removals of the rules that tell histories apart (quorum-protocol §21.4). Only the rollback phase notices them."""

from trioquorum.peer import history_guard
from trioquorum.zab import gaps, standing


def without_term_ids(patch):
    patch.setattr(standing, "terms_differ", lambda *_: False)


def without_acting_on_digests(patch):
    patch.setattr(history_guard.HistoryGuard, "_needs_repair", False)


def without_copies(patch):
    def copy_only_a_known_fork(own, leader_gaps, _):
        return standing.QuarantinePlan(gaps.fork_zxid(leader_gaps, own.last_zxid))

    patch.setattr(history_guard, "plan_quarantine", copy_only_a_known_fork)
