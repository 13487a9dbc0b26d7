"""The state of the election link to one peer, which ``peer/election/mesh.py`` drives."""

from typing import Final

import trio

from trioquorum.transport import Address

STABLE_LINK_AGE_S: Final = 1.0
"""A link that lasted this long was healthy: it is redialled at once when it closes, and an inbound connection from the
same peer means that it is dead. A younger link may have crossed that connection.
"""

UNANSWERED_DIALS_MAX: Final = 8
"""Consecutive unanswered dials before a warning; a peer that is starting or stopping causes a few."""


LOGGED_DIALS_MAX: Final = 3
"""After this many unanswered dials, an outbound link is logged only once data arrives on it."""


class MeshPeer:
    """The election link to one peer, with its unsent notification and dial state. ``changed`` wakes its tasks."""

    def __init__(self, sid: int, address: Address, *, guest: bool = False) -> None:
        self.sid = sid
        self.address = address
        self.guest = guest
        self.named: Address | None = None  # advertised address, used for the next dial only
        self.dial_scope = trio.CancelScope()  # cancels the dialling task
        self.waiting: bytes | None = None
        self.dial_now = False
        self.failures = 0  # dials since the last healthy link
        self.changed = trio.lowlevel.ParkingLot()
        self.scope: trio.CancelScope | None = None  # cancels the current link
        self.up_since = 0.0
        self.silent_resends = 0  # resends on the current link since data last arrived
        self.unanswered_dials = 0  # dials since data last arrived
        self.end_reason = ""

    @property
    def should_dial(self) -> bool:
        """Whether to dial: there is no link, and a frame is queued or a dial was requested."""
        return self.scope is None and (self.dial_now or self.waiting is not None)

    @property
    def link_is_young(self) -> bool:
        """Whether the link came up less than ``STABLE_LINK_AGE_S`` ago."""
        return self.scope is not None and trio.current_time() - self.up_since < STABLE_LINK_AGE_S

    def count_unanswered_dial(self) -> bool:
        """Count a finished outbound link, and return whether too many in a row received no data."""
        self.unanswered_dials += 1
        return self.unanswered_dials >= UNANSWERED_DIALS_MAX and self.scope is None

    def put(self, frame: bytes) -> None:
        """Queue ``frame``, replacing any unsent frame."""
        self.waiting = frame
        self.changed.unpark_all()

    def call(self, named: Address | None = None) -> None:
        """Dial at once if there is no link, skipping the backoff; use ``named`` if the peer advertised that address.

        A peer may not know yet that its address changed, and could never learn it if only the new one were dialled.
        """
        self.named = named
        self.dial_now = True
        self.failures = 0
        if self.scope is None:
            self.changed.unpark_all()

    def next_address(self) -> Address:
        """Return the address for the next dial."""
        named, self.named = self.named, None
        return named or self.address

    def link_up(self, scope: trio.CancelScope) -> None:
        """Record a new link, which cancelling ``scope`` closes."""
        self.scope = scope
        self.up_since = trio.current_time()
        self.silent_resends = 0
        self.dial_now = False
        self.named = None

    def end_link(self, reason: str) -> None:
        """Close the link, if there is one."""
        if self.scope is not None:
            self.end_reason = reason
            self.scope.cancel(reason=reason)
            self.scope = None

    def link_down(self, scope: trio.CancelScope, reason: str) -> str:
        """Record that the link of ``scope`` has closed, and return the original reason."""
        if self.scope is not scope:
            return self.end_reason
        self.scope = None
        if trio.current_time() - self.up_since >= STABLE_LINK_AGE_S:
            self.failures = 0
        self.changed.unpark_all()
        return reason
