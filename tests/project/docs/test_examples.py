"""Runs the programs of every page that has no test of its own."""

import os
import subprocess
import sys

import pytest

from tests.kit.samples import sample
from tests.project.docs.pages import PAGES, ROOT, all_blocks, blocks, file_name, own_test, read, read_without_docstrings

pytestmark = pytest.mark.realtime

PLUGINS = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "-p trioquorum.testing.pytest_plugin -p anyio"}
GENERIC_PAGES = [page for page in PAGES if not own_test(page)]
PROGRAMS = {
    f"{page}:{file_name(program) or f'program{number}.py'}": program
    for page in GENERIC_PAGES
    for number, program in enumerate(blocks(page, "python"))
}


@pytest.mark.parametrize("page", PAGES)
def test_no_block_escapes_the_tests(page):
    """A block in another spelling, such as ``py`` or ``bash``, or in a quotation, would be neither run nor parsed."""
    found = all_blocks(page)
    languages = {"python", "console", "sh", "toml", "yaml", "nginx", "text", ""}
    assert {language for language, _ in found} <= languages | ({"ini"} if own_test(page) else set())
    assert read_without_docstrings(page).count("```") == 2 * len(found)
    if test := own_test(page):
        assert page in read(test)
        for program in blocks(page, "python"):
            assert file_name(program).removesuffix(".py") in read(test)
    else:
        assert not blocks(page, "console"), "a page with a transcript needs its own test"
        assert sum(name.startswith(f"{page}:") for name in PROGRAMS) == len(blocks(page, "python")), (
            "repeated file name"
        )


@pytest.mark.sampled(4)
@pytest.mark.parametrize("program", sample(PROGRAMS, quick=list(PROGRAMS)[::4]))
@pytest.mark.slow
def test_program_runs(program, tmp_path):
    name = program.partition(":")[2]
    (tmp_path / name).write_text(PROGRAMS[program], "utf-8")
    command = [sys.executable, "-W", "error", *(["-m", "pytest", "-q"] if name.startswith("test_") else []), name]
    env = os.environ | PLUGINS | {"PYTHONPATH": os.pathsep.join((str(ROOT), str(ROOT / "transports")))}
    if "pytest.mark.trio" in PROGRAMS[program]:
        env["PYTEST_ADDOPTS"] += " -p pytest_trio.plugin"
    ran = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
