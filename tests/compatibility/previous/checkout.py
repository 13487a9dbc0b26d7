"""Builds a checkout that has the tests and the manual of a release, and the product of the working tree."""

import ast
import pkgutil
import shutil
import subprocess
from pathlib import Path

from ops.ci.campaigns import ROOT
from tests.compatibility.previous.internals import find_internal_tests, is_internal

PRODUCT = ("trioquorum", "transports", "ops/container", "ops/monitoring", "ops/systemd")
"""The directories that users get."""


class Checkout:
    """The files of ``commit`` in ``directory``, with the product replaced by that of the working tree."""

    def __init__(self, commit: str, directory: Path) -> None:
        self.directory = directory
        _git("clone", "--quiet", "--shared", "--no-checkout", ".", str(directory))  # Some tests read the history.
        _git("-C", str(directory), "checkout", "--quiet", "--detach", commit)
        files = (file for top in ("trioquorum", "transports") for file in (directory / top).rglob("*.py"))
        self._modules = {_module_of(file.relative_to(directory).as_posix()) for file in files}
        for name in PRODUCT:
            shutil.rmtree(directory / name)
            shutil.copytree(ROOT / name, directory / name)
        _git("-C", str(directory), "add", "--all", *PRODUCT)  # The tests of ops/demo copy only tracked files.
        renames = _git("diff", "--find-renames", "--name-status", "--diff-filter=R", commit, "--", *PRODUCT[:2])
        rows = (line.split("\t") for line in renames.decode().splitlines())
        self._moved = {_module_of(old): _module_of(new) for _, old, new in rows}

    def correct_tests(self, version: str) -> None:
        """Apply ``VERSION.patch``, if the release has one. It corrects the tests, and applies the upgrade steps."""
        if (patch := Path(__file__).with_name(f"{version}.patch")).exists():
            _git("-C", str(self.directory), "apply", "--unidiff-zero", "--include=tests/*", str(patch))

    def find_internal_tests(self, paths: list[str]) -> dict[str, str]:
        """Return the ids of the tests below ``paths`` that reach into internals, each with one name that it uses."""
        tops = [self.directory / path for path in paths]
        return {
            f"{file.relative_to(self.directory).as_posix()}::{test}": used
            for top in tops
            for file in (top.rglob("test_*.py") if top.is_dir() else [top])
            for test, used in find_internal_tests(file.read_text("utf-8"), self._modules).items()
        }

    def repair_imports(self) -> None:
        """Repair the tests' imports of internals, so that one broken import does not fail all tests of its file."""
        for file in (self.directory / "tests").rglob("*.py"):
            source = file.read_text("utf-8")
            if (repaired := repair_imports(source, self._modules, self._moved)) != source:
                file.write_text(repaired, "utf-8")


def repair_imports(source: str, modules: set[str], moved: dict[str, str]) -> str:
    """Return ``source`` with its imports of internal names following ``moved``, and without those that are gone.

    Imports of public names stay as they are, and so do the line numbers.
    """
    lines = source.split("\n")
    for statement in ast.parse(source).body:
        if not isinstance(statement, ast.ImportFrom) or statement.module is None:
            continue
        module = statement.module
        internal = [alias for alias in statement.names if is_internal(module, alias.name, modules)]
        broken = [alias for alias in internal if not _exists(module, alias.name)]
        if not broken:
            continue
        imports = [f"from {module} import {ast.unparse(alias)}" for alias in statement.names if alias not in broken]
        for alias in broken:
            full = moved.get(f"{module}.{alias.name}") or f"{moved.get(module, module)}.{alias.name}"
            parent, _, name = full.rpartition(".")
            if home := _find_module(parent, name):
                imports.append(f"from {home} import {name} as {alias.asname or alias.name}")
        first, last = statement.lineno - 1, statement.end_lineno or statement.lineno
        lines[first:last] = ["; ".join(imports)] + [""] * (last - first - 1)
    return "\n".join(lines)


def _find_module(module: str, name: str) -> str | None:
    """Return ``module`` if it has ``name``, or else the module of its package to which a split has moved that name."""
    package = module.rpartition(".")[0]
    siblings = sorted(file.stem for file in (ROOT / package.replace(".", "/")).glob("[a-z]*.py")) if package else []
    return next((each for each in (module, *(f"{package}.{it}" for it in siblings)) if _exists(each, name)), None)


def _exists(module: str, name: str) -> bool:
    try:
        pkgutil.resolve_name(f"{module}.{name}")
    except ImportError, AttributeError:
        return False
    return True


def _module_of(path: str) -> str:
    return path.removeprefix("transports/").removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def _git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=ROOT)
