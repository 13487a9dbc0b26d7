"""Checks the module names that a test forbids. After a rename, an outdated name would forbid nothing, and pass."""

from collections.abc import Iterable
from pathlib import Path

import trioquorum
import trioquorum_transports

_ROOTS = {package.__name__: Path(package.__file__).parent for package in (trioquorum, trioquorum_transports)}


def find_missing_modules(names: Iterable[str]) -> list[str]:
    """Return the names below this project's packages that are no module. Other packages need not be installed."""
    return [name for name in names if name.partition(".")[0] in _ROOTS and not _exists(name)]


def select_modules(loaded: Iterable[str], names: Iterable[str]) -> list[str]:
    """Return the ``loaded`` modules that are one of ``names``, or inside one. Fail if a name is outdated."""
    names = list(names)
    assert find_missing_modules(names) == [], "the test names modules that do not exist"
    return [module for module in loaded if any(f"{module}.".startswith(f"{name}.") for name in names)]


def _exists(name: str) -> bool:
    """Look for the source file, because a bare directory may be only the leftover bytecode of a moved package."""
    package, *parts = name.split(".")
    path = _ROOTS[package].joinpath(*parts)
    return path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()
