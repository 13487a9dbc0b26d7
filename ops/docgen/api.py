"""Expands the lists of names in ``ops/docs/api`` into Sphinx directives.

A list item that consists of a qualified name stands for the description of that object. A class includes the members,
and a module the names, that no other item lists. The repository shows the lists, and the site shows the docstrings.
"""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final, TypeVar, get_args, get_origin

from ops.ci.interface import MODULES
from ops.docgen.configuration import TABLES
from trioquorum.events import Event

PAGES: Final = Path(__file__).parents[1] / "docs/api"
ENTRY: Final = re.compile(r"^- `(trioquorum[\w.]*)`$", re.MULTILINE)

INTERNAL_MEMBERS: Final = frozenset(("through", "shared_session", "lead", "rise", "encode", "decode_from"))
"""Methods without a leading underscore that only other modules of the package call."""
NOT_CONSTRUCTED: Final = re.compile(
    r"trioquorum\.(client\.(Client|Connection)|embedding\..*|"
    r".*\.(CachedCounter|Candidacy|Chroot|LockHandle|PartitionItem|Reads|Transaction|Tree))"
)
"""Matches the classes whose constructors are not shown, because programs get their instances from other calls."""


def expand(text: str) -> str:
    """Return the text of a page, with the directives of each listed object in place of its name."""
    return ENTRY.sub(lambda entry: "\n\n".join(["```{eval-rst}", *_describe(entry[1]), "```\n"]), text)


@cache
def entries() -> tuple[str, ...]:
    """Return the names that the pages list."""
    return tuple(name for page in sorted(PAGES.glob("*.md")) for name in ENTRY.findall(page.read_text("utf-8")))


@cache
def _public_names() -> dict[str, Any]:
    return {f"{it}.{name}": resolve_name(f"{it}:{name}") for it in MODULES for name in import_module(it).__all__}


def _describe(name: str) -> Iterator[str]:
    value, (parent, _, member) = resolve_name(name), name.rpartition(".")
    yield ".. highlight:: python"
    if inspect.ismodule(value):
        yield f".. automodule:: {name}"
        for each in value.__all__ if name in MODULES else ():
            if _home(f"{name}.{each}") == f"{name}.{each}" and f"{name}.{each}" not in entries():
                yield _object(name, each)
    elif inspect.isclass(owner := resolve_name(parent)):
        module, _, kind = parent.rpartition(".")
        yield f".. currentmodule:: {module}\n\n{_member(parent, owner, member, prefix=f'{kind}.')}"
    else:
        yield f".. currentmodule:: {parent}\n\n{_object(parent, member)}"


def _other_names(name: str) -> list[str]:
    """Return the other public names of a class or function: its aliases, and its exports from other modules."""
    value = resolve_name(name)
    is_named = inspect.isclass(value) or inspect.isfunction(value)
    return [other for other, each in _public_names().items() if is_named and each is value and other != name]


@cache
def _home(name: str) -> str:
    """Return the name under which an object is described: a listed one, or else the name of its definition."""
    own = f".{getattr(resolve_name(name), '__name__', '')}"
    return min([name, *_other_names(name)], key=lambda it: (it not in entries(), not it.endswith(own), it))


def _object(module: str, name: str) -> str:
    value, path = resolve_name(f"{module}:{name}"), f"{module}.{name}"
    if inspect.isclass(value) and issubclass(value, Event) and value.__struct_config__.tag != name:
        return f".. py:class:: {name}\n\n   The event ``{value.__struct_config__.tag}``."
    if inspect.isclass(value):
        directive, body = _class(path, value)
    elif inspect.isfunction(value):
        directive, body = f".. autofunction:: {name}", []
    elif re.search(rf'^{name}\b.*\n"""', inspect.getsource(import_module(module)), re.MULTILINE):
        return f".. autodata:: {name}\n   :no-value:"
    else:  # Autodoc would show the docstring of the value's type.
        return f".. py:data:: {name}"
    others = _other_names(path)
    notes = [
        f"{label} {', '.join(f'``{each}``' for each in names)}."
        for label, names in (
            ("Also available as", [it for it in others if it.endswith(f".{name}")]),
            ("Older names, kept as aliases:", [it for it in others if not it.endswith(f".{name}")]),
        )
        if names
    ]
    return "\n\n".join([directive, *(textwrap.indent(each, "   ") for each in (*notes, *body))])


