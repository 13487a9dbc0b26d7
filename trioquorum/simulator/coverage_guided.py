"""Coverage-guided campaigns: plans whose runs reach new coverage are mutated to produce further plans.

Coverage is a pair of consecutive events, on one peer or on two, together with the state of the peer that emitted the
second. Line coverage would say less, because a protocol bug is an ordering of steps.
"""

import random
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from trioquorum.events import Event, StateChanged
from trioquorum.simulator.plan import Plan

CoveragePoints = frozenset[str]

FRESH_SHARE: Final = 0.4
"""Fraction of plans that are drawn fresh instead of mutated; otherwise all would descend from a few."""

PARENTS_MAX: Final = 200


class Coverage:
    """Collects the event pairs that one run covers; ``heard`` must be called for every event."""

    def __init__(self) -> None:
        self._states: dict[int, str] = {}
        self._last_by_peer: dict[int, type[Event]] = {}
        self._last: tuple[int, type[Event]] = (0, Event)
        self._found: set[tuple[type[Event], type[Event], bool, str]] = set()

    def heard(self, peer: int, event: Event) -> None:
        """Record an event of ``peer``."""
        kind = type(event)
        if isinstance(event, StateChanged):
            self._states[peer] = event.new
        state = self._states.get(peer, "starting")
        before = self._last_by_peer.get(peer, Event)
        self._found.add((before, kind, True, state))
        other, last = self._last
        if other != peer:
            self._found.add((last, kind, False, state))
        self._last_by_peer[peer] = kind
        self._last = peer, kind

    @property
    def reached(self) -> CoveragePoints:
        """The covered event pairs, as readable names."""
        return frozenset(
            f"{before.__name__} {'then' if same else 'elsewhere, then'} {kind.__name__} while {state}"
            for before, kind, same, state in self._found
        )


class PlanPool:
    """Yields ``count`` plans with seeds from ``first``: drawn by ``draw``, or mutated from those ``learn`` kept."""

    def __init__(self, first: int, count: int, draw: Callable[[int], Plan]) -> None:
        self.reached: set[str] = set()
        self.parents: list[Plan] = []
        self._seeds = range(first, first + count)
        self._draw = draw
        self._rng = random.Random(f"herd/{first}")

    def __iter__(self) -> Iterator[Plan]:
        """Yield plans lazily, so that each one benefits from the coverage learned so far."""
        for seed in self._seeds:
            fresh = self._draw(seed)
            if self.parents and self._rng.random() >= FRESH_SHARE:
                # Prefer later parents: their coverage was harder to find.
                weights = range(1, len(self.parents) + 1)
                yield child(self._rng.choices(self.parents, weights)[0], fresh, self._rng)
            else:
                yield fresh

    def learn(self, plan: Plan, reached: CoveragePoints) -> bool:
        """Record the coverage of a run; if any of it is new, keep ``plan`` as a parent and return True."""
        new = not reached <= self.reached
        self.reached |= reached
        if new:
            self.parents = [*self.parents, plan][-PARENTS_MAX:]
        return new


def child(parent: Plan, other: Plan, rng: random.Random) -> Plan:
    """Mutate ``parent``: keep its ensemble, perturb its faults, and take the seed and some faults of ``other``."""
    faults = [
        msgspec.structs.replace(fault, at_s=round(max(fault.at_s + rng.gauss(0.0, 0.3), 0.0), 3))
        for fault in parent.faults
        if rng.random() < 0.85
    ]
    faults += [fault for fault in other.faults if rng.random() < 0.25 and fault.at_s < parent.safety_s]
    limits = other.limits if rng.random() < 0.2 else parent.limits
    alike = parent.reconfigures or other.reconfigures or rng.random() < 0.8
    workloads = parent.workloads if alike else other.workloads
    return msgspec.structs.replace(parent, seed=other.seed, faults=tuple(faults), limits=limits, workloads=workloads)
