"""What is remembered of peers that are both kinds of servers."""

from trioquorum.peer.java import CLAIMED_MAX, PeerDialects


def test_ids_that_somebody_makes_up_are_not_kept_for_ever():
    dialects = PeerDialects()
    for sid in range(10 * CLAIMED_MAX):
        dialects.record(sid, java=sid % 2 == 0)
        dialects.greeted(sid)
    known = [sid for sid in range(10 * CLAIMED_MAX) if dialects.speaks_java(sid)]
    assert len(known) <= CLAIMED_MAX
    assert len([sid for sid in range(10 * CLAIMED_MAX) if not dialects.is_java(sid)]) <= CLAIMED_MAX
    assert len([sid for sid in range(10 * CLAIMED_MAX) if dialects.greets_in_ours(sid)]) <= CLAIMED_MAX
    dialects.record(3, java=True)
    assert dialects.speaks_java(3)
