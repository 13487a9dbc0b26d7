"""Decides when a follower leaves a silent leader before syncLimit (quorum-protocol §15); ZooKeeper always waits.

A machine that dies closes no connection, and syncLimit is longer than the lease of a lock. A shorter timeout would be
simpler, but silence alone proves nothing: the follower itself may be paused or cut off, or a large frame may be in
transit. So when a heartbeat is overdue, the follower probes all voters over the election links. It leaves once a quorum
has answered, and the leader has then stayed silent on both links for a further wait.

``peer/learner/following.py`` calls ``SilenceDetector.check``, and ``peer/election/driver.py`` reports each
notification. Leaving is always safe for the data. The hazards are needless elections and expired sessions:

- A pause of the follower is held against the leader: each check counts at most one step, however late it is.
- After a network outage the leader's link recovers last, because TCP doubles its retransmission timeout: the wait grows
  by the time that the quorum needed to answer.
- The load that stalls one leader stalls the next one too: a silence that ended lengthens the wait. If it was long
  enough for an election, only syncLimit applies for a while. A leader that stays silent for all of syncLimit would have
  been replaced anyway, so its silence does not count.
- The old leader still answers its clients, which have no reason to look for the new one: votes carry the time for which
  that can last, and the winner adds it to the sessions that it inherits.

Silence counts from the last heartbeat, so in an idle ensemble a shorter pause of the leader can cause an election. The
probe follows after 1.25 heartbeat intervals, and the further wait is an eighth of syncLimit. Both last at least 1.25
seconds. A pause that caused no election lengthens the wait for two minutes: after a pause of 2 seconds, for example,
followers wait for about 4.
"""

import math
from collections.abc import Callable
from enum import Enum, auto
from typing import Final

import msgspec

OVERDUE_HEARTBEATS: Final = 1.25
WAIT_FRACTION: Final = 1 / 8
"""The wait after a quorum has answered, as a fraction of syncLimit."""
FLOOR_S: Final = 1.25
"""The shortest time before the probe, and the shortest wait. Both outlast a pause or an outage of one second."""
STEPS_PER_WAIT: Final = 10
LENGTHENING_FACTOR: Final = 2
RECENT_SYNC_LIMITS: Final = 12
"""The time for which a silence lengthens the wait."""


class Action(Enum):
    """The next step of a follower."""

    WAIT = auto()
    PROBE = auto()
    LEAVE = auto()


class SilenceDetector:
    """Tracks the silences of one peer's leaders, across its roles. All times are seconds on one clock."""

    def __init__(self, heartbeat_s: float, sync_limit_s: float) -> None:
        self._heartbeat_s = heartbeat_s
        self._sync_limit_s = sync_limit_s
        self._overdue_s = max(FLOOR_S, OVERDUE_HEARTBEATS * heartbeat_s)
        self._wait_s = max(FLOOR_S, WAIT_FRACTION * sync_limit_s)
        self.applies = self._overdue_s + self._wait_s < sync_limit_s
        """False if syncLimit is so short that it always expires first."""
        self.check_at = -math.inf
        """The time at which ``check`` is due again."""
        self._heard_at: dict[int, float] = {}
        self._silence: _Silence | None = None
        self._left: _Silence | None = None  # of the leader that this peer left, until that leader is heard again
        self._extra_s, self._extra_until = 0.0, -math.inf
        self._own_grace_until = self._reported_grace_until = -math.inf

    def start_role(self) -> None:
        """Forget a silence during which the previous role ended."""
        self._silence = None

    def on_notification(self, now: float, sender: int, grace_ms: int) -> None:
        """Record a notification from the voter ``sender``, and the session grace that it reports."""
        self._heard_at[sender] = now
        self._reported_grace_until = max(self._reported_grace_until, now + grace_ms / 1000)
        if self._left is not None and self._left.leader == sender:
            if now < self._left.began_at + self._sync_limit_s:
                self._lengthen_wait(now, self._left)
            self._left = None

    def check(self, now: float, leader: int, received_at: float, is_quorum: Callable[[set[int]], bool]) -> Action:
        """Return the next step of a follower whose last frame from ``leader`` arrived at ``received_at``.

        ``is_quorum`` tells whether the given voters form a quorum together with this peer.
        """
        heard_at = max(received_at, self._heard_at.get(leader, -math.inf))
        if self._silence is not None and self._silence.began_at != heard_at:
            self._lengthen_wait(now, self._silence)
            self._silence = None
        if now < heard_at + self._overdue_s:
            self.check_at = heard_at + self._overdue_s
            return Action.WAIT
        silence, step_s = self._silence, self._wait_s / STEPS_PER_WAIT
        self.check_at = now + step_s
        if silence is None:
            self._silence = _Silence(leader, heard_at, probed_at=now)
            return Action.PROBE
        if (answered := self.answered()) and is_quorum(answered):
            silence.confirmed_steps += 1
        else:
            silence.unconfirmed_steps += 1
        extra_steps = silence.unconfirmed_steps + self.extra_wait_s(now) / step_s
        return Action.LEAVE if silence.confirmed_steps >= STEPS_PER_WAIT + extra_steps else Action.WAIT

    def answered(self) -> set[int]:
        """Return the voters that have been heard since the probe of the current silence."""
        probed_at = math.inf if self._silence is None else self._silence.probed_at
        return {sid for sid, heard_at in self._heard_at.items() if heard_at >= probed_at}

    def leave(self, received_at: float) -> None:
        """Record that this peer leaves its silent leader, whose last frame arrived at ``received_at``."""
        self._left = self._silence
        # A leader notices the loss of its quorum at most one heartbeat after syncLimit.
        self._own_grace_until = received_at + self._sync_limit_s + self._heartbeat_s

    def extra_wait_s(self, now: float) -> float:
        """Return the time by which recent silences lengthen the wait."""
        return self._extra_s if now < self._extra_until else 0.0

    def own_grace_ms(self, now: float) -> int:
        """Return how long a leader that this peer has left early may still answer its clients."""
        return round(1000 * max(0.0, self._own_grace_until - now))

    def session_grace_ms(self, now: float) -> int:
        """Return how long a leader that any voter has left early may still answer its clients."""
        return round(1000 * max(0.0, self._own_grace_until - now, self._reported_grace_until - now))

    def _lengthen_wait(self, now: float, ended: "_Silence") -> None:
        waits = ended.confirmed_steps / STEPS_PER_WAIT
        extra_s = self._sync_limit_s if waits >= 1 else LENGTHENING_FACTOR * waits * self._wait_s
        if extra_s >= self.extra_wait_s(now):
            self._extra_s, self._extra_until = extra_s, now + RECENT_SYNC_LIMITS * self._sync_limit_s


class _Silence(msgspec.Struct):
    """One silence of a leader. A step after the probe is *confirmed* if a quorum had answered by its end."""

    leader: int
    began_at: float
    probed_at: float
    confirmed_steps: int = 0
    unconfirmed_steps: int = 0