def _class(path: str, kind: type) -> tuple[str, list[str]]:
    """Return the directive of a class, and those of its methods and properties. Autodoc adds the attributes."""
    name, members = path.rpartition(".")[2], _members(kind)
    signature = "()" if NOT_CONSTRUCTED.fullmatch(path) else ""
    options = [":members:", ":undoc-members:", f":exclude-members: {', '.join(sorted({*members, *INTERNAL_MEMBERS}))}"]
    if any(kind is table for table, _ in TABLES.values()):  # configuration.md describes the fields.
        return f".. autoclass:: {name}", []
    if issubclass(kind, BaseException):
        return "\n   ".join([f".. autoexception:: {name}()", *options, ":show-inheritance:"]), []
    aliases = {member: target for member in members if (target := _alias_of(kind, member))}
    body = [_member(path, kind, it) for it in members if it not in aliases and f"{path}.{it}" not in entries()]
    if aliases:
        body.append("Aliases: " + ", ".join(f"``{old}`` for ``{new}``" for old, new in aliases.items()) + ".")
    if name != kind.__name__:  # Autodoc would only call it an alias of a name that is not public.
        return f".. py:class:: {name}", [inspect.getdoc(kind) or "", *body]
    return "\n   ".join([f".. autoclass:: {name}{signature}", *options]), body


def _members(kind: type) -> list[str]:
    """Return the public methods and properties that a class declares or inherits from our own classes."""
    names = (name for base in kind.__mro__ if base.__module__.startswith("trioquorum") for name in vars(base))
    public = (name for name in dict.fromkeys(names) if not name.startswith("_") and name not in INTERNAL_MEMBERS)
    return [name for name in public if inspect.isfunction(_function(kind, name))]


def _function(kind: type, name: str) -> Any:
    member = getattr(kind, name, None)
    return inspect.unwrap(member.fget if isinstance(member, property) else member)


def _alias_of(kind: type, name: str) -> str | None:
    function = _function(kind, name)
    if declared := re.fullmatch(r"An alias of ``(.+)``\.", function.__doc__ or ""):
        return declared[1]
    return function.__name__ if function.__name__ != name else None


def _member(path: str, kind: type, name: str, prefix: str = "") -> str:
    """Return the directive of a method or property. A shared docstring is shown in full only once."""
    function = _function(kind, name)
    summary, _, details = (inspect.getdoc(function) or "").partition("\n\n")
    is_property = isinstance(getattr(kind, name), property)
    head = prefix + name + ("" if is_property else _signature(kind, function))
    if (first := _first_owners().get(function, path)) == path:
        return f".. auto{'property' if is_property else 'method'}:: {head}"
    option = "\n   :async:" if inspect.iscoroutinefunction(getattr(kind, name)) else ""
    text = summary + (f" See :py:obj:`{first}.{name}`." if details else "")
    return f".. py:{'property' if is_property else 'method'}:: {head}{option}\n\n{textwrap.indent(text, '   ')}"


@cache
def _first_owners() -> dict[object, str]:
    """Map each function to the first listed class that has it. Async classes come before their blocking wrappers."""
    owners: dict[object, str] = {}
    for name in sorted(entries(), key=lambda it: ".blocking." in it):
        if inspect.isclass(kind := resolve_name(name)):
            for member in _members(kind):
                owners.setdefault(_function(kind, member), name)
    return owners


def _signature(kind: type, function: Any) -> str:
    """Return the signature of a method as its caller sees it, with the types that ``kind`` binds."""
    (node,) = ast.parse(textwrap.dedent(inspect.getsource(function))).body
    assert isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    decorators = " ".join(map(ast.unparse, node.decorator_list))
    if "staticmethod" not in decorators:
        del (node.args.posonlyargs or node.args.args)[0]
    text = f"({ast.unparse(node.args)}) -> {ast.unparse(node.returns)}".replace('"', "'")
    text = re.sub(r"-> '(.*)'$", r"-> \1", text)
    if "contextmanager" in decorators:
        text = re.sub(r"-> (Async)?Iterator\['?(.*?)'?\]$", r"-> Abstract\1ContextManager[\2]", text)
    if ".blocking." in kind.__module__:
        text = text.replace("AbstractAsyncContextManager", "AbstractContextManager")
    owner = next((base for base in kind.__mro__ if function.__qualname__.startswith(f"{base.__name__}.")), kind)
    known = function.__globals__
    constants = {name: repr(value) for name, value in known.items() if name.isupper() and type(value) in (int, str)}
    classes = {
        value.__name__: _home(path)
        for path, value in _public_names().items()
        if inspect.isclass(value) and known.get(value.__name__) is value
    }
    replacements = constants | classes | _type_arguments(kind, owner)
    return re.sub(r"[\w.]+", lambda word: replacements.get(word[0], word[0]), text)


def _type_arguments(kind: type, owner: type) -> dict[str, str]:
    """Return the type that ``kind`` gives to each type variable of its generic base class ``owner``."""
    return {
        variable.__name__: re.sub(r"<class '|'>|\w+\.", "", repr(argument))
        for each in kind.__mro__
        for base in vars(each).get("__orig_bases__", ())
        if get_origin(base) is owner
        for variable, argument in zip(vars(owner)["__parameters__"], get_args(base), strict=True)
        if not isinstance(argument, TypeVar)
    }
