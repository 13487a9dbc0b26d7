"""Tie-breaking between duplicate election links, and dead link detection (quorum-protocol §3).

Between two peers, the link dialled by the higher id is kept, as in ZooKeeper's QuorumCnxManager. The lower id dials
too, but only to request a call-back, which tells the other peer that it is up.

A link can be dead although both ends consider it open: after a partition, TCP's retransmission backoff lasts about as
long again, and the socket accepts writes meanwhile. Only the silence of the other end reveals that.

``peer/election/mesh.py`` calls ``classify_inbound`` for every inbound connection, and ``is_dead`` whenever it resends
a vote. Both ends must keep the same link. If each kept the one it dialled, or the newest, simultaneous dials would make
them close each other's links repeatedly.
"""

from collections.abc import Container
from enum import Enum
from typing import Final

SILENT_RESENDS_MAX: Final = 2
"""Number of unanswered resends of a vote after which a link is replaced.

A settled peer replies to each resend, and a LOOKING peer resends its own vote. A healthy peer with a longer backoff
than ours may be silent too, but a new link is cheap, makes both ends resend their vote, and becomes rare as our own
backoff doubles.
"""


class Verdict(Enum):
    """The action to take on an inbound link after its initial message."""

    KEEP = "it replaces the existing link"
    CALL_BACK = "close both links and dial"
    CROSSED = "close it: our own dial crossed it"
    OWN_ID = "it claims this peer's own id"
    UNLISTED = "not in the configuration"


def should_keep_outbound(my_id: int, sid: int) -> bool:
    """Return whether a link dialled to ``sid`` is kept; otherwise ``sid`` calls back."""
    return my_id > sid


def is_dead(silent_resends: int, *, link_is_young: bool) -> bool:
    """Return whether to replace a link after ``silent_resends`` resends without receiving anything on it."""
    return silent_resends >= SILENT_RESENDS_MAX and not link_is_young


def classify_inbound(my_id: int, sid: int, known: Container[int], *, link_is_young: bool) -> Verdict:
    """Decide what to do with a link dialled by ``sid``; ``link_is_young``: the existing link has just come up.

    A peer dials only when it has no link, so an old link must be dead and is closed. A young link is kept, because the
    dial started before it existed.
    """
    if sid == my_id:
        return Verdict.OWN_ID
    if sid not in known:
        return Verdict.UNLISTED
    if sid > my_id:
        return Verdict.KEEP
    return Verdict.CROSSED if link_is_young else Verdict.CALL_BACK
