"""Discovers the pages of the documentation, and extracts their code blocks."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
PAGES = sorted(
    file.relative_to(ROOT).as_posix()
    for pattern in ("*.md", "ops/**/*.md", "bench/**/*.md")
    for file in ROOT.glob(pattern)
)


def read(page):
    return (ROOT / page).read_text("utf-8")


def read_without_docstrings(page):
    """Return a page without the generated API reference, whose examples ``test_reference.py`` runs."""
    return re.sub(r"(?s)<!-- ops/generate writes the docstrings of:.*?<!-- end of docstrings -->", "", read(page))


def anchors(text):
    """Return the targets that a link can name after ``#``: the headings of ``text``, as GitHub writes them."""
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def all_blocks(page):
    """Return the language and the text of each fenced block. A block may be indented, as in a numbered step."""
    found = re.findall(r"^( *)```(\w*)\n(.*?)^\1```", read_without_docstrings(page), re.DOTALL | re.MULTILINE)
    return [(language, re.sub(f"(?m)^{indent}", "", text)) for indent, language, text in found]


def blocks(page, language):
    return [text for kind, text in all_blocks(page) if kind == language]


def own_test(page):
    """Return the test file that the page names for its code blocks, or None if the generic tests run them."""
    found = re.search(r"^<!-- Run by (\S+) -->$", read(page), re.MULTILINE)
    return found and found[1]


def file_name(program):
    """Return the file name in a program's first-line comment, or None."""
    found = re.match(r"# ([\w.]+\.py)\b", program)
    return found and found[1]


def steps(transcript):
    """Split a ``console`` block into commands, each with its output."""
    return re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", transcript, re.MULTILINE)
