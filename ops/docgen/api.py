"""Writes the signatures and docstrings of the public API into the pages of ``ops/docs/api``.

Usage: ``python -m ops.docgen.api``, called by ``ops/generate``

A page lists qualified names in a comment, and this script replaces the text from there to the closing comment::

    <!-- ops/generate writes the docstrings of:
    trioquorum.client.recipes.Lock
    -->
    <!-- end of docstrings -->

A class includes the members, and a module the names, that no comment lists. A member that several classes share is
described once, under the first of them. Async classes count as earlier than blocking ones, so the entry of a blocking
class shows only its differences.

Three kinds of names get no entry of their own. Exceptions form a list, event classes follow a naming rule, and the
low-level names in ``LOW_LEVEL`` are only named, because their few users read the source.
"""

import argparse
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from enum import Enum
from functools import cache
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final

import msgspec

from ops.ci.interface import MODULES
from ops.docgen.configuration import TABLES
from ops.docgen.declarations import (
    Alias,
    Attribute,
    Function,
    Member,
    declare,
    read_constant,
    read_constructor,
    read_docstring,
    read_function,
    read_members,
    to_blocking,
)
from ops.docgen.docstrings import to_markdown, wrap
from trioquorum.events import Event

PAGES: Final = sorted((Path(__file__).parents[1] / "docs/api").glob("*.md"))
REGION: Final = re.compile(
    r"(?P<start><!-- ops/generate writes the docstrings of:\n(?P<names>.*?)-->).*?(?P<end><!-- end of docstrings -->)",
    re.DOTALL,
)
CODE_WIDTH: Final = 100

INTERNAL_MEMBERS: Final = frozenset(("through", "shared_session", "lead", "rise", "encode", "decode", "decode_from"))
"""Methods without a leading underscore that only other modules of the package call."""
NOT_CONSTRUCTED: Final = re.compile(
    r"trioquorum\.(client\.(Client|Connection)|embedding\..*)|"
    r".*\.(CachedCounter|Candidacy|Chroot|LockHandle|PartitionItem|Reads|Transaction|Tree)|"
    r".*\.Memory(Ensemble|Peer|Link|Listener)"
)
"""Matches the classes whose constructors are not shown, because programs get their instances from other calls."""
LOW_LEVEL: Final = re.compile(
    r"""
    trioquorum\.client\.(Observer | (blocking\.)?Client\.(call|go_on|unique_name))
    | trioquorum\.config\.(
        FOUR_LETTER_WORDS | PEER_ID_MAX | STANDALONE_CLIENT | PeerSpec | ServerConfig
        | check_peers | quorum_config | read_text
    )
    | trioquorum\.invariants\.(broken|invariant)
    | trioquorum\.peer\.run\.Surroundings
    | trioquorum\.testing\.(
        LinkStream | MemoryPeer | Network | Safety | MemoryEnsemble\.(addresses|tell|translate_frame|wait_down)
    )
    | trioquorum\.testing\.kazoo\.(KazooTestCase\.\w+ | KazooTestHarness\.log)
    | trioquorum\.testing\.seeded\.Schedule\.(on_time_limit|shuffle)
    | trioquorum_transports\.memory\.(
        BACKLOG | Memory(Link|Listener|Transport) | MemoryNetwork\.(bind|dial|dial_again|left|sleep_with|unbind)
    )
    """,
    re.VERBOSE,
)
"""Matches the public names and members that mainly serve as hooks for trioquorum's own tests, tools and recipes."""


