"""The tests and model-checker scenarios that ``tests/guarantees.md`` and ``tests/corrections.md`` name exist."""

import ast
import re
from pathlib import Path

import pytest

from tests.protocol.explorer.scenarios import SCENARIOS

ROOT = Path(__file__).parents[3]
CHECKS = (ROOT / "tests/guarantees.md").read_text()
CORRECTIONS = (ROOT / "tests/corrections.md").read_text()
TEST = re.compile(r"`(tests/[\w/]+\.py)::(\w+)`")


def test_each_guarantee_names_tests_and_existing_scenarios():
    _header, *rows = re.findall(r"^\| (.+) \| (.+) \| (.+) \|$", CHECKS, re.MULTILINE)
    assert rows
    for guarantee, scenarios, tests in rows:
        assert TEST.search(tests), guarantee
        assert set(re.findall(r"`([\w-]+)`", scenarios)) <= SCENARIOS.keys(), guarantee


@pytest.mark.completeness
@pytest.mark.parametrize(("file", "name"), sorted(set(TEST.findall(CHECKS + CORRECTIONS))))
def test_a_named_test_exists_and_a_correction_is_checked_in_ci(file, name):
    module = ast.parse((ROOT / file).read_text()).body
    (test,) = (node for node in module if getattr(node, "name", None) == name)
    module_marks = [
        node for node in module if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "pytestmark"
    ]
    if f"`{file}::{name}`" in CORRECTIONS:
        marks = "\n".join(map(ast.unparse, [*test.decorator_list, *module_marks]))
        assert not re.search(r"(?m)^(pytestmark = .*)?pytest\.mark\.(daily|nightly)", marks)
