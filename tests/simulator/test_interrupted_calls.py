"""Interrupted calls pass the simulator's checkers, and a single fault fails hardly any write."""

from collections import Counter

import pytest

from tests.kit.compiled import interpreted_only
from tests.simulator import interrupted_calls as scripts
from tests.simulator.single_faults import KINDS, count_outcomes, single_fault_plan

OUTCOMES = {
    scripts.half_executed_pipeline: {"recovered": 3, "resent": 2},
    scripts.write_refused_before_an_executed_one: {"failed (overtaken)": 1, "recovered": 1},
    scripts.cancelled_write: {"failed (abandoned)": 1},
    scripts.write_under_a_lost_lock: {"failed (lock lost)": 1},
    scripts.evicted_results: {"failed (evicted)": 5, "recovered": 3},
    scripts.write_inside_a_snapshot: {"failed (reloaded)": 1, "left a server": 1},
    scripts.write_during_a_snapshot: {"recovered": 1, "left a server": 1},
    scripts.write_before_a_session_becomes_global: {"failed (evicted)": 2},
    scripts.uncommitted_write_of_a_local_session: {"failed (not retracted)": 1},
    scripts.copy_that_arrives_after_the_retraction: {"resent": 1},
}


@pytest.mark.slow
@interpreted_only
@pytest.mark.parametrize("script", OUTCOMES, ids=lambda script: script.__name__)
def test_script_passes_the_checkers(script):
    assert scripts.play(script) == OUTCOMES[script]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "seeds", [pytest.param(2, marks=pytest.mark.slow), pytest.param(30, marks=pytest.mark.nightly)]
)
@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", KINDS)
def test_writes_survive_a_single_fault(kind, seeds):
    outcomes = sum((count_outcomes(single_fault_plan(kind, seed)) for seed in range(seeds)), Counter())
    assert outcomes["recovered"] + outcomes["resent"] >= 0.99 * outcomes.total(), outcomes
    assert outcomes or kind == "hand_over"  # Many handovers keep every connection, and so interrupt no call.
