"""Seeds Trio's scheduler for every test, and prints the command that reproduces a failure.

Trio shuffles the tasks that are ready to run. The seed of that shuffle is derived from ``--randomly-seed`` and the test
id, so a test on the mock clock takes the same steps whether it runs alone or among others. CI uses a fixed seed,
so that its verdict depends only on the commit; ``ops/nightly`` and a developer's runs draw fresh ones.
"""

import os
import random
import shlex

import pytest

from trioquorum.testing.seeded import scheduled_by

CI_SEED = 1


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    if os.environ.get("CI") and seed_of(config) == "default":
        config.option.randomly_seed = CI_SEED


def seed_of(config):
    """The value of ``--randomly-seed``; 0 if pytest-randomly is disabled."""
    return getattr(config.option, "randomly_seed", 0)


@pytest.fixture(autouse=True)
def _seeded_scheduler(request):
    with scheduled_by(random.Random(f"{seed_of(request.config)}/{request.node.nodeid}")):
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        nightly = ["--nightly"] if item.get_closest_marker("nightly") else []
        command = ["ops/test", *nightly, f"--randomly-seed={seed_of(item.config)}", item.nodeid]
        report.sections.append(("reproduce with", shlex.join(command)))
    return report
