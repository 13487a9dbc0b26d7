"""Collects the sources of the manual for Sphinx.

Usage: ``python -m ops.docgen.manual_sources DIRECTORY``, called by ``ops/manual``

The pages are plain Markdown that must stay readable in the repository, and some are outside ``ops/docs``. This script
copies them into one tree, adjusts their relative links, and adds what only the site needs: the navigation, which it
derives from the contents pages, and one page of autodoc directives for each public module.
"""

import inspect
import posixpath
import re
import shutil
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Final

from ops.ci.interface import MODULES
from trioquorum.events import Event

ROOT: Final = Path(__file__).parents[2]
PATTERNS: Final = (
    "ops/*.md",
    "ops/docs/**/*.md",
    "bench/README.md",
    "bench/results/**/*.md",
    "CHANGELOG.md",
    "SECURITY.md",
)
CONTENTS_PAGES: Final = ("index.md", "README.md")
API_PAGE: Final = "python-api.md"

CODE_BLOCK: Final = re.compile(r"(^ *```.*?^ *```$)", re.DOTALL | re.MULTILINE)
RELATIVE_LINK: Final = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
CONTENTS_ENTRY: Final = re.compile(r"^[-|] \[[^\]]+\]\(([^)#]+\.md)\)", re.MULTILINE)

INTERNAL_MEMBERS: Final = "through, shared_session, lead, rise"
"""Methods without a leading underscore that only other modules of the package call."""
NOT_CONSTRUCTED: Final = re.compile(
    r"trioquorum\.client\.(Client|Connection|(\w+\.)?"
    r"(CachedCounter|Candidacy|LockHandle|PartitionItem|Reads|Transaction|Tree))"
)
"""Matches the classes whose constructors are not shown, because programs get their instances from other calls."""


def site_path(path: str) -> str:
    """Convert a path in the repository to the path on the site."""
    return path.removeprefix("ops/").removeprefix("docs/")


def collect(target: Path) -> None:
    """Write all pages into ``target``, together with the images and other files that they link to."""
    for page in (file.relative_to(ROOT).as_posix() for pattern in PATTERNS for file in ROOT.glob(pattern)):
        text = _relink(page, target)
        if posixpath.basename(page) in CONTENTS_PAGES:
            text += "".join(_navigation(text, captions=site_path(page) == "index.md"))
        if site_path(page) == API_PAGE:
            for module in MODULES:
                text = text.replace(f"`{module}`", f"[`{module}`](api/{module}.rst)", 1)
            text += _toctree([f"api/{module}" for module in MODULES])
        _prepare(target / site_path(page)).write_text(text, "utf-8")
    described: dict[object, str] = {}
    for module in MODULES:
        _prepare(target / f"api/{module}.rst").write_text("\n\n".join(_api(module, described)) + "\n", "utf-8")


def _prepare(file: Path) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    return file


def _relink(page: str, target: Path) -> str:
    """Return the text of a page with links that work on the site, and copy the linked files that are not pages."""

    def convert(link: re.Match[str]) -> str:
        path = posixpath.normpath(posixpath.join(posixpath.dirname(page), link[0]))
        if not path.endswith(".md"):
            shutil.copy(ROOT / path, _prepare(target / site_path(path)))
        return posixpath.relpath(site_path(path), posixpath.dirname(site_path(page)) or ".")

    parts = CODE_BLOCK.split((ROOT / page).read_text("utf-8"))
    parts[::2] = [RELATIVE_LINK.sub(convert, prose) for prose in parts[::2]]
    return "".join(parts)


def _navigation(text: str, *, captions: bool) -> Iterator[str]:
    """Yield a table of contents for each section, from the links that begin its list items and table rows."""
    for section in text.split("\n## "):
        if entries := CONTENTS_ENTRY.findall(section):
            yield _toctree(entries, caption=section.partition("\n")[0] if captions else "")


def _toctree(entries: list[str], caption: str = "") -> str:
    options = [":hidden:", *([f":caption: {caption}"] if caption else [])]
    return "\n".join(["", "```{toctree}", *options, "", *entries, "```", ""])


def _api(name: str, described: dict[object, str]) -> Iterator[str]:
    """Yield the reST blocks of a module's page. ``described`` maps the objects on earlier pages to their names."""
    module = import_module(name)
    yield f"{name}\n{'=' * len(name)}\n\n.. automodule:: {name}"
    aliases = []
    for member in module.__all__:
        value = getattr(module, member)
        if not (inspect.isclass(value) or inspect.isfunction(value)):
            # Without a docstring of its own, autodoc would show that of the value's type.
            has_docstring = re.search(rf'^{member}\b.*\n"""', inspect.getsource(module), re.MULTILINE)
            yield f".. autodata:: {member}\n   :no-value:" if has_docstring else f".. py:data:: {member}"
        elif value in described:
            aliases.append(f"- ``{member}`` is :py:obj:`{described[value]}`.")
        elif member != value.__name__ and value.__name__ in module.__all__:
            aliases.append(f"- ``{member}`` is an older name of :py:obj:`{value.__name__}`.")
        else:
            described[value] = f"{name}.{member}"
            yield _class(name, member, value) if inspect.isclass(value) else f".. autofunction:: {member}"
    if aliases:
        yield "Aliases\n-------\n\n" + "\n".join(aliases)


def _class(module: str, name: str, kind: type) -> str:
    """Return the directive of a class, with the members that it inherits from our own classes."""
    foreign = [base.__name__ for base in kind.__mro__ if not base.__module__.startswith("trioquorum")]
    options = [":members:", ":undoc-members:", f":exclude-members: {INTERNAL_MEMBERS}"]
    if issubclass(kind, BaseException):
        return "\n   ".join([f".. autoexception:: {name}", *options, ":show-inheritance:"])
    if issubclass(kind, Event) and kind is not Event:  # The signature shows the fields.
        return f".. autoclass:: {name}"
    signature = "()" if NOT_CONSTRUCTED.fullmatch(f"{module}.{name}") else ""
    return "\n   ".join([f".. autoclass:: {name}{signature}", *options, f":inherited-members: {', '.join(foreign)}"])


if __name__ == "__main__":
    collect(Path(sys.argv[1]))
