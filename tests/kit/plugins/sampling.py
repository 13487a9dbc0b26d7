"""``@pytest.mark.sample(count)``: CI runs only ``count`` of the long cases of a parametrized test.

The sample depends only on the test ids. Quick cases and expected failures are always included. Outside CI, and under
``ops/nightly``, all cases run.
"""

import os
from collections import defaultdict
from hashlib import sha256

import pytest

from tests.kit.budget import NIGHTLY


def pytest_configure(config):
    config.addinivalue_line("markers", "sample(count): CI runs only this many of the test's long cases")


def pytest_collection_modifyitems(config, items):
    if NIGHTLY or not os.environ.get("CI"):
        return
    matrices = defaultdict(list)
    for item in items:
        mark = item.get_closest_marker("sample")
        if mark and item.get_closest_marker("long") and not item.get_closest_marker("xfail"):
            if mark.args[0] < 1:
                raise pytest.UsageError(f"{item.nodeid}: a sample needs at least one case")
            matrices[item.function, mark.args[0]].append(item)
    omitted = set()
    for (_, count), cases in matrices.items():
        omitted.update(sorted(cases, key=lambda case: sha256(case.nodeid.encode()).digest())[count:])
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]
