"""Every guarantee names the tests and searches that enforce it, and those exist."""

import ast
import re
from pathlib import Path

import pytest

from tests.protocol.explorer.scenarios import SCENARIOS

ROOT = Path(__file__).parents[3]
TEXT = (ROOT / "ops/docs/guarantees.md").read_text().partition("## Known issues")[0]
SECTIONS = dict(re.findall(r"^## (.+)\n((?:(?!## ).*\n)+)", TEXT, re.MULTILINE))
CHECKS = (ROOT / "tests/guarantees.md").read_text()
TEST = re.compile(r"`(tests/[\w/]+\.py)::(\w+)`")


@pytest.mark.parametrize("subject", SECTIONS)
def test_a_guarantee_names_tests_and_existing_scenarios(subject):
    [(scenarios, tests)] = re.findall(rf"^\| {subject} \| (.+) \| (.+) \|$", CHECKS, re.MULTILINE)
    assert TEST.search(tests)
    assert set(re.findall(r"`([\w-]+)`", scenarios)) <= SCENARIOS.keys()


@pytest.mark.parametrize(("file", "name"), sorted(set(TEST.findall(CHECKS))))
def test_a_named_test_exists(file, name):
    functions = (ast.FunctionDef, ast.AsyncFunctionDef)
    assert name in [node.name for node in ast.parse((ROOT / file).read_text()).body if isinstance(node, functions)]


def test_the_opening_table_lists_every_guarantee():
    opening = TEXT.partition("\n## ")[0]
    assert re.findall(r"^\| \[(.+?)\]\(#", opening, re.MULTILINE) == list(SECTIONS)
