"""Writes the page of the public names that are only kept for compatibility.

Usage: ``python -m ops.docgen.kept``, called by ``ops/generate``

The page lists its names in the same comments as the other pages of ``ops/docs/api``, which then omit those names. Each
name gets one line, with the first sentence of its docstring. A class includes its members.
"""

import argparse
import inspect
import re
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from typing import Final

from ops.docgen.declarations import (
    Alias,
    Function,
    Member,
    read_constant,
    read_constructor,
    read_docstring,
    read_function,
    read_members,
)
from ops.docgen.docstrings import REGION, wrap

PAGE: Final = Path(__file__).parents[1] / "docs/api/kept.md"


@cache
def names() -> list[str]:
    """Return the qualified names that the page lists."""
    return [name for region in REGION.finditer(PAGE.read_text("utf-8")) for name in region["names"].split()]


def page() -> str:
    """Return the text of the page, with each region up to date."""
    return REGION.sub(_render_region, PAGE.read_text("utf-8"))


def _render_region(region: re.Match[str]) -> str:
    lines = (line for name in region["names"].split() for line in _describe(name))
    return "\n\n".join([region["start"], "\n".join(lines), region["end"]])


def _describe(name: str) -> Iterator[str]:
    parent, _, short = name.rpartition(".")
    if inspect.isclass(owner := resolve_name(parent)):
        yield _describe_member(name, read_members(owner)[short], "- ")
    elif inspect.isclass(value := resolve_name(name)):
        yield from _describe_class(name, value)
    elif inspect.isroutine(value):
        function = read_function(value)
        yield _format_item(_format_call(name, function.parameters), function.doc)
    else:
        yield _format_item(name, read_constant(parent, short).doc)


def _describe_class(name: str, kind: type) -> Iterator[str]:
    if issubclass(kind, BaseException):
        yield _format_item(f"{name}({kind.__bases__[0].__name__})", read_docstring(kind))
        return
    parameters = read_constructor(kind)
    yield _format_item(_format_call(name, parameters) if parameters else name, read_docstring(kind))
    for member in read_members(kind).values():
        yield _describe_member(member.name, member, "  - ")


def _describe_member(label: str, member: Member, marker: str) -> str:
    if isinstance(member, Alias):
        return _format_item(label, f"An alias of ``{member.target}``.", marker)
    if isinstance(member, Function):
        label = f"{'async ' if member.is_async else ''}{_format_call(label, member.parameters)}"
    return _format_item(label, member.doc, marker)


def _format_call(name: str, parameters: Sequence[str]) -> str:
    return f"{name}({', '.join(each.partition(':')[0] for each in parameters)})"


def _format_item(label: str, doc: str, marker: str = "- ") -> str:
    if not doc:
        raise LookupError(f"{label} needs a docstring, because {PAGE.name} gives its meaning")
    summary = re.split(r"(?<=\.)\s", doc)[0].replace("``", "`")
    return wrap(f"`{label}`: {summary}", marker)


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    PAGE.write_text(page(), "utf-8")
