"""Every guarantee names its assumptions and what enforces it, and those tests and searches exist."""

import ast
import re
from pathlib import Path

import pytest

from tests.protocol.explorer.scenarios import SCENARIOS

ROOT = Path(__file__).parents[3]
TEXT = (ROOT / "ops/docs/guarantees.md").read_text()
SECTIONS = dict(re.findall(r"^## (.+)\n((?:(?!## ).*\n)+)", TEXT, re.MULTILINE))
TEST = re.compile(r"`(tests/[\w/]+\.py)::(\w+)`")


def test_the_page_has_every_subject():
    assert list(SECTIONS) == [
        "Durability",
        "Ordering",
        "Sync",
        "Sessions",
        "Watches",
        "Availability",
        "Lost disks",
        "Rolled-back and foreign disks",
    ]


@pytest.mark.parametrize("subject", SECTIONS)
def test_a_guarantee_has_assumptions_a_comparison_and_tests(subject):
    rows = dict(re.findall(r"^\| (\w+) \| (.+) \|$", SECTIONS[subject], re.MULTILINE))
    assert rows.keys() >= {"assumes", "ZooKeeper", "tests"}
    assert TEST.search(rows["tests"])
    assert set(re.findall(r"`([\w-]+)`", rows.get("searches", ""))) <= SCENARIOS.keys()


@pytest.mark.parametrize(("file", "name"), sorted(set(TEST.findall(TEXT))))
def test_a_named_test_exists(file, name):
    functions = (ast.FunctionDef, ast.AsyncFunctionDef)
    assert name in [node.name for node in ast.parse((ROOT / file).read_text()).body if isinstance(node, functions)]
