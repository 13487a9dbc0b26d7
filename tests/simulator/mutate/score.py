"""Draw a sample of bugs, and sum up the verdicts on them."""

import math
import random
from collections.abc import Sequence
from typing import Final

import msgspec

from tests.simulator.mutate.places import FOLDERS, Bug

DEVIATIONS: Final = 1.96
"""The number of standard deviations for a 95 % confidence interval."""

FALSE_ALARMS: Final = 0.001
"""The share of samples that may be rejected although the checks catch the required share of all bugs."""


class Verdict(msgspec.Struct, frozen=True):
    """The check that has caught ``bug``; for a survivor, how many checks trigger it and how many were tried."""

    bug: Bug
    caught_by: str = ""
    failure: str = ""
    triggering: int = 0
    tried: int = 0

    def describe(self, source: bytes) -> str:
        """Return one line for a caught bug. For a survivor, add its diff against ``source``."""
        title = f"{self.bug.name} in {self.bug.function}"
        if self.caught_by:
            return f"caught   {title}: {self.caught_by}: {self.failure[:100]}"
        lines = [f"SURVIVED {title}: tried {self.tried} of the {self.triggering} checks that trigger it"]
        return "\n    ".join(lines + self.bug.diff(source))


def sample(bugs: Sequence[Bug], count: int, seed: int) -> list[Bug]:
    """Return up to ``count`` random bugs; a larger sample starts with the smaller one."""
    shuffled = list(bugs)
    random.Random(f"sample/{seed}").shuffle(shuffled)
    return shuffled[:count]


def table(verdicts: Sequence[Verdict]) -> str:
    """Return a table of verdict counts by directory and kind of mutation."""
    kinds = sorted({verdict.bug.kind for verdict in verdicts})
    groups = [(folder, [it for it in verdicts if it.bug.file.split("/")[1] == folder]) for folder in FOLDERS]
    groups += [(kind, [it for it in verdicts if it.bug.kind == kind]) for kind in kinds]
    lines = [f"{'':12}{'bugs':>6}{'caught':>8}{'survived':>10}{'never triggered':>17}"]
    for name, group in [*groups, ("all", list(verdicts))]:
        survivors = [it for it in group if not it.caught_by]
        never = sum(not it.triggering for it in survivors)
        lines.append(f"{name:12}{len(group):6}{len(group) - len(survivors):8}{len(survivors):10}{never:17}")
    caught = sum(bool(it.caught_by) for it in verdicts)
    low, high = likely(caught, len(verdicts))
    lines.append(f"Caught {caught} of {len(verdicts)}: of all bugs {low:.0%} to {high:.0%}, with 95 % confidence.")
    return "\n".join(lines)


def likely(found: int, tried: int) -> tuple[float, float]:
    """Return the 95 % Wilson confidence interval for the share of bugs found."""
    if not tried:
        return 0.0, 1.0
    share, square = found / tried, DEVIATIONS**2
    middle = share + square / (2 * tried)
    margin = DEVIATIONS * math.sqrt(share * (1 - share) / tried + square / (4 * tried**2))
    return (middle - margin) / (1 + square / tried), (middle + margin) / (1 + square / tried)


def is_too_low(caught: int, tried: int, share: float) -> bool:
    """Return whether chance cannot explain catching so few bugs, if the checks catch ``share`` of all bugs."""
    tail = sum(math.comb(tried, count) * share**count * (1 - share) ** (tried - count) for count in range(caught + 1))
    return tail < FALSE_ALARMS