class PageWriter:
    """Generates the regions of one page."""

    def __init__(self, page: Path) -> None:
        self._page = page

    def render(self) -> str:
        """Return the text of the page, with each region up to date."""
        return REGION.sub(self._render_region, self._page.read_text("utf-8"))

    def _render_region(self, region: re.Match[str]) -> str:
        listed = region["names"].split()
        blocks = [block for name in listed for block in self._describe(name)]
        if low_level := [name for entry in listed for name in _expand(entry) if LOW_LEVEL.fullmatch(name)]:
            names = _spans(each for name in low_level for each in (name, *_other_names(name)))
            blocks += ["### Low-level names", wrap(f"See the source for the docstrings of {names}.")]
        return "\n\n".join([region["start"], *filter(None, blocks), region["end"]])

    def _describe(self, name: str) -> Iterator[str]:
        value, (parent, _, short) = resolve_name(name), name.rpartition(".")
        if inspect.ismodule(value):
            yield from self._describe_module(name)
            return
        if LOW_LEVEL.fullmatch(name):
            return
        if _is_listed_exception(name):
            yield self._describe_exception(name, value)
            return
        yield f"### {_heading(name)}"
        if inspect.isclass(value):
            yield from self._describe_class(name, value)
        elif inspect.isclass(owner := resolve_name(parent)):
            method = read_members(owner)[short]
            assert isinstance(method, Function), f"{name} is not a method"
            yield from self._describe_function(method)
        elif inspect.isroutine(value):
            yield from self._describe_function(replace(read_function(value), name=name))
            yield _describe_other_names(name)
        else:
            constant = read_constant(parent, short)
            declaration = declare(name, constant.annotation, constant.value)
            yield _code(name if len(declaration) > CODE_WIDTH or short == "__version__" else declaration)
            yield from to_markdown(constant.doc, self._link)

    def _describe_module(self, module: str) -> Iterator[str]:
        names = _unlisted_names(module)
        if names:
            yield f"### Module `{module}`"
        yield from to_markdown(read_docstring(import_module(module)), self._link)
        events = [name for name in names if _event_tag(name)]
        for name in names:
            if name not in events:
                yield from self._describe(name)
        if events:
            yield "### Event classes"
            yield _describe_event_names(events)

    def _describe_exception(self, name: str, kind: type) -> str:
        """Return a list item. The page says that ``trioquorum.errors`` exports the client's exceptions too."""
        notes = "" if _other_names(name) == [f"trioquorum.errors.{_short(name)}"] else _describe_other_names(name)
        text = " ".join([*to_markdown(read_docstring(kind), self._link), notes])
        return wrap(f"`{name}({', '.join(_class_arguments(name))})`: {text}", "- ")

    def _describe_function(self, function: Function) -> Iterator[str]:
        yield _code(_signature(function))
        yield from to_markdown(function.doc, self._link)

    def _describe_class(self, name: str, kind: type) -> Iterator[str]:
        counterpart, arguments = _async_counterpart(name), _class_arguments(name)
        same_arguments = bool(counterpart and arguments) and arguments == _class_arguments(counterpart)
        if same_arguments:
            yield _code(f"class {name}(...)  # the arguments of the async class")
        else:
            yield _code(_format_call(f"class {name}", arguments) if arguments else f"class {name}")
        yield from to_markdown(read_docstring(kind), self._link)
        yield _describe_other_names(name)
        if table := next((table for table, (struct, _) in TABLES.items() if struct is kind), None):
            yield f"The fields are the keys of [`[{table}]`](../configuration.md#{table})."
        else:
            yield from self._describe_members(name)

    def _describe_members(self, name: str) -> Iterator[str]:
        by_owner: dict[str, list[Member]] = {}
        low_level = [each for each in _shown_members(name) if LOW_LEVEL.fullmatch(f"{name}.{each.name}")]
        for member in _shown_members(name):
            if member not in low_level:
                by_owner.setdefault(_find_owner(name, member), []).append(member)
        own = by_owner.pop(name, [])
        for owner, members in by_owner.items():
            was_async = any(_members(owner)[each.name] != each for each in members)
            names = _spans(each.name for each in members)
            yield wrap(f"As in {self._link(owner)}{', but blocking' if was_async else ''}: {names}.")
        if attributes := [self._describe_attribute(each) for each in own if isinstance(each, Attribute)]:
            yield "Fields:" if issubclass(resolve_name(name), msgspec.Struct) else "Attributes:"
            yield "\n".join(attributes).rstrip()
        if aliases := [f"`{each.name}` for `{each.target}`" for each in own if isinstance(each, Alias)]:
            yield wrap(f"Aliases: {', '.join(aliases)}.")
        if low_level:
            yield wrap(f"Low-level members, described in the source: {_spans(each.name for each in low_level)}.")
        if pages := sorted({page for entry, page in entries().items() if entry.startswith(f"{name}.")}):
            links = (f"[{page.read_text('utf-8').splitlines()[0].removeprefix('# ')}]({page.name})" for page in pages)
            yield f"More methods are described under {' and '.join(links)}."
        for method in own:
            if isinstance(method, Function):
                yield f"#### `{_label(name)}.{method.name}`"
                yield from self._describe_function(self._abridge(name, method))

    def _abridge(self, name: str, method: Function) -> Function:
        """Replace the details of a docstring with a link, if an earlier class has the same docstring."""
        summary, _, details = method.doc.partition("\n\n")
        first = next(
            it for it in _classes_on_page(name) if getattr(_members(it).get(method.name), "doc", "") == method.doc
        )
        return replace(method, doc=f"{summary} See {self._link(first)}.") if details and first != name else method

    def _describe_attribute(self, attribute: Attribute) -> str:
        declaration = f"`{declare(attribute.name, attribute.annotation, attribute.value)}`"
        deprecation = re.search(r"^Deprecated: .*? instead\.", attribute.doc, re.MULTILINE)
        summary, *details = list(to_markdown(deprecation[0] if deprecation else attribute.doc, self._link)) or [""]
        item = wrap(f"{declaration}: {summary}" if summary else declaration, "- ")
        return "\n\n".join([item, *(textwrap.indent(each, "  ") for each in details)]) + ("\n" if details else "")

    def _link(self, name: str) -> str:
        """Return a link to a qualified name or to one of trioquorum's exceptions. Other names become plain code."""
        target = next((each for each in _locations() if name in (each, _short(each))), None)
        if target is None or LOW_LEVEL.fullmatch(target):
            return f"`{name}`"
        page = _locations()[target]
        heading = _find_section(target) if _is_listed_exception(target) else _heading(target)
        anchor = re.sub(r"[^\w ]", "", heading.lower()).replace(" ", "-")
        return f"[`{_label(target)}`]({'' if page == self._page else page.name}#{anchor})"


