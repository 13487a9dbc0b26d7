"""Format results as the Markdown tables that the benchmarks print."""

import statistics
from collections.abc import Mapping, Sequence
from typing import Final

from bench.harness.results import FIGURES, Results, ratio_of_medians, ratios
from bench.harness.workload import Goal

GENERATOR_BOUND: Final = 0.9
"""A star marks rates at which the generator took more than this share of a core: it may have been the limit."""
BUSY_SHARE: Final = 0.1
"""A machine is busy if other programs use more than this share of its cores."""
OURS: Final = "trioquorum"
JAVA: Final = "java"
FLOOR: Final = "floor"


def warn_if_busy(others_cores: float, cores: int) -> str:
    """Return a warning if the cores that other programs used on average distort a run, or else an empty string."""
    if others_cores <= BUSY_SHARE * cores:
        return ""
    usage = f"other programs used {others_cores:.1f} of its {cores} cores"
    return f"warning: the machine was busy: {usage}, so the figures below are unreliable"


def number(value: float) -> str:
    """Three significant digits, without an exponent."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    if abs(value) >= 10:
        return f"{value:.1f}"
    if abs(value) >= 1:
        return f"{value:.2f}"
    return f"{value:.3f}" if value else "0"


def spread(values: Sequence[float]) -> str:
    """Lowest and highest, to show how noisy the machine was."""
    return f"{number(min(values))}–{number(max(values))}"


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A Markdown table with aligned columns."""
    widths = [max(len(row[column]) for row in [head, *rows]) for column in range(len(head))]
    lines = [_line(head, widths), _line(["-" * width for width in widths], widths)]
    lines += [_line(row, widths) for row in rows]
    return "\n".join(lines)


def by_contestant(title: str, labels: Mapping[str, str], found: Mapping[str, Mapping[str, float]]) -> str:
    """A table with a row for each figure that has a label, and a column for each contestant."""
    rows = [[label, *(number(figures[name]) for figures in found.values())] for name, label in labels.items()]
    return table([title, *found], rows)


def _line(cells: Sequence[str], widths: Sequence[int]) -> str:
    return "| " + " | ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True)) + " |"


# -- tables ------------------------------------------------------------------------------------------------------------


def goals(results: Results) -> str:
    """Every figure with a goal: medians, their ratio, the ratios by round, and whether the goal is met."""
    rows = []
    for name, workload in results.workloads().items():
        for other, found in ((JAVA, workload.goals), (FLOOR, workload.floor_goals), ("", workload.own_goals)):
            rows += [_goal(results, name, other, figure, goal) for figure, goal in found.items()]
    head = ["workload", "figure", "ours", "against", "theirs", "ours ÷ theirs", "by round", "goal (aim)", "met"]
    told = [row for row in rows if row]
    return table(head, told) if told else ""


def _goal(results: Results, name: str, other: str, figure: str, goal: Goal) -> list[str]:
    """Return the table row for a goal, which bounds the ratio to ``other`` or, without one, our own figure."""
    by_round: list[float] = []
    if other:
        reached = ratio_of_medians(results, name, figure, OURS, other)
        by_round = ratios(results, name, figure, OURS, other)
    else:
        reached = results.median(name, OURS, figure)
    if reached is None:
        return []
    up = FIGURES[figure].better > 0
    passed = [bound for bound in (goal.bound, goal.aim) if (reached >= bound if up else reached <= bound)]
    return [
        name,
        FIGURES[figure].label,
        _median(results, name, OURS, figure),
        other or "–",
        _median(results, name, other or JAVA, figure),
        f"{reached:.2f}" if other else "–",
        spread(by_round) if by_round else "–",
        f"{'≥' if up else '≤'} {goal.bound:g} ({goal.aim:g})",
        ("no", "yes", "aim")[len(passed)],
    ]


def overview(results: Results) -> str:
    """Every figure of every workload, the median for each contestant, and the ratios of the first to all others."""
    contestants = results.contestants()
    first, others = contestants[0], contestants[1:]
    rows = []
    for name in results.workloads():
        for figure in results.figures(name):
            row = [name, FIGURES[figure].label]
            row += [_median(results, name, contestant, figure) for contestant in contestants]
            for other in others:
                ratio = ratio_of_medians(results, name, figure, first, other)
                by_round = ratios(results, name, figure, first, other)
                row += ["–" if ratio is None else f"{ratio:.2f}", spread(by_round) if by_round else "–"]
            rows.append(row)
    extra = [cell for other in others for cell in (f"{first} ÷ {other}", "by round")]
    return table(["workload", "figure", *contestants, *extra], rows)


def _median(results: Results, workload: str, contestant: str, figure: str) -> str:
    value = results.median(workload, contestant, figure)
    if value is None:
        return "–"
    shares = results.values(workload, contestant, "generator_share")
    limited = figure == "rate_per_s" and shares and statistics.median(shares) > GENERATOR_BOUND
    return number(value) + ("*" if limited else "")
