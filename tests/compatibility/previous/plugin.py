"""The pytest plugin that is copied into the release's checkout. It leaves out tests, and records the others' outcomes.

It imports nothing from this repository, because ``tests`` is the release's package there.
"""

import json
from pathlib import Path

import pytest

DIRECTORY = Path(__file__).parent
LEFT_OUT = "left-out.json"
"""The input: an object whose keys are the ids of test functions and classes."""
OUTCOMES = "outcomes.jsonl"
"""The output: a line ``[id, outcome]`` for each test, and another if its teardown fails."""


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    yield  # The other plugins deselect first, so that the nightly cases are not counted as left out.
    left_out = json.loads((DIRECTORY / LEFT_OUT).read_text("utf-8"))
    dropped = [item for item in items if "::".join(item.nodeid.partition("[")[0].split("::")[:2]) in left_out]
    config.hook.pytest_deselected(items=dropped)
    items[:] = [item for item in items if item not in dropped]
    for item in dropped:
        _record(item.nodeid, "left out")


def pytest_collectreport(report):
    if not report.passed:
        _record(report.nodeid, report.outcome)


def pytest_runtest_logreport(report):
    if report.when == "call" or not report.passed:
        _record(report.nodeid, report.outcome)


def _record(nodeid, outcome):
    with (DIRECTORY / OUTCOMES).open("a", encoding="utf-8") as file:
        print(json.dumps([nodeid, outcome]), file=file)
