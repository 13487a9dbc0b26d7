"""The workflows run the repository's own scripts, and nothing is published without CI."""

import os
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
WORKFLOWS = {file.stem: file.read_text() for file in ROOT.glob(".github/workflows/*.yml")}


@pytest.mark.parametrize("name", ["ci", "nightly", "release"])
def test_workflow_calls_scripts_that_exist(name):
    scripts = re.findall(r"run: ((?:ops|\.ci)/\S+)", WORKFLOWS[name])
    assert scripts
    assert [script for script in scripts if not os.access(ROOT / script, os.X_OK)] == []


def test_ci_runs_on_every_push():
    assert '  push:\n    branches: ["**"]\n' in WORKFLOWS["ci"]
    assert "half: [core, platforms]\n" in WORKFLOWS["ci"]
    assert "- run: .ci/run ${{ matrix.half }}\n" in WORKFLOWS["ci"]


def test_nightly_runs_every_campaign():
    assert "- run: .ci/install\n      - run: ops/nightly\n" in WORKFLOWS["nightly"]


def test_publishing_depends_on_ci():
    assert "  workflow_call:\n" in WORKFLOWS["ci"]
    assert "  ci:\n    uses: ./.github/workflows/ci.yml\n" in WORKFLOWS["release"]
    needs = re.search(r"  publish:\n.*?needs: \[(.*?)\]", WORKFLOWS["release"], re.DOTALL)[1]
    assert "ci" in needs.split(", ")
