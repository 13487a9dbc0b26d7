"""The tests and model-checker scenarios that ``tests/guarantees.md`` names for each guarantee exist."""

import ast
import re
from pathlib import Path

import pytest

from tests.protocol.explorer.scenarios import SCENARIOS

ROOT = Path(__file__).parents[3]
CHECKS = (ROOT / "tests/guarantees.md").read_text()
TEST = re.compile(r"`(tests/[\w/]+\.py)::(\w+)`")


def test_each_guarantee_names_tests_and_existing_scenarios():
    _header, *rows = re.findall(r"^\| (.+) \| (.+) \| (.+) \|$", CHECKS, re.MULTILINE)
    assert rows
    for guarantee, scenarios, tests in rows:
        assert TEST.search(tests), guarantee
        assert set(re.findall(r"`([\w-]+)`", scenarios)) <= SCENARIOS.keys(), guarantee


@pytest.mark.parametrize(("file", "name"), sorted(set(TEST.findall(CHECKS))))
def test_a_named_test_exists(file, name):
    functions = (ast.FunctionDef, ast.AsyncFunctionDef)
    assert name in [node.name for node in ast.parse((ROOT / file).read_text()).body if isinstance(node, functions)]
