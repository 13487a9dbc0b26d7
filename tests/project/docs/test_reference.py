"""The generated reference pages are current, and the site's sources are derived correctly from the Markdown."""

import re
from importlib import import_module

import pytest

from ops.ci import interface
from ops.docgen import manual_sources
from tests.project.docs.pages import PAGES, read

GENERATORS = sorted(
    {name for page in PAGES for name in re.findall(r"<!--.* [Gg]enerated by ops/(\w+)\.py", read(page))}
)


def test_generated_pages_name_their_generators():
    assert GENERATORS == ["commands", "configuration", "log_events", "metrics"]


@pytest.mark.parametrize("name", GENERATORS)
def test_generated_page_is_up_to_date(name):
    generator = import_module(f"ops.docgen.{name}")
    assert generator.PAGE.read_text("utf-8") == generator.page(), f"run .venv/bin/python ops/{name}.py"


def test_api_page_lists_the_public_modules():
    listed = re.findall(r"`(trioquorum[\w.]*)`", read("ops/docs/python-api.md"))
    assert set(listed) == set(interface.MODULES)


def test_site_sources_have_working_links_and_every_public_name(tmp_path):
    manual_sources.collect(tmp_path)
    for page in tmp_path.rglob("*.md"):
        for link in manual_sources.RELATIVE_LINK.findall(page.read_text("utf-8")):
            assert (page.parent / link).is_file(), f"{page} links to {link}"
    for module in interface.MODULES:
        described = re.findall(
            r"(?:^\.\. [\w:]+:: |^- ``)(\w+)", (tmp_path / f"api/{module}.rst").read_text(), re.MULTILINE
        )
        assert set(described) >= set(import_module(module).__all__)
