"""The workflows call scripts that exist, and nothing is published without CI."""

import os
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]


def read_jobs(workflow):
    return yaml.safe_load((ROOT / f".github/workflows/{workflow}.yml").read_text())["jobs"]


@pytest.mark.parametrize("workflow", ["ci", "nightly", "release"])
def test_workflow_calls_scripts_that_exist(workflow):
    commands = [step.get("run", "") for job in read_jobs(workflow).values() for step in job.get("steps", ())]
    scripts = [command.split()[0] for command in commands if command.startswith(("ops/", ".ci/"))]
    assert scripts
    assert [script for script in scripts if not os.access(ROOT / script, os.X_OK)] == []


def test_publishing_depends_on_ci():
    jobs = read_jobs("release")
    assert "./.github/workflows/ci.yml" in [jobs[name].get("uses") for name in jobs["publish"]["needs"]]
