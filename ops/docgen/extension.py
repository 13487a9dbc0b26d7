"""The manual's Sphinx extension: writes the index for ``static/search.js``."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment

SEARCH_WEIGHTS: Final = {"Start": 1.0, "Use": 1.0, "Operate": 1.0, "Guarantees": 0.9, "Reference": 0.8}
"""The factor for the scores of a page, by its part of the sidebar."""
API_WEIGHT: Final = 0.6
OTHER_WEIGHT: Final = 0.55


def setup(app: Sphinx) -> None:
    """Register the hooks."""
    app.connect("env-updated", _skip_sphinx_index)
    app.connect("build-finished", _write_search_index)


def _skip_sphinx_index(_app: Sphinx, env: BuildEnvironment) -> None:
    """Exclude every page from Sphinx's own search index, which is slow to build and is replaced afterwards."""
    for name in env.found_docs:
        env.metadata[name]["no-search"] = ""


def _write_search_index(app: Sphinx, error: Exception | None) -> None:
    """Replace Sphinx's index, which knows only which words occur on a page, with the text of every section."""
    if error is not None:
        return
    parts = {app.config.root_doc: "Start"}
    for toctree in app.env.tocs[app.config.root_doc].findall(addnodes.toctree):
        parts |= dict.fromkeys(_with_subpages(app, toctree["includefiles"]), toctree["caption"])
    pages = [
        {
            "url": app.builder.get_target_uri(name),
            "title": app.env.titles[name].astext(),
            "part": part,
            "weight": API_WEIGHT if name.startswith("api/") else SEARCH_WEIGHTS.get(part, OTHER_WEIGHT),
            "sections": list(_sections(app.env.get_doctree(name), by_row=part == "Reference")),
        }
        for name, part in parts.items()
    ]
    Path(app.outdir, "searchindex.js").write_text(f"const PAGES = {json.dumps(pages)};\n", "utf-8")


def _with_subpages(app: Sphinx, names: list[str]) -> Iterator[str]:
    for name in names:
        yield name
        yield from _with_subpages(app, app.env.toctree_includes.get(name, []))


def _sections(document: nodes.document, *, by_row: bool) -> Iterator[dict[str, Any]]:
    """Yield the possible results on a page: its sections, and with ``by_row`` its table rows."""
    kinds = (nodes.section, *[nodes.row] * by_row)
    for unit in document.findall(lambda node: isinstance(node, kinds)):
        owner = unit
        while not isinstance(owner, nodes.section):
            owner = owner.parent
        head = owner[0]
        text = "".join(piece for child in unit.children if child is not head for piece in _own_text(child, kinds))
        yield {
            "anchor": owner["ids"][0],
            "heading": head.astext(),
            "text": " ".join(text.split()),
        }


def _own_text(node: nodes.Node, nested: tuple[type, ...]) -> Iterator[str]:
    """Yield the visible text of a node, without that of the ``nested`` kinds of nodes."""
    if isinstance(node, nodes.Text):
        yield node.astext()
    elif not isinstance(node, (*nested, nodes.raw, nodes.Invisible)):
        for child in node.children:
            yield from _own_text(child, nested)
        if not isinstance(node, nodes.Inline):
            yield " "
