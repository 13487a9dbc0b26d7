"""Keeps code that inspects other libraries' internals inside ``trioquorum/system/introspection``.

Usage: ``python ops/ci/lint_internals.py``

Such code breaks silently when a library changes, so it lives where each probe has a test and a fallback. The rule
reports stack frames and code objects, and every private name that the product itself does not define.
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]

ALLOWED: Final = (
    "trioquorum/system/introspection/",
    # The server's poller; it is compiled, and reports missing internals at startup.
    "trioquorum/system/polling/",
    # Test tools, which replace Trio's scheduler and extend pytest.
    "trioquorum/testing/seeded.py",
    "trioquorum/testing/pytest_plugin.py",
)

INTROSPECTION: Final = re.compile(r"f_(back|code|globals|lasti|locals)|(ag|cr|gi|tb)_frame|__code__|currentframe")
PRIVATE: Final = re.compile(r"_[a-zA-Z]\w*")
PRIVATE_MODULE: Final = re.compile(r"(?!trioquorum)[a-z]\w*(\.\w+)*\._[a-z][\w.]*")
STABLE: Final = frozenset(("_asdict", "_base_executable", "_exit", "_fields", "_replace", "_value2member_map_"))
"""Names of the standard library that are stable despite their underscore."""


def defined_names(tree: ast.AST) -> Iterator[str]:
    """Yield the functions, classes, variables and attributes that a module defines."""
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                yield name
            case (
                ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store())
            ):
                yield name


def used_names(node: ast.AST) -> Iterator[str]:
    """Yield the attribute names that ``node`` looks up or imports from another library."""
    match node:
        case ast.Attribute(attr=name):
            yield name
        case ast.Call(func=ast.Name(id="getattr" | "hasattr" | "setattr" | "attrgetter"), args=args):
            for each in args[:2]:
                if isinstance(each, ast.Constant) and isinstance(each.value, str):
                    yield from each.value.split(".")


def used_modules(node: ast.AST) -> Iterator[str]:
    """Yield the dotted names that ``node`` imports or spells out."""
    match node:
        case ast.Import(names=names):
            yield from (each.name for each in names)
        case ast.ImportFrom(module=module, names=names):
            yield from (f"{module}.{each.name}" for each in names)
        case ast.Constant(value=str(text)):
            yield text


def lint(sources: dict[str, str]) -> list[str]:
    """Return the violations in the product's ``sources``, which are given by path, one line each."""
    trees = {path: ast.parse(source) for path, source in sources.items()}
    ours = STABLE | {name for tree in trees.values() for name in defined_names(tree)}
    violations = []
    for path, tree in trees.items():
        for node in () if path.startswith(ALLOWED) else ast.walk(tree):
            found = [each for each in used_modules(node) if PRIVATE_MODULE.fullmatch(each)]
            found += filter(INTROSPECTION.fullmatch, names := list(used_names(node)))
            found += [each for each in names if PRIVATE.fullmatch(each) and each not in ours]
            violations += [
                f"{path}:{node.lineno}: {each} may be used only in trioquorum/system/introspection" for each in found
            ]
    return violations


def main() -> int:
    """Print the violations, and return the exit code."""
    files = sorted(file for package in ("trioquorum", "transports") for file in (ROOT / package).rglob("*.py"))
    violations = lint({file.relative_to(ROOT).as_posix(): file.read_text(encoding="utf-8") for file in files})
    for violation in violations:
        print(violation)
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
