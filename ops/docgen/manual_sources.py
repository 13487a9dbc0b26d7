"""Collects the sources of the manual for Sphinx.

Usage: ``python -m ops.docgen.manual_sources DIRECTORY``, called by ``ops/manual``

The pages are plain Markdown that must stay readable in the repository, and some are outside ``ops/docs``. This script
copies them into one tree, adjusts their relative links, and adds the navigation, which it derives from the contents
pages.
"""

import posixpath
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
PATTERNS: Final = (
    "ops/*.md",
    "ops/docs/**/*.md",
    "bench/README.md",
    "bench/results/**/*.md",
    "CHANGELOG.md",
    "SECURITY.md",
)
CONTENTS_PAGES: Final = ("index.md", "README.md", "python-api.md")

CODE_BLOCK: Final = re.compile(r"(^ *```.*?^ *```$)", re.DOTALL | re.MULTILINE)
RELATIVE_LINK: Final = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
CONTENTS_ENTRY: Final = re.compile(r"^[-|] \[[^\]]+\]\(([^)#]+\.md)\)", re.MULTILINE)


def site_path(path: str) -> str:
    """Convert a path in the repository to the path on the site."""
    return path.removeprefix("ops/").removeprefix("docs/")


def collect(target: Path) -> None:
    """Write all pages into ``target``, together with the images and other files that they link to."""
    for page in (file.relative_to(ROOT).as_posix() for pattern in PATTERNS for file in ROOT.glob(pattern)):
        text = _relink(page, target)
        if posixpath.basename(page) in CONTENTS_PAGES:
            text += "".join(_navigation(text, captions=site_path(page) == "index.md"))
        _prepare(target / site_path(page)).write_text(text, "utf-8")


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


if __name__ == "__main__":
    collect(Path(sys.argv[1]))
