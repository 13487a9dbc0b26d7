"""Plans with the default settings, busy writers, and one crash, restart, handover or broken connection."""

from collections import Counter
from random import Random

import pytest

from tests.simulator.directed_plans import directed_plan
from tests.simulator.leader_changes import fault
from trioquorum.config import Settings
from trioquorum.limits import Limits
from trioquorum.simulator import simulation
from trioquorum.simulator.checkers.requests import WRITE_CODES, count_interrupted_writes
from trioquorum.simulator.plan import DEFAULT_TIMEOUTS
from trioquorum.simulator.trace import Trace
from trioquorum.simulator.workloads import pipelining
from trioquorum.testing import seeded

KINDS = ("crash", "stop", "hand_over", "break_links")

ONE_BREAK_S = 0.1
"""If ``break_links`` lasts longer, it breaks the connections repeatedly."""


class _ShortRun(simulation.Run):
    """A run without the further faults and probes that follow the checks of the history."""

    async def _check_quiescent(self, ensemble):
        pass


def single_fault_plan(kind, seed, **limits):
    rng = Random(f"single fault/{kind}/{seed}")
    lasts_s = ONE_BREAK_S if kind == "break_links" else rng.choice((0.05, 0.5))
    return directed_plan(
        fault(kind, rng.uniform(1.4, 1.6), lasts_s=lasts_s, a=rng.random(), b=rng.random(), size=1.0),
        seed=seed,
        settings=DEFAULT_TIMEOUTS | {"election_resend_ms_max": Settings().election_resend_ms_max},
        limits={"snapshots_kept": Limits().snapshots_kept, **limits},
        peers=rng.choice((3, 3, 5)),
        workloads=("pipelining", "register", "bank"),
        safety_s=2.1,
        pause_s=0.005,
        delay_s=0.015,
        flush_s=0.015,
    )


def count_outcomes(plan):
    """Run a plan, and count its interrupted writes by how they ended. Any other unanswered write counts as failed."""
    run = _ShortRun(plan, Trace())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pipelining, "DISCONNECT_SHARE", 0)  # Each disconnect would be another fault.
        patch.setattr(simulation, "CALM_S", 0.5)
        seeded.run(plan.seed, run.main)
    outcomes = count_interrupted_writes(run.history)
    unanswered = [call for call in run.history.all_calls() if call.op in WRITE_CODES and call.unknown]
    return outcomes + Counter("failed (not held)" for call in unanswered if not (call.interrupted or call.earlier_xids))
