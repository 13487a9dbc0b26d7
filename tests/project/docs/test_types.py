"""Every example of the manual passes mypy once it is copied into a user's project."""

import re
import subprocess
import sys
import textwrap

import pytest

from tests.project.docs.docstrings import EXAMPLES
from tests.project.docs.pages import PAGES, ROOT, blocks, file_name

CONFIG = f"""
[mypy]
check_untyped_defs = True
implicit_reexport = False
mypy_path = {ROOT}, {ROOT / "transports"}
cache_dir = {ROOT / "build/mypy-examples"}
# As for an installed package, errors inside trioquorum are not reported.
follow_imports = silent

# These libraries have no type annotations.
[mypy-apscheduler.*,celery.*,kazoo.*]
ignore_missing_imports = True
"""
WRONG = """
from trioquorum.client.blocking import Client

def read():
    return int(Client("127.0.0.1:2181").get("/a")[0])
"""
"""The one error that mypy must report. It shows that mypy sees the client's types inside an untyped function."""


def complete_docstring_example(name, example):
    """Return a module that defines the names which a docstring's example may use."""
    module, documented = re.match(r"([a-z_.]+)\.(\w+)", name).groups()
    client = "trioquorum.client" if re.search(r"\b(await|async) ", example) else "trioquorum.client.blocking"
    parameters = "hosts: str, me: str" + ("" if " as client" in example else f", client: {client}.Client")
    header = f"import {client}\nfrom {module} import {documented}\n\nasync def example({parameters}) -> None:\n"
    return header + textwrap.indent(example, "    ")


def save_examples(directory):
    modules = {name: complete_docstring_example(name, example) for name, example in EXAMPLES.items()}
    for page in PAGES:
        for number, program in enumerate(blocks(page, "python")):
            name = (file_name(program) or f"{page}_{number}").removesuffix(".py")
            assert modules.setdefault(name, program) == program, f"two different examples are called {name}"
    for name, program in modules.items():
        (directory / (re.sub(r"\W", "_", name) + ".py")).write_text(program, "utf-8")


@pytest.mark.long
def test_examples_pass_mypy(tmp_path):
    save_examples(tmp_path)
    (tmp_path / "wrong.py").write_text(WRONG)
    (tmp_path / "mypy.ini").write_text(CONFIG)
    ran = subprocess.run([sys.executable, "-m", "mypy", "."], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert re.findall(r"(?m)^(\S+): error:", ran.stdout) == ["wrong.py:5"], ran.stdout + ran.stderr
