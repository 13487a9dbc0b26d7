"""Rule C: a prospective leader counts only promises that were in force together."""

from itertools import permutations

import pytest

from tests.zab.kit import config
from trioquorum.zab.handshake import EpochAgreement

POSITION = (4, 0x400000007)


def prospective_leader(voters):
    """Return leader 1 after all of its ``voters`` have connected, and it has promised epoch 5 itself."""
    agreement = EpochAgreement(1, config(*range(1, voters + 1)), 4)
    agreement.set_leader_summary(*POSITION)
    for sid in range(1, voters + 1):
        agreement.propose_epoch(sid, 4)
    agreement.ack_epoch(1, *POSITION)
    return agreement


def promise(agreement, *sids, can_confirm=True):
    return [agreement.ack_epoch(sid, *POSITION, can_confirm=can_confirm) for sid in sids][-1]


def confirm(agreement, *sids):
    return [agreement.confirm_promise(sid, agreement.ping_for(sid)) for sid in sids][-1]


@pytest.mark.parametrize("voters", [2, 3])
def test_quorum_of_two_needs_no_ping(voters):
    agreement = prospective_leader(voters)
    assert promise(agreement, 2)
    assert agreement.ping_for(2) is None


@pytest.mark.parametrize("voters", [4, 5, 6, 7])
def test_larger_quorum_confirms_every_promise_after_the_last_has_arrived(voters):
    for *earlier, last in permutations(range(2, voters // 2 + 2)):
        agreement = prospective_leader(voters)
        assert not promise(agreement, *earlier)
        assert [agreement.ping_for(sid) for sid in earlier] == [None] * len(earlier)
        assert not promise(agreement, last)
        assert agreement.obstacle() is None
        assert not confirm(agreement, *earlier)
        assert confirm(agreement, last)


def test_answer_to_a_ping_that_preceded_a_promise_does_not_count_with_that_promise():
    agreement = prospective_leader(5)
    promise(agreement, 2, 3)
    early_ping = agreement.ping_for(2)
    promise(agreement, 4)
    assert not confirm(agreement, 4)
    assert not agreement.confirm_promise(2, early_ping)
    assert confirm(agreement, 2)


def test_confirmed_promise_needs_another_ping_only_after_a_further_promise():
    agreement = prospective_leader(5)
    promise(agreement, 2, 3)
    assert not confirm(agreement, 2)
    assert agreement.ping_for(2) is None
    promise(agreement, 4)
    assert agreement.ping_for(2) is not None


def test_promise_of_an_older_server_counts_without_a_ping():
    agreement = prospective_leader(5)
    assert not promise(agreement, 2, can_confirm=False)
    assert not promise(agreement, 3)
    assert agreement.ping_for(2) is None
    assert confirm(agreement, 3)


def test_observer_is_not_pinged():
    agreement = prospective_leader(5)
    promise(agreement, 2, 3, 9)
    assert agreement.ping_for(9) is None


def test_voter_that_reconnects_cannot_confirm_its_earlier_promise():
    agreement = prospective_leader(5)
    promise(agreement, 2, 3)
    agreement.propose_epoch(3, 5)
    assert not agreement.ack_epoch(3, -1, POSITION[1], can_confirm=True)
    assert agreement.ping_for(3) is None
    promise(agreement, 4)
    assert confirm(agreement, 2, 4)
