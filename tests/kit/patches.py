"""The check that a planted bug or a removed safeguard still applies to the code that it patches.

Most of their scenarios run only at night, so CI applies each patch without its scenario. The check reads signatures and
source text. It cannot tell whether the scenario still reaches the patched code; only the nightly run shows that.
"""

import ast
import inspect
from collections import defaultdict
from functools import cache
from itertools import chain
from pathlib import Path
from types import ModuleType

import pytest

from trioquorum import __version__
from trioquorum.process.build import BUILD

ROOT = Path(__file__).parents[2]
CALLERS = ("trioquorum", "transports", "tests/protocol/explorer")
"""The directories whose code runs with the patches. The model checker calls the state machines itself."""

interpreted_only = pytest.mark.skipif(__version__ != BUILD, reason="not applicable: compiled modules cannot be patched")


def check_patch(plant):
    """Call ``plant`` with a ``MonkeyPatch``, undo its changes, and fail if any of them is stale.

    ``plant`` itself raises if its target, or the text that it replaces, is gone.
    """
    with pytest.MonkeyPatch.context() as patch:
        plant(patch)
        changes = [(owner, name, inspect.getattr_static(owner, name)) for owner, name, _ in patch._setattr]
    problems = [f"{owner.__name__}.{name}: {it}" for owner, name, new in changes for it in _problems(owner, name, new)]
    assert changes, "the patch replaces nothing"
    assert not problems, "update this patch:\n" + "\n".join(problems)


def _problems(owner, name, new):
    if name == "__code__":  # The source of a function was edited, so its signature is unchanged.
        if not _is_used(inspect.getmodule(owner), owner.__name__, anywhere=True):
            yield "nothing calls this function"
        return
    old = inspect.getattr_static(owner, name)
    if not _is_used(owner, name):
        yield "nothing uses this name"
    pairs = [(old.get(key), new[key]) for key in new] if isinstance(new, dict) else [(old, new)]
    for original, replacement in pairs:
        if original is not replacement:
            yield from _mismatches(name, _function_of(original), _function_of(replacement))
    if isinstance(owner, type):
        yield from (f"the class has no attribute {it}" for it in _unknown_attributes(owner, _function_of(new)))


def _function_of(value):
    """Return the function inside a class method or a static method, and any other value unchanged."""
    return getattr(value, "__func__", value)


# Signatures


def _mismatches(name, original, replacement):
    """Yield the reasons why a caller of ``original`` may be unable to use ``replacement``."""
    if callable(original) != callable(replacement):
        yield "only one of the original and the replacement is callable"
    elif inspect.isfunction(original):
        if inspect.iscoroutinefunction(original) != inspect.iscoroutinefunction(replacement):
            yield "only one of the original and the replacement is async"
        signature = inspect.signature(replacement)
        for arguments, options in _possible_calls(name, inspect.signature(original), signature):
            try:
                signature.bind(*arguments, **options)
            except TypeError as error:
                yield f"the signature differs: {error}"


def _possible_calls(name, original, replacement):
    """Yield the arguments of the shortest and the longest call that the signature ``original`` allows.

    The signature ``replacement`` may rename a parameter, unless a caller passes it by keyword.
    """
    parameters = [it for it in original.parameters.values() if it.kind not in (it.VAR_POSITIONAL, it.VAR_KEYWORD)]
    required = [it for it in parameters if it.default is it.empty]
    takes_any_keyword = any(it.kind is it.VAR_KEYWORD for it in replacement.parameters.values())
    renamed = set() if takes_any_keyword else original.parameters.keys() - replacement.parameters.keys() - {"self"}
    for passed in (required, parameters):
        positional = [it.name for it in passed if it.kind is not it.KEYWORD_ONLY]
        keywords = (it for it in positional if it in renamed and _is_passed_by_keyword(name, it))
        count = next(map(positional.index, keywords), len(positional))
        yield positional[:count], {it.name: None for it in passed[count:]}


@cache
def _is_passed_by_keyword(name, parameter):
    calls = (node for file in _files_with(f"{name}(", f"{parameter}=") for node in _nodes(file, ast.Call))
    return any(it.arg == parameter for call in calls if _last_name(call.func) == name for it in call.keywords)


# Uses of the patched name


