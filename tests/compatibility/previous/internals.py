"""The rule that separates a release's tests of the public interface from its tests of internals.

A test reaches into internals if it uses an internal name of the product, or an attribute that begins with an
underscore. The fixtures, functions, classes and constants of its own file that it uses count as part of the test.
Helpers in other files do not count, because they need internals to set up servers and faults for nearly every test.

A name is internal unless it is imported from one of the public modules that ``ops/ci/interface.py`` lists. The rule
does not consult the current ``__all__``, so the removal of a public name cannot exclude the tests that would notice it.
"""

import ast
from collections.abc import Container, Iterator

from ops.ci.interface import MODULES

PACKAGES = ("trioquorum", "trioquorum_transports")


def is_internal(module: str, name: str, modules: Container[str]) -> bool:
    """Return whether ``from module import name`` reaches into internals. ``modules`` are all of the release's."""
    if module.partition(".")[0] not in PACKAGES:
        return False
    if f"{module}.{name}" in modules:
        return f"{module}.{name}" not in MODULES
    return module not in MODULES or _is_private(name)


def find_internal_tests(source: str, modules: Container[str]) -> dict[str, str]:
    """Return the test functions and classes in ``source`` that reach into internals, each with a name that it uses."""
    definitions: dict[str, list[ast.AST]] = {}
    imported: dict[str, str] = {}
    outside_product = {"self", "os", "sys"}  # Their private attributes are not the product's.
    for statement in ast.parse(source).body:
        if isinstance(statement, ast.ImportFrom) and str(statement.module).startswith("tests."):
            outside_product |= {alias.asname or alias.name for alias in statement.names}
        if isinstance(statement, ast.Import | ast.ImportFrom):
            imported |= _internal_imports(statement, modules)
        for name in _defined_names(statement):
            definitions.setdefault(name, []).append(statement)

    def internals_of(name: str, seen: set[str]) -> Iterator[str]:
        if name in seen:
            return
        seen.add(name)
        if name in imported:
            yield imported[name]
        for node in (node for statement in definitions.get(name, ()) for node in ast.walk(statement)):
            match node:
                case ast.Name(id=used) | ast.arg(arg=used):  # An argument may name a fixture.
                    yield from internals_of(used, seen)
                case ast.Import() | ast.ImportFrom():
                    yield from _internal_imports(node, modules).values()
                case ast.Attribute(value=owner, attr=attribute) if _is_private(attribute):
                    if ast.unparse(owner) not in outside_product:
                        yield attribute

    tests = (name for name in definitions if name.startswith(("test_", "Test")))
    return {test: used for test in tests if (used := next(internals_of(test, set()), None))}


def _is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


def _defined_names(statement: ast.stmt) -> list[str]:
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return [statement.name]
    return [node.id for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]


def _internal_imports(statement: ast.Import | ast.ImportFrom, modules: Container[str]) -> dict[str, str]:
    """Map the local name of each internal import to its full name."""
    found = {}
    for alias in statement.names:
        full = f"{statement.module}.{alias.name}" if isinstance(statement, ast.ImportFrom) else alias.name
        module, _, name = full.rpartition(".")
        if is_internal(module, name, modules):
            found[alias.asname or alias.name] = full
    return found