# Names, and where they are described


@cache
def entries() -> dict[str, Path]:
    """Return the names that the pages list, each with its page."""
    regions = ((page, region) for page in PAGES for region in REGION.finditer(page.read_text("utf-8")))
    return {name: page for page, region in regions for name in region["names"].split()}


@cache
def _locations() -> dict[str, Path]:
    """Return the page of each class, function and constant, including those that a listed module contributes."""
    return {name: page for entry, page in entries().items() for name in _expand(entry)}


def _expand(entry: str) -> list[str]:
    """Return the names that an entry of a page's comment stands for."""
    return _unlisted_names(entry) if inspect.ismodule(resolve_name(entry)) else [entry]


@cache
def _find_section(name: str) -> str:
    """Return the heading of the page's section that contains ``name``."""
    return next(
        section.partition("\n")[0]
        for section in _locations()[name].read_text("utf-8").split("\n## ")
        for region in REGION.finditer(section)
        if any(name in _expand(entry) for entry in region["names"].split())
    )


def _is_listed_exception(name: str) -> bool:
    """Return whether ``name`` is an exception of the page on exceptions, where it is a list item without a heading."""
    kind = resolve_name(name)
    return inspect.isclass(kind) and issubclass(kind, BaseException) and _locations()[name].stem == "errors"


@cache
def _public_names() -> dict[str, Any]:
    return {f"{it}.{name}": resolve_name(f"{it}:{name}") for it in MODULES for name in import_module(it).__all__}


def _unlisted_names(module: str) -> list[str]:
    names = (name for name in _public_names() if name.rpartition(".")[0] == module)
    return [name for name in names if _home(name) == name and name not in entries()]


def _other_names(name: str) -> list[str]:
    """Return the other public names of a class or function: its aliases, and its exports from other modules."""
    value = resolve_name(name)
    is_named = inspect.isclass(value) or inspect.isroutine(value)
    return [other for other, each in _public_names().items() if is_named and each is value and other != name]


@cache
def _home(name: str) -> str:
    """Return the name under which an object is described: a listed one, or else the name of its definition."""
    own = getattr(resolve_name(name), "__name__", "")
    return min([name, *_other_names(name)], key=lambda it: (it not in entries(), _short(it) != own, it))


def _short(name: str) -> str:
    return name.rpartition(".")[2]


def _label(name: str) -> str:
    """Return the name for headings and links. It includes the class of a method, and a module where one is needed."""
    parent = name.rpartition(".")[0]
    is_qualified = parent in ("trioquorum.client.blocking", "trioquorum.peer.run") or _short(parent)[0].isupper()
    return f"{_short(parent)}.{_short(name)}" if is_qualified else _short(name)


def _heading(name: str) -> str:
    return f"class `{_label(name)}`" if inspect.isclass(resolve_name(name)) else f"`{_label(name)}`"


def _event_tag(name: str) -> str:
    """Return the log name of an event class, or an empty string for a base class and for any other object."""
    kind = resolve_name(name)
    is_event = inspect.isclass(kind) and issubclass(kind, Event) and kind.__struct_config__.tag != kind.__name__
    return str(kind.__struct_config__.tag) if is_event else ""


# Classes and their shared members


@cache
def _classes() -> list[str]:
    """Return the described classes in the order of the pages, but the blocking ones last."""
    names = (name for name in _locations() if inspect.isclass(resolve_name(name)) and not _event_tag(name))
    return sorted((name for name in names if not LOW_LEVEL.fullmatch(name)), key=lambda name: ".blocking." in name)


