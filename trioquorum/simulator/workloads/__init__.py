"""What clients do in a run: each workload some clients with one aim, which know what must have come of it."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from trioquorum.simulator.workloads.base import Workload, WorkloadContext
from trioquorum.simulator.workloads.contention import Contention
from trioquorum.simulator.workloads.mixed import Mixed, Narrow, Secrets
from trioquorum.simulator.workloads.quotas import Quotas
from trioquorum.simulator.workloads.recipes import Ephemerals, Lock, Recipes, Watching
from trioquorum.simulator.workloads.reconfig import Reconfig
from trioquorum.simulator.workloads.register import Bank, LargeMulti, Readers, Register
from trioquorum.simulator.workloads.resuming import Resuming
from trioquorum.simulator.workloads.sharing import Sharing

WORKLOADS: Final[Mapping[str, type[Workload]]] = MappingProxyType(
    {workload.name: workload for workload in (Register, Ephemerals, Lock, Bank, Watching, Readers)}
)
"""By name, those that any ensemble bears."""

_ON_TOP: Final = (Mixed, Narrow, Recipes, Quotas, Secrets, LargeMulti, Reconfig, Resuming, Sharing, Contention)

ALL_WORKLOADS: Final[Mapping[str, type[Workload]]] = MappingProxyType(
    {**WORKLOADS, **{workload.name: workload for workload in _ON_TOP}}
)
"""By name, those that a plan draws on top of the others, too. The storm needs a ``ReconfigContext``."""

__all__ = [
    "ALL_WORKLOADS",
    "WORKLOADS",
    "Bank",
    "Contention",
    "Ephemerals",
    "LargeMulti",
    "Lock",
    "Mixed",
    "Narrow",
    "Quotas",
    "Readers",
    "Recipes",
    "Reconfig",
    "Register",
    "Resuming",
    "Secrets",
    "Sharing",
    "Watching",
    "Workload",
    "WorkloadContext",
]
