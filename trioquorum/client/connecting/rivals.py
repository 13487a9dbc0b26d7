"""Ends a late attempt at the only host name if its server is cut off from the leader, but not if it is merely slow.

A server that is cut off accepts connections and answers four-letter words, but completes no session handshake. Ending
every attempt after its share of the timeout would be simpler. But a slow ensemble is equally slow at each address, so
no attempt would succeed, and each abandoned request for a session would add to the load.

So the attempt stays open, and the client probes the name's other addresses, the *rivals*, one at a time. The probe
needs a leader's response, but creates no session. The attempt ends only if a rival answers, and its own server then
fails to answer the same probe in a comparable time. It also ends if the probes have overtaken its TLS handshake,
because it has then requested no session.

A TLS handshake is expensive, so an overloaded ensemble must get few probes. The next rival is therefore probed early
only if the previous one has no leader, or does not even answer the cheaper probe of ``is_responsive``.

An attempt takes its whole timeout in these cases:

- The link or the ensemble is so slow that the probes do not finish in time.
- The probe of the attempt's own address succeeds although the request for the session is stuck. A load balancer may
  pass the probe to another server, and a ZooKeeper leader answers it without its quorum.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import anyio

from trioquorum.client.connecting.attempts import RESPONSE_MARGIN, SHORT_ATTEMPT_S
from trioquorum.client.connecting.probes import is_responsive, reaches_leader
from trioquorum.client.connecting.servers import Server

OWN_PROBE_TIMEOUT_S_MIN: Final = 0.3
"""A resumed session's first probe is early by this much, so that a cut-off server costs only its share."""

NEW_SESSION_SHARES_MAX: Final = 3
"""A new session divides its timeout by at most this number. Earlier probes would delay the clients that queue behind
it, until they time out and request second sessions. A resumed session cannot wait so long, because it may expire.
"""

ROUND_INTERVAL_S_MIN: Final = 0.15
"""The time between two probes of one rival, while no server has a leader."""

LONG_OUTAGE_S: Final = 10.0
LONG_OUTAGE_INTERVAL_S: Final = 1.0
"""The time between any two probes once an outage has outlasted an election, so that they do not hinder the recovery."""


async def wait_for_better_server(
    servers: Sequence[Server],
    index: int,
    share_s: float,
    is_connecting: Callable[[], bool],
    *,
    has_sent_request: Callable[[], bool],
    is_resumed: bool,
    accepts_read_only: bool,
    disconnected_at: float,
) -> int | None:
    """Return the index of a server that reaches a leader while ``servers[index]``, whose attempt starts now, does not.

    With ``accepts_read_only``, a server that refuses the probe counts too, because a read-only server refuses it.
    Return None once ``is_connecting`` reports that the attempt has completed its handshake.
    """
    due = anyio.current_time() + share_s - (OWN_PROBE_TIMEOUT_S_MIN if is_resumed else 0)
    rivals: deque[int] = deque()  # A silent one leaves the rotation until all have been silent.
    while True:
        await anyio.sleep_until(due)
        if not is_connecting():
            return None
        rivals = rivals or deque([*range(index + 1, len(servers)), *range(index)])
        is_long_outage = anyio.current_time() > disconnected_at + LONG_OUTAGE_S
        due = anyio.current_time() + (LONG_OUTAGE_INTERVAL_S if is_long_outage else ROUND_INTERVAL_S_MIN / len(rivals))
        server = await servers[rival := rivals.popleft()].pin_last_addresses()
        if not await is_responsive(server, max(SHORT_ATTEMPT_S, share_s / RESPONSE_MARGIN)) or not is_connecting():
            continue
        began, is_usable = anyio.current_time(), False
        with anyio.move_on_after(share_s):
            is_usable = await reaches_leader(server) or accepts_read_only
            rivals.append(rival)
        if is_usable and is_connecting():
            due = began + share_s
            is_stuck = await _is_stuck(servers[index], anyio.current_time() - began) or not has_sent_request()
            if is_stuck and is_connecting():
                return rival


async def _is_stuck(server: Server, rival_response_s: float) -> bool:
    """Return whether the attempt at ``server`` has no TCP connection, or its address is much slower than a rival.

    A refusal does not count, because the probe itself may exceed the server's ``maxClientCnxns``.
    """
    if (connected := server.pin_connected_address()) is None:
        await anyio.sleep(OWN_PROBE_TIMEOUT_S_MIN)
        return server.pin_connected_address() is None
    with anyio.move_on_after(max(OWN_PROBE_TIMEOUT_S_MIN, RESPONSE_MARGIN * rival_response_s)) as probe:
        await reaches_leader(connected)
    return probe.cancelled_caught
