"""The compiled build: what can be compiled, and what ``pip`` installs."""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

# ----------------------------------------------------------------------------------------------------------------------
# The modules that ``ops/packaging/compiled`` compiles are such that mypyc can; what it could not is refused, with the
# reason.

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def compiling() -> ModuleType:
    spec = importlib.util.spec_from_file_location("compiling", ROOT / "ops/packaging/compiling.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.realtime
@pytest.mark.slow
def test_rewritten_sources_run_and_keep_line_numbers(compiling: ModuleType, tmp_path: Path) -> None:
    for name in ("trioquorum", "transports"):
        shutil.copytree(ROOT / name, tmp_path / name)
    compiling.prepare(tmp_path)
    lengths = {
        name: [len((folder / name).read_text().splitlines()) for folder in (ROOT, tmp_path)]
        for name in compiling.MODULES
    }
    assert {name for name, (before, after) in lengths.items() if before != after} == set()
    program = (
        "from trioquorum.server.client_port import listener\n"
        "from trioquorum.tree import data_tree, node\n"
        "print(data_tree.__file__, node.Node.__bases__)"
    )
    ran = subprocess.run(
        [sys.executable, "-c", program],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": f"{tmp_path}:{tmp_path}/transports"},
        capture_output=True,
        text=True,
        check=True,
    )
    nodes = tmp_path / "trioquorum/tree/data_tree.py"
    assert ran.stdout == f"{nodes} (<class 'object'>,)\n"


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("async def wait() -> None: ...", "tasks wait"),
        ("class Log(Archive):\n    zxid: int", "Log is a Archive"),
        ("class Log(Known, frozen=True):\n    zxid: int", "Log is a Known, frozen=True"),
        ("class Log(msgspec.Struct):\n    size: int", "Log is a msgspec.Struct; move it to another module"),
        (
            "class Log(msgspec.Struct, gc=False, frozen=True):\n    size: int",
            "Log is a msgspec.Struct, gc=False, frozen",
        ),
        ("class Log(msgspec.Struct, gc=False):\n    async def wait(self) -> None: ...", "tasks wait"),
    ],
)
def test_uncompilable_source_is_rejected(compiling: ModuleType, source: str, reason: str) -> None:
    with pytest.raises(compiling.NotCompilable, match=reason):
        compiling.rewritten("some.py", "import msgspec\n" + source, frozenset({"Known"}))


def test_plain_struct_is_rewritten_to_class(compiling: ModuleType) -> None:
    source = (
        "import msgspec\n\n\n"
        'class Log(msgspec.Struct, gc=False):\n    """A log.\n\n    Of wood.\n    """\n\n'
        "    op: int\n    size: int = 4\n\n    def doubled(self) -> int:\n        return 2 * self.size\n"
    )
    rest = compiling.rewritten("some.py", source, frozenset())
    assert len(rest.splitlines()) == len(source.splitlines())
    decorator = "@mypyc_attr(acyclic=True)"
    assert decorator in rest
    scope: dict[str, Any] = {}
    exec(rest.replace(decorator, ""), scope)  # noqa: S102
    log = scope["Log"]
    assert log.__bases__ == (object,)
    assert log(1).doubled() == 8
    assert log(op=1, size=3).doubled() == 6
    assert log(1) == log(1, 4)
    assert log(1) != log(2)
    assert log(1) != 1


def test_hot_imports_are_bound_to_constants_except_as_types(compiling: ModuleType) -> None:
    source = (
        "from functools import (\n    partial,\n)  # A comment.\nfrom zlib import crc32\n\n\n"
        "def check(call: partial) -> tuple:\n"
        '    return "\u00e9", crc32(b"a"), type(call) is partial, isinstance(call, partial)\n'
    )
    rest = compiling.rewritten("some.py", source, frozenset())
    assert rest.splitlines()[6:] == [
        "def check(call: partial) -> tuple:",
        '    return "\u00e9", _bound_crc32(b"a"), type(call) is _bound_partial, isinstance(call, partial)',
    ]
    scope: dict[str, Any] = {}
    exec(rest, scope)  # noqa: S102
    assert scope["check"](scope["partial"](len)) == ("\u00e9", 3904355907, True, True)


def test_compiler_reads_only_imported_modules(compiling: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    read = compiling.imported_by(["trioquorum/server/metrics/collector.py"])
    assert read == [
        "trioquorum/events.py",
        "trioquorum/server/metrics/backups.py",
        "trioquorum/server/metrics/catalog.py",
        "trioquorum/server/metrics/refusals.py",
    ]


# ----------------------------------------------------------------------------------------------------------------------
# Compiled, ``size = read_i32_be(...)`` makes ``size`` a number of 32 bits, which wraps where Python's does not.

BARE = re.compile(r"^\s*(?:\w+, )*\w+ = (?:\w+, )*read_[iu]\d+_be\(", re.MULTILINE)


@pytest.mark.parametrize("line", ["size = read_i32_be(data, 0)", "    a, b = read_i64_be(data, 0), 3"])
def test_pattern_matches_unannotated_reads(line: str) -> None:
    assert BARE.search(line)
    assert not BARE.search(line.replace(" =", ": int ="))


def test_decoded_values_are_annotated_as_int() -> None:
    found = {
        str(file.relative_to(ROOT)): BARE.findall(file.read_text())
        for package in ("trioquorum", "transports")
        for file in (ROOT / package).rglob("*.py")
    }
    assert {file: lines for file, lines in found.items() if lines} == {}


# ----------------------------------------------------------------------------------------------------------------------
# ``pip install`` of a checkout gives a compiled server that works, and leaves the checkout as it was.

COMPILED = "build/compiled"
"""What ``ops/packaging/compiled`` has made is used again; without it this takes minutes."""


def files(folder: Path) -> set[Path]:
    return {file.relative_to(folder) for file in folder.rglob("*")}


@pytest.mark.daily
@pytest.mark.realtime
@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
def test_installed_server_is_compiled_and_works(tmp_path: Path) -> None:
    checkout, python = tmp_path / "checkout", tmp_path / "new/bin/python"
    without = shutil.ignore_patterns(".git", ".venv", "build", "dist", "__pycache__", ".*_cache")
    shutil.copytree(ROOT, checkout, ignore=without)
    if (ROOT / COMPILED).is_dir():
        shutil.copytree(ROOT / COMPILED, checkout / COMPILED, ignore=without)
    before = files(checkout)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "new"], check=True)
    # Writing bytecode would take most of the time. Unlike --no-compile, PIP_COMPILE also applies to the build tools.
    environment = os.environ | {"TRIOQUORUM_COMPILE": "1", "PIP_COMPILE": "0"}
    install = [sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "."]
    subprocess.run(install, cwd=checkout, env=environment, check=True)
    assert files(checkout) == before
    command = python.with_name("trioquorum")
    version = subprocess.run([command, "--version"], capture_output=True, text=True, check=True)
    assert version.stdout.endswith("+compiled\n")
    trial = [python, "ops/packaging/try_server.py", command]
    tried = subprocess.run(trial, cwd=checkout, capture_output=True, text=True, check=False)
    assert tried.stdout.endswith("it works\n"), tried.stdout + tried.stderr
