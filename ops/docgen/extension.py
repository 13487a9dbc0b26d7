"""The manual's Sphinx extension: links names in docstrings, and writes the index for ``static/search.js``."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx

SEARCH_WEIGHTS: Final = {"Start": 1.0, "Use": 1.0, "Operate": 1.0, "Guarantees": 0.85, "Reference": 0.7}
"""The factor for the scores of a page, by its part of the sidebar."""
OTHER_WEIGHT: Final = 0.55


def setup(app: Sphinx) -> None:
    """Register the hooks."""
    app.connect("autodoc-process-docstring", _link_names)
    app.connect("build-finished", _write_search_index)


def _link_names(_app: Sphinx, _kind: str, _name: str, _value: object, _options: object, lines: list[str]) -> None:
    """Turn exceptions and qualified names in double backticks into links. An unknown name stays plain code."""
    for at, line in enumerate(lines):
        line = re.sub(r"``([A-Z]\w+(?:Error|Failed|Loss|Out))``", r":py:exc:`.\1`", line)
        lines[at] = re.sub(r"``(trioquorum\.[\w.]+)``", r":py:obj:`\1`", line)


def _write_search_index(app: Sphinx, error: Exception | None) -> None:
    """Replace Sphinx's index, which knows only which words occur on a page, with the text of every section."""
    if error is not None:
        return
    pages = [
        {
            "url": app.builder.get_target_uri(name),
            "title": app.env.titles[name].astext(),
            "part": part,
            "weight": SEARCH_WEIGHTS.get(part, OTHER_WEIGHT),
            "sections": list(_sections(app.env.get_doctree(name))),
        }
        for toctree in app.env.tocs[app.config.root_doc].findall(addnodes.toctree)
        for part in [toctree["caption"]]
        for name in _with_subpages(app, toctree["includefiles"])
    ]
    Path(app.outdir, "searchindex.js").write_text(f"const PAGES = {json.dumps(pages)};\n", "utf-8")


def _with_subpages(app: Sphinx, names: list[str]) -> Iterator[str]:
    for name in names:
        yield name
        yield from _with_subpages(app, app.env.toctree_includes.get(name, []))


def _is_unit(node: nodes.Node) -> bool:
    """Return whether a node can be a search result: a section, or the description of a Python object."""
    return isinstance(node, nodes.section | addnodes.desc)


def _sections(document: nodes.document) -> Iterator[dict[str, Any]]:
    for unit in document.findall(_is_unit):
        head = unit[0]
        anchors = unit["ids"] or head["ids"]
        heading = head.get("fullname") or head.astext()
        text = " ".join("".join(piece for child in unit[1:] for piece in _own_text(child)).split())
        yield {"anchor": anchors[0] if anchors else "", "heading": heading, "text": text}


def _own_text(node: nodes.Node) -> Iterator[str]:
    """Yield the visible text of a node, without that of nested sections and objects."""
    if isinstance(node, nodes.Text):
        yield node.astext()
    elif not _is_unit(node) and not isinstance(node, nodes.raw | nodes.Invisible):
        for child in node.children:
            yield from _own_text(child)
        if not isinstance(node, nodes.Inline):
            yield " "
