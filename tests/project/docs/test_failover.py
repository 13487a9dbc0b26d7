"""The figures in ``failover.md`` follow from the product's constants, and equal the bounds that the tests assert."""

import math

import pytest

from tests.project.docs.pages import read
from tests.protocol.liveness import promise
from trioquorum.client.connector import SESSION_TIMEOUT_MS
from trioquorum.config import Settings
from trioquorum.zab import silence
from trioquorum.zab.resend_backoff import INTERVAL_MS_MAX
from trioquorum.zab.retry_policy import STEP_TIMEOUT_S_MIN, RetryPolicy, RoleOutcome
from trioquorum.zab.timeouts import Timeouts

DEFAULTS = Settings()
TOLERANT_SYNC_TICKS = 35


def timeouts_with(sync_ticks):
    return Timeouts(DEFAULTS.tick_time_ms, DEFAULTS.init_limit_ticks, sync_ticks, 0, 0)


def tolerated_silence_s(sync_ticks):
    timeouts = timeouts_with(sync_ticks)
    before_probe_s = max(silence.FLOOR_S, silence.OVERDUE_HEARTBEATS * timeouts.half_tick_s)
    return before_probe_s + max(silence.FLOOR_S, silence.WAIT_FRACTION * timeouts.sync_limit_s)


def first_and_second_timeouts_s():
    """Return a winner's step timeout and connect timeout, in its first term and after one failed term."""
    policy = RetryPolicy(timeouts_with(DEFAULTS.sync_limit_ticks))
    first = policy.step_timeout_s, policy.take_connect_timeout_s()
    policy.record(RoleOutcome(began_at=0, term_began_at=0), policy.step_timeout_s, other_voters=2)
    return first, (policy.step_timeout_s, policy.take_connect_timeout_s())


@pytest.mark.completeness
def test_figures_match_the_constants():
    timeouts, session_s = timeouts_with(DEFAULTS.sync_limit_ticks), SESSION_TIMEOUT_MS / 1000
    (step_s, connect_s), (second_step_s, second_connect_s) = first_and_second_timeouts_s()
    silence_s, tolerant_limit_s = tolerated_silence_s(DEFAULTS.sync_limit_ticks), TOLERANT_SYNC_TICKS * timeouts.tick_s
    assert (promise.TICK_S_MIN, promise.OBSERVER_S) == (STEP_TIMEOUT_S_MIN, INTERVAL_MS_MAX / 1000)
    phrases = [
        f"`session_timeout_ms` ({session_s:g} seconds)",
        f"successor's quorum port | writes pause for about {step_s:g} seconds",
        f"is cut off | writes pause for about {math.ceil(silence_s)} seconds",
        f"to {session_s + 2 * timeouts.tick_s:g} seconds |",
        f"after about {math.ceil(silence_s) + timeouts.sync_limit_s + session_s:g} seconds",
        f"within {promise.PROMISED_TICKS} ticks ({promise.PROMISED_TICKS * timeouts.tick_s:g} seconds)",
        f"counts as at least {STEP_TIMEOUT_S_MIN:g} second",
        f"{step_s:g} seconds for the first, {second_step_s:g} for the second",
        f"`syncLimit` ({connect_s:g} seconds), or `initLimit` ({second_connect_s:g}) after another failed term",
        f"| `initLimit` ({timeouts.init_limit_s:g} seconds) |",
        f"an observer | {INTERVAL_MS_MAX / 1000:g} seconds",
        f"silent for {silence_s:g} seconds",
        f"waits for `syncLimit` ({timeouts.sync_limit_s:g} seconds)",
        f"a value of {TOLERANT_SYNC_TICKS} tolerates a pause of {tolerated_silence_s(TOLERANT_SYNC_TICKS):g} seconds",
        f"take up to {tolerant_limit_s:g} seconds to detect",
    ]
    page = " ".join(read("ops/docs/failover.md").split())
    assert [phrase for phrase in phrases if phrase not in page] == []
