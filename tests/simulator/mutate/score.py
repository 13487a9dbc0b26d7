"""Draw a sample of bugs, and sum up the verdicts on them."""

import math
import random
from collections.abc import Sequence
from typing import Final

import msgspec

from tests.simulator.mutate.places import Bug

DEVIATIONS: Final = 1.96
"""The number of standard deviations for a 95 % confidence interval."""


class Verdict(msgspec.Struct, frozen=True):
    """The check that has caught ``bug``; for a survivor, how many checks trigger it and how many were tried."""

    bug: Bug
    caught_by: str = ""
    failure: str = ""
    triggering: int = 0
    tried: int = 0

    def describe(self, *, is_equivalent: bool = False) -> str:
        """Return the verdict as one line. ``is_equivalent`` says whether the bug is recorded as harmless."""
        title = f"{self.bug.name} (line {self.bug.line})"
        if self.caught_by:
            return f"{'NOT EQUIVALENT' if is_equivalent else 'caught'} {title}: {self.caught_by}: {self.failure[:100]}"
        tried = f"tried {self.tried} of the {self.triggering} checks that trigger it"
        return f"{'equivalent' if is_equivalent else 'SURVIVED'} {title}: {tried}"


def sample(bugs: Sequence[Bug], count: int, seed: int) -> list[Bug]:
    """Return up to ``count`` random bugs; a larger sample starts with the smaller one."""
    shuffled = list(bugs)
    random.Random(f"sample/{seed}").shuffle(shuffled)
    return shuffled[:count]


def table(verdicts: Sequence[Verdict]) -> str:
    """Return a table of verdict counts by directory and kind of mutation."""
    kinds = sorted({verdict.bug.kind for verdict in verdicts})
    folders = sorted({verdict.bug.package for verdict in verdicts})
    groups = [(folder, [it for it in verdicts if it.bug.package == folder]) for folder in folders]
    groups += [(kind, [it for it in verdicts if it.bug.kind == kind]) for kind in kinds]
    lines = [f"{'':16}{'bugs':>6}{'caught':>8}{'survived':>10}{'never triggered':>17}"]
    for name, group in [*groups, ("all", list(verdicts))]:
        survivors = [it for it in group if not it.caught_by]
        never = sum(not it.triggering for it in survivors)
        lines.append(f"{name:16}{len(group):6}{len(group) - len(survivors):8}{len(survivors):10}{never:17}")
    return "\n".join(lines)


def likely(found: int, tried: int) -> tuple[float, float]:
    """Return the 95 % Wilson confidence interval for the share of bugs found."""
    if not tried:
        return 0.0, 1.0
    share, square = found / tried, DEVIATIONS**2
    middle = share + square / (2 * tried)
    margin = DEVIATIONS * math.sqrt(share * (1 - share) / tried + square / (4 * tried**2))
    return (middle - margin) / (1 + square / tried), (middle + margin) / (1 + square / tried)