@cache
def _is_used(owner, name, *, anywhere=False):
    """Tell whether any code looks ``name`` up in ``owner``. With ``anywhere``, any read of that name counts."""
    if name.startswith("__"):
        return True
    home = Path(inspect.getfile(owner))
    # Parsing is most of the cost, so skip the files that cannot contain such a read.
    texts = (name, owner.__name__.rpartition(".")[2]) if isinstance(owner, ModuleType) else (f".{name}",)
    files = chain([home], _files_with(name) if anywhere else _files_with(*texts))
    reads = ((node, file) for file in files for node in _reads(file).get(name, ()))
    return any(anywhere or _may_look_in(owner, node, file, file == home) for node, file in reads)


def _may_look_in(owner, node, file, is_home):
    """Tell whether ``node`` may read a name from ``owner``. Another module's global is a copy, which a patch misses."""
    if isinstance(node, ast.Name):
        return is_home and isinstance(owner, ModuleType)
    if isinstance(node, ast.ImportFrom):
        return node.module == owner.__name__
    if isinstance(owner, ModuleType):
        short = owner.__name__.rpartition(".")[2]
        return _last_name(node.value) in {it.asname or short for it in _nodes(file, ast.alias) if it.name == short}
    if _is_on_self(node):
        return _is_inside(node, file, _relatives(owner))
    return True


def _relatives(cls):
    """Return ``cls``, its base classes and its subclasses."""
    return {*cls.__mro__}.union(*map(_relatives, cls.__subclasses__()))


@cache
def _reads(file):
    """Return the nodes that read a name, by name. An import counts only if it is indented, as it is in a function."""
    reads = defaultdict(list)
    for node in _nodes(file, ast.Name, ast.Attribute):
        if isinstance(node.ctx, ast.Load):
            reads[_last_name(node)].append(node)
    for node in _nodes(file, ast.ImportFrom):
        for alias in node.names if node.col_offset else ():
            reads[alias.name].append(node)
    return reads


# Attributes that a replacement method uses


def _unknown_attributes(cls, method):
    """Return the attributes of ``self`` that ``method`` uses and ``cls`` lacks. A patch may add public attributes."""
    method = method.fget if isinstance(method, property) else inspect.unwrap(method)
    method = getattr(method, "func", method)
    if not inspect.isfunction(method):
        return []
    file, line = Path(method.__code__.co_filename), method.__code__.co_firstlineno
    functions = _nodes(file, ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
    nodes = (node for it in functions if _first_line(it) == line for node in ast.walk(it))
    used = {node.attr for node in nodes if _is_on_self(node)}
    added = {it.attr for it in _assignments(file) if not it.attr.startswith("_")}
    return sorted(used - added - _attributes(cls))


@cache
def _attributes(cls):
    """Return the attributes of ``cls``, and those that its methods assign to ``self``."""
    names = set(dir(cls))
    for base in cls.__mro__:
        if base.__module__ != "builtins":
            file = Path(inspect.getfile(base))
            names |= {it.attr for it in _assignments(file) if _is_on_self(it) and _is_inside(it, file, [base])}
    return names


def _assignments(file):
    return [node for node in _nodes(file, ast.Attribute) if isinstance(node.ctx, ast.Store)]


def _first_line(function):
    return min(it.lineno for it in (function, *getattr(function, "decorator_list", ())))


# Source text


def _is_on_self(node):
    return isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "self"


def _last_name(node):
    """Return ``b`` for the expressions ``b`` and ``a.b``, and ``None`` for other expressions."""
    return getattr(node, "attr", None) or getattr(node, "id", None)


def _is_inside(node, file, classes):
    names = {cls.__name__ for cls in classes}
    return any(it.name in names and it.lineno <= node.lineno <= it.end_lineno for it in _nodes(file, ast.ClassDef))


def _nodes(file, *kinds):
    return [node for kind in kinds for node in _nodes_by_kind(file)[kind]]


@cache
def _nodes_by_kind(file):
    nodes = defaultdict(list)
    for node in ast.walk(ast.parse(file.read_bytes())):
        nodes[type(node)].append(node)
    return nodes


def _files_with(*texts):
    return (file for file, source in _sources().items() if all(text in source for text in texts))


@cache
def _sources():
    return {file: file.read_text("utf-8") for folder in CALLERS for file in sorted((ROOT / folder).rglob("*.py"))}
