"""Turn sampled stacks into a script-free SVG flame graph, and into tables of the time per function."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from html import escape
from typing import Final

Stacks = Mapping[tuple[str, ...], int]
"""Maps a stack, outermost function first, to its number of samples."""

WIDTH: Final = 1200
ROW_PX: Final = 17
NARROW: Final = 0.0008
"""Boxes narrower than this share of the width are omitted."""
_CHARACTER_PX: Final = 6.6
_COLOURS: Final = ("#e4593b", "#e8743b", "#ec8f3b", "#efa63f", "#f2bb4d", "#e6c35c")
_HEAD: Final = (
    '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}" '
    'font-family="monospace" font-size="11">\n<rect width="100%" height="100%" fill="#fff"/>\n'
    '<text x="8" y="18" font-size="14" font-family="sans-serif">{title}</text>\n'
)


class Box:
    """A function in the flame graph, with its samples including those of its callees."""

    __slots__ = ("callees", "samples")

    def __init__(self) -> None:
        self.samples = 0
        self.callees: dict[str, Box] = {}


def parse(text: str) -> Stacks:
    """Parse a stacks file, whose lines have functions separated by ``;``, a space and a count."""
    stacks: Counter[tuple[str, ...]] = Counter()
    for line in text.splitlines():
        names, _, count = line.rpartition(" ")
        stacks[tuple(names.split(";"))] += int(count)
    return stacks


def below(stacks: Stacks, wanted: Callable[[str], bool]) -> Stacks:
    """Trim each stack to start at its first ``wanted`` function."""
    cut: Counter[tuple[str, ...]] = Counter()
    for stack, count in stacks.items():
        first = next((at for at, name in enumerate(stack) if wanted(name)), max(0, len(stack) - 2))
        cut[stack[first:]] += count
    return cut


def tree(stacks: Stacks) -> Box:
    """Merge stacks with a common prefix into a tree of boxes."""
    root = Box()
    for stack, count in stacks.items():
        box = root
        box.samples += count
        for name in stack:
            box = box.callees.setdefault(name, Box())
            box.samples += count
    return root


def self_times(stacks: Stacks) -> Counter[str]:
    """Return each function's own samples, ignoring the line entries at the ends of stacks."""
    found: Counter[str] = Counter()
    for stack, count in stacks.items():
        found[next((name for name in reversed(stack) if not name.startswith("line ")), "nobody")] += count
    return found


def whole_times(stacks: Stacks) -> Counter[str]:
    """Return each function's samples including its callees, counting it once per stack."""
    found: Counter[str] = Counter()
    for stack, count in stacks.items():
        for name in set(stack):
            if not name.startswith("line "):
                found[name] += count
    return found


def svg(title: str, stacks: Stacks) -> str:
    """Render a flame graph: widths are shares of all samples, callers are below, and the widest callee is on
    the left.
    """
    root = tree(stacks)
    if not root.samples:
        raise ValueError("no samples")
    parts: list[str] = []
    depth = _draw(root, root.samples, 0.0, 0, parts)
    height = 40 + ROW_PX * (depth + 1)
    lifted = f'<g transform="translate(0 {height - 8})">\n' + "\n".join(parts) + "\n</g>\n"
    head = _HEAD.format(width=WIDTH, height=height, title=escape(f"{title} ({root.samples} samples)"))
    return head + lifted + "</svg>\n"


def _draw(box: Box, total: int, x: float, depth: int, parts: list[str]) -> int:
    """Draw the callees of ``box`` into ``parts``, and return the greatest depth."""
    deepest = depth
    for name, callee in sorted(box.callees.items(), key=lambda item: -item[1].samples):
        width = WIDTH * callee.samples / total
        if width >= WIDTH * NARROW:
            parts.append(_box(name, callee.samples / total, x, width, depth))
            deepest = max(deepest, _draw(callee, total, x, depth + 1, parts))
        x += width
    return deepest


def _box(name: str, share: float, x: float, width: float, depth: int) -> str:
    y = -ROW_PX * (depth + 1)
    colour = "#cfd8dc" if name.startswith("line ") else _COLOURS[sum(name.encode()) % len(_COLOURS)]
    short = name.rpartition(":")[2] if len(name) * _CHARACTER_PX > width else name
    fits = short[: int(width / _CHARACTER_PX)] if width > 3 * _CHARACTER_PX else ""
    return (
        f"<g><title>{escape(name)} {share:.1%}</title>"
        f'<rect x="{x:.1f}" y="{y}" width="{max(0.5, width - 0.5):.1f}" height="{ROW_PX - 1}" fill="{colour}"/>'
        f'<text x="{x + 3:.1f}" y="{y + 12}">{escape(fits)}</text></g>'
    )


def top(times: Counter[str], total: int, count: int) -> Iterable[tuple[str, float]]:
    """Return the ``count`` functions with the most samples, with their shares of ``total``."""
    return [(name, samples / total) for name, samples in times.most_common(count)]
