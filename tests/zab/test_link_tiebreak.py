"""Which of two election links between the same peers is kept, and when a silent link is replaced."""

from itertools import permutations

import pytest

from trioquorum.zab.link_tiebreak import SILENT_RESENDS_MAX, Verdict, classify_inbound, is_dead, should_keep_outbound

KNOWN = (1, 2, 3)


@pytest.mark.parametrize(
    ("sid", "with_old_link", "with_young_link"),
    [
        (0, Verdict.UNLISTED, Verdict.UNLISTED),
        (1, Verdict.CALL_BACK, Verdict.CROSSED),
        (2, Verdict.OWN_ID, Verdict.OWN_ID),
        (3, Verdict.KEEP, Verdict.KEEP),
        (4, Verdict.UNLISTED, Verdict.UNLISTED),
    ],
)
def test_verdict_of_peer_2_on_an_inbound_link(sid, with_old_link, with_young_link):
    assert classify_inbound(2, sid, KNOWN, link_is_young=False) is with_old_link
    assert classify_inbound(2, sid, KNOWN, link_is_young=True) is with_young_link


@pytest.mark.parametrize("link_is_young", [False, True])
def test_both_ends_keep_only_the_link_dialled_by_the_higher_id(link_is_young):
    for dialler, listener in permutations(KNOWN, 2):
        accepted = classify_inbound(listener, dialler, KNOWN, link_is_young=link_is_young) is Verdict.KEEP
        assert should_keep_outbound(dialler, listener) == accepted == (dialler > listener)


@pytest.mark.parametrize(
    ("silent_resends", "link_is_young", "dead"),
    [(SILENT_RESENDS_MAX - 1, False, False), (SILENT_RESENDS_MAX, False, True), (SILENT_RESENDS_MAX, True, False)],
)
def test_only_an_old_link_is_replaced_after_repeated_silence(silent_resends, link_is_young, dead):
    assert is_dead(silent_resends, link_is_young=link_is_young) is dead


def test_link_between_equal_ids_is_kept_by_neither_end():
    assert not should_keep_outbound(2, 2)
    assert classify_inbound(2, 2, KNOWN, link_is_young=False) is Verdict.OWN_ID
