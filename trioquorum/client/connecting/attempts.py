"""Ends a connection attempt early if its server is dead, but not if the server or the link is merely slow.

A dead machine does not refuse a connection, and a holder's lease runs out while the client waits. A short timeout would
be simpler, but it wastes the progress of every attempt over a slow link, at an overloaded port, or behind a distant
leader. So a late attempt stays open while the client probes the next servers, its *witnesses*. The attempt ends only if
a witness answers, and its own server then fails to answer the same probe in a comparable time.

The client spends at most a second on a dead address, provided that the next server answers the probe within 0.1
seconds.

The probes have these limits:

- A healthy server that pauses for almost a second at a time, or is much further away than the next one, is taken for
  dead. The client then tries the others first.
- After two timeouts in a row, a server's third attempt gets its whole timeout, unless the client holds a lock and the
  next server has a leader.
- A dead server costs the whole timeout of an attempt if the client's event loop keeps lagging, because it then sends no
  probes. The same holds if a proxy in front of a TLS port closes an empty connection itself, as nginx does without
  ``proxy_half_close on``.
- If a link is so congested that connecting needs almost its whole timeout, the probes' packets can make the attempt
  time out.

A deleted host costs an attempt at its last address, like a dead one: about a second, or a few if the next server is
down too.
"""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Final

import anyio

from trioquorum.client.connecting.probes import PROBE_TIMEOUT_MS, Dial, is_responsive, query_served_zxid

PROBE_DELAY_S: Final = 0.5
SHORT_ATTEMPT_S: Final = 0.8
"""With the timeout for closing a TLS stream, a dead server costs at most one second."""

RESPONSE_MARGIN: Final = 3
"""A server gets this multiple of a response time that the client has just measured."""

SHORT_ATTEMPTS_IN_A_ROW: Final = 2
"""The next attempt is a long one, because the only server with a leader may be much slower than the witnesses.

While a lease is running out, that attempt is shortened too as soon as a witness has a leader.
"""

BALANCER_PROBES_MAX: Final = 8
"""If a load balancer chooses among three servers at random, this many probes miss a dead one in 4 % of the cases."""

PROMPT_PROBES_S: Final = 0.05
"""Probes are repeated only for this long, so a busy or distant server gets no repetition."""

TIMER_LAG_S_MAX: Final = 0.05
"""A timer that is later than this shows that the client's own process is slow. Probes would only add to its load."""


def is_long_attempt(timeouts: int) -> bool:
    """Return whether a server that has timed out this many times in a row is due for a long attempt."""
    return timeouts % (SHORT_ATTEMPTS_IN_A_ROW + 1) == SHORT_ATTEMPTS_IN_A_ROW


def choose_witnesses(dials: Sequence[Dial], index: int, timeouts: Counter[int]) -> list[Dial]:
    """Return enough servers after ``index`` to include a live one. ``timeouts`` counts the recent ones by index.

    A server that has timed out is no witness, because it may answer probes while it cannot establish a session.
    """
    others = [*range(index + 1, len(dials)), *range(index)]
    return [dials[other] for other in others if not timeouts[other]][: len(dials) // 2]


async def wait_until_probe_due() -> None:
    """Sleep for ``PROBE_DELAY_S``, and repeat that until the timer fires on time."""
    while True:
        due = anyio.current_time() + PROBE_DELAY_S
        await anyio.sleep(PROBE_DELAY_S)
        if anyio.current_time() <= due + TIMER_LAG_S_MAX:
            return


async def wait_for_leader(attempt: anyio.CancelScope, witness: Dial) -> None:
    """Wait until ``witness`` has a leader, or ``attempt`` has completed its handshake."""
    while attempt.deadline < math.inf and await query_served_zxid(witness) is None:
        await wait_until_probe_due()


async def end_if_dead(attempt: anyio.CancelScope, server: Dial, witness: Dial, probes_max: int = 1) -> None:
    """Time out the late ``attempt`` if ``witness`` answers a probe and ``server`` is silent.

    While ``server`` answers promptly, it gets up to ``probes_max`` probes. It can be its own witness, but only with a
    prompt answer. An attempt without a deadline has completed its handshake, and is left alone.
    """
    began = anyio.current_time()
    timeout_s = PROMPT_PROBES_S if witness is server else PROBE_TIMEOUT_MS / 1000
    if attempt.deadline == math.inf or not await is_responsive(witness, timeout_s):
        return
    witness_s = anyio.current_time() - began
    timeout_s = max(SHORT_ATTEMPT_S - PROBE_DELAY_S - witness_s, RESPONSE_MARGIN * witness_s)
    for _ in range(probes_max):
        if attempt.deadline == math.inf:
            return
        with anyio.move_on_after(timeout_s) as probe:
            if not await is_responsive(server, math.inf) or anyio.current_time() > began + witness_s + PROMPT_PROBES_S:
                return
        if probe.cancelled_caught and attempt.deadline < math.inf:
            attempt.deadline = anyio.current_time()
            return
