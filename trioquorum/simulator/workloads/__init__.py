"""The workloads: groups of clients with one purpose, each with a check of its expected outcome."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from trioquorum.simulator.workloads.base import Workload, WorkloadContext
from trioquorum.simulator.workloads.contention import Contention
from trioquorum.simulator.workloads.fencing import Fencing
from trioquorum.simulator.workloads.holding import Holding
from trioquorum.simulator.workloads.jobs import Jobs
from trioquorum.simulator.workloads.mixed import Mixed, Narrow, Secrets
from trioquorum.simulator.workloads.pipelining import Pipelining
from trioquorum.simulator.workloads.quotas import Quotas
from trioquorum.simulator.workloads.recipes import Ephemerals, Lock, Recipes, Watching
from trioquorum.simulator.workloads.reconfig import Reconfig
from trioquorum.simulator.workloads.register import Bank, LargeMulti, Readers, Register
from trioquorum.simulator.workloads.resuming import Resuming
from trioquorum.simulator.workloads.schedules import Schedules
from trioquorum.simulator.workloads.shards import Shards
from trioquorum.simulator.workloads.sharing import Sharing

WORKLOADS: Final[Mapping[str, type[Workload]]] = MappingProxyType(
    {workload.name: workload for workload in (Register, Ephemerals, Lock, Bank, Watching, Readers)}
)
"""The base workloads by name, which run on any ensemble."""

_EXTRA_WORKLOADS: Final = (
    Mixed,
    Narrow,
    Recipes,
    Quotas,
    Secrets,
    LargeMulti,
    Reconfig,
    Resuming,
    Sharing,
    Contention,
    Pipelining,
    Holding,
    Fencing,
    Jobs,
    Shards,
    Schedules,
)

ALL_WORKLOADS: Final[Mapping[str, type[Workload]]] = MappingProxyType(
    {**WORKLOADS, **{workload.name: workload for workload in _EXTRA_WORKLOADS}}
)
"""All workloads by name, including those that a plan adds to the base ones."""

__all__ = [
    "ALL_WORKLOADS",
    "WORKLOADS",
    "Bank",
    "Contention",
    "Ephemerals",
    "Fencing",
    "Holding",
    "Jobs",
    "LargeMulti",
    "Lock",
    "Mixed",
    "Narrow",
    "Pipelining",
    "Quotas",
    "Readers",
    "Recipes",
    "Reconfig",
    "Register",
    "Resuming",
    "Schedules",
    "Secrets",
    "Shards",
    "Sharing",
    "Watching",
    "Workload",
    "WorkloadContext",
]
