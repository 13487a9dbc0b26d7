"""The generated reference pages are current, and the site's sources are derived correctly from the Markdown."""

import ast
import inspect
import re
import sys
import textwrap
from importlib import import_module
from pkgutil import resolve_name

import pytest
import trio
from typer.main import get_command

from ops.ci import interface
from ops.docgen import api, commands, manual_sources
from tests.kit.launcher import free_ports
from tests.project.docs.pages import PAGES, read
from trioquorum.cli import app
from trioquorum.client import blocking, connect_tcp
from trioquorum.testing import ZooKeeper

GENERATORS = sorted(
    {name for page in PAGES for name in re.findall(r"<!--.* [Gg]enerated by ops/docgen/(\w+)\.py", read(page))}
)


def test_generated_pages_name_their_generators():
    assert GENERATORS == ["commands", "configuration", "log_events", "metrics"]


@pytest.mark.completeness
@pytest.mark.parametrize("name", GENERATORS)
def test_generated_page_is_up_to_date(name):
    generator = import_module(f"ops.docgen.{name}")
    assert generator.PAGE.read_text("utf-8") == generator.page(), "run ops/generate"


@pytest.mark.completeness
def test_api_page_lists_the_public_modules():
    listed = re.findall(r"`(trioquorum[\w.]*)`", read("ops/docs/python-api.md"))
    assert set(listed) == set(interface.MODULES)


@pytest.mark.completeness
def test_commands_page_has_every_command_and_option():
    page = read("ops/docs/commands.md")
    shared = page.partition("## Shared arguments and options")[2]
    for name, command in commands.leaves(get_command(app)):
        section = page.partition(f"### `{name}`\n")[2].partition("\n##")[0]
        assert section, name
        for option in (it.opts[0] for it in command.params if it.param_type_name == "option" and not it.hidden):
            is_named = f"[{option}]" in section or "[CONNECTION_OPTIONS]" in section
            assert f"- `{option}" in section + (shared if is_named else ""), (name, option)


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    manual_sources.collect(target := tmp_path_factory.mktemp("sources"))
    return target


def test_site_sources_have_working_links(sources):
    for page in sources.rglob("*.md"):
        for link in manual_sources.RELATIVE_LINK.findall(manual_sources.CODE_BLOCK.sub("", page.read_text("utf-8"))):
            assert (page.parent / link).is_file(), f"{page} links to {link}"


@pytest.mark.completeness
@pytest.mark.slow
def test_api_pages_have_every_public_name(sources):
    described, module = set(), None
    for page in (sources / "api").glob("*.md"):
        text = page.read_text("utf-8")
        for directive, name in re.findall(r"^\.\. ([\w:]+):: ([\w.]+)", text, re.MULTILINE):
            if directive.endswith("module"):
                module = name
            else:
                described.add(f"{module}.{name}")
        for line in re.findall(r"(?:Also available as|kept as aliases:) (.*)", text):
            described.update(re.findall(r"``([\w.]+)``", line))
    public = {f"{module}.{name}" for module in interface.MODULES for name in import_module(module).__all__}
    assert public - described == set()


def test_api_shows_bound_types_and_marks_aliases():
    lock = api.expand("- `trioquorum.client.blocking.Lock`")
    assert re.search(r"acquire\(.*\) -> LockHandle \| Literal\[False\]", lock)
    assert re.search(
        r"taken\(.*\) -> AbstractContextManager\[bytes\]", api.expand("- `trioquorum.client.blocking.Queue`")
    )
    assert "``leads`` for ``is_leader``" in api.expand("- `trioquorum.client.blocking.Candidacy`")


@pytest.mark.parametrize("name", [it for it in api.entries() if ".blocking." in it])
def test_blocking_docstrings_do_not_describe_the_async_client(name):
    kind = resolve_name(name)
    methods = [each for key, each in inspect.getmembers(kind) if key in api._members(kind)]
    for each in (kind, *(it for it in methods if not inspect.iscoroutinefunction(it))):
        assert not re.search(r"is\s+cancelled|async\s+with|await\s", each.__doc__), each


EXAMPLES = {
    name: textwrap.dedent(found[1])
    for name in api.entries()
    for doc in [inspect.cleandoc(resolve_name(name).__doc__ or "")]
    if (found := re.search(r"^Example::\n\n((?:    .*\n|\n)+)", f"{doc}\n", re.MULTILINE))
}


def test_main_classes_have_examples():
    for name in ("Lock", "Election", "Queue", "TreeCache"):
        assert {f"trioquorum.client.recipes.{name}", f"trioquorum.client.blocking.{name}"} <= EXAMPLES.keys()


@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize("name", EXAMPLES)
def test_docstring_example_runs(name, tmp_path, monkeypatch):
    """An example may use the documented object, ``hosts``, a connected ``client``, and the free address ``me``."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "setswitchinterval", lambda _: None)  # ``cluster`` would change it for later tests.
    code = compile(EXAMPLES[name], name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)

    async def run_async():
        async with connect_tcp(zookeeper.hosts) as client:
            await eval(code, names | {"client": client})

    with ZooKeeper() as zookeeper:
        names = {"hosts": zookeeper.hosts, "me": f"127.0.0.1:{free_ports(1)[0]}"}
        names[name.rpartition(".")[2]] = resolve_name(name)
        if code.co_flags & inspect.CO_COROUTINE:
            trio.run(run_async)
        else:
            with blocking.Client(zookeeper.hosts) as client:
                eval(code, names | {"client": client})