def _classes_on_page(name: str) -> list[str]:
    return [each for each in _classes() if _locations()[each] == _locations()[name]]


def _async_counterpart(name: str) -> str:
    """Return the name of the async class that a blocking class corresponds to, or an empty string."""
    candidates = (name.replace(".blocking.", module) for module in (".recipes.", "."))
    return next((each for each in candidates if each != name and each in _locations()), "")


@cache
def _members(name: str) -> dict[str, Member]:
    return {key: each for key, each in read_members(resolve_name(name)).items() if key not in INTERNAL_MEMBERS}


@cache
def _described_base(kind: type) -> type | None:
    return next((base for base in kind.__bases__ if base in map(resolve_name, _classes())), None)


@cache
def _shown_members(name: str) -> list[Member]:
    """Return the members that a class's entry covers. It names a described base class instead of repeating it."""
    base = _described_base(resolve_name(name))
    inherited = read_members(base) if base and not _async_counterpart(name) else {}
    members = (each for each in _members(name).values() if inherited.get(each.name) != each)
    return [each for each in members if f"{name}.{each.name}" not in entries()]


def _find_owner(name: str, member: Member) -> str:
    """Return the class to which the entry of class ``name`` refers for ``member``, or ``name`` if it describes it."""
    if isinstance(member, Alias):
        return name
    if counterpart := _async_counterpart(name):
        original = _members(counterpart).get(member.name)
        if member == original or (isinstance(original, Function) and _adds_nothing(member, original)):
            return counterpart
    if not member.doc:
        return name
    return next(each for each in _classes_on_page(name) if member in _shown_members(each))


def _adds_nothing(member: Member, original: Function) -> bool:
    """Return whether a blocking member has the signature of its async ``original``, and no paragraph of its own."""
    paragraphs = original.doc.replace("async with", "with").split("\n\n") + original.doc.split("\n\n")
    is_repeated = isinstance(member, Function) and set(member.doc.split("\n\n")) <= set(paragraphs)
    return is_repeated and member == replace(to_blocking(original), doc=member.doc)


def _class_arguments(name: str) -> Sequence[str]:
    """Return the bases of a class if they matter to its users, and otherwise the parameters of its constructor."""
    if NOT_CONSTRUCTED.fullmatch(name):
        return ()
    kind = resolve_name(name)
    bases = [base.__name__ for base in kind.__bases__]
    if issubclass(kind, BaseException | Enum | str) or "Protocol" in bases or _described_base(kind):
        return [base for base in bases if not base.startswith("_")]
    return read_constructor(kind)


# Formatting


def _describe_other_names(name: str) -> str:
    modules = [each.rpartition(".")[0] for each in _other_names(name) if _short(each) == _short(name)]
    aliases = [each for each in _other_names(name) if _short(each) != _short(name)]
    notes = (("Also exported by", modules), ("Older names, kept as aliases:", aliases))
    return wrap(" ".join(f"{label} {_spans(names)}." for label, names in notes if names))


def _describe_event_names(events: list[str]) -> str:
    """State the rule for the names of event classes, and list the names that do not follow it."""
    irregular = (
        f"`{_short(name)}` for `{_event_tag(event)}`"
        for event in events
        for name in (event, *_other_names(event))
        if _short(name) != _event_tag(event).title().replace("_", "")
    )
    return wrap(
        "Each [log event](../log-events.md) has a class with the same fields. The class is named like the event, as in "
        f"`SessionCreated` for `session_created`. The exceptions are {', '.join(irregular)}."
    )


def _signature(function: Function) -> str:
    head = f"{'async ' if function.is_async else ''}def {function.name}"
    decorator = f"@{function.decorator}\n" if function.decorator else ""
    return decorator + _format_call(head, function.parameters, f" -> {function.returns}")


def _format_call(head: str, parameters: Sequence[str], tail: str = "") -> str:
    """Lay out a signature as a code formatter would."""
    joined = ", ".join(parameters)
    if len(line := f"{head}({joined}){tail}") <= CODE_WIDTH:
        return line
    lines = [f"    {joined}"] if len(joined) + 4 <= CODE_WIDTH else [f"    {each}," for each in parameters]
    return "\n".join([f"{head}(", *lines, f"){tail}"])


def _code(text: str) -> str:
    return f"```python\n{text}\n```"


def _spans(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    for file in PAGES:
        file.write_text(PageWriter(file).render(), "utf-8")
