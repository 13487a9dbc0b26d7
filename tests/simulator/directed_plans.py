"""Builds plans in which every field is given, so that they stay the same when seeds begin to draw other plans."""

from msgspec.structs import replace

from trioquorum.simulator.plan import Plan
from trioquorum.simulator.simulation import simulate

SEEDS_MAX = 10
SETTINGS = {
    "tick_time_ms": 500,
    "init_limit_ticks": 10,
    "sync_limit_ticks": 2,
    "election_resend_ms_max": 1000,
    "keep_connections": True,
}
FIELDS = {
    "seed": 0,
    "peers": 3,
    "observers": 0,
    "groups": (),
    "masters": (),
    "safety_s": 2.0,
    "pause_s": 1.0,
    "delay_s": 0.005,
    "flush_s": 0.005,
    "disk_rates": {},
    "limits": {"snap_count": 1000, "snapshots_kept": 3},
    "workloads": ("register",),
}


def directed_plan(*faults, settings=None, **fields):
    """Return a short plan for three voters, with exactly these faults."""
    return Plan(**FIELDS | fields, settings=SETTINGS | (settings or {}), faults=faults)


def first_failure(plan):
    """Return the report of the first failing run of ``plan``, with its own seed or one of the following seeds.

    The seed also decides the order of tasks, which any change to the servers can alter.
    """
    for seed in range(plan.seed, plan.seed + SEEDS_MAX):
        if (report := simulate(replace(plan, seed=seed))).failure is not None:
            return report
    raise AssertionError(f"the plan passes with {SEEDS_MAX} seeds")
