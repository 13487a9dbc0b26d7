"""Seeds Trio's scheduler for every test, and prints the command that reproduces a failure.

Trio shuffles the tasks that are ready to run. The seed of that shuffle is derived from ``--randomly-seed`` and the test
id, so a test on the mock clock takes the same steps whether it runs alone or among others.
"""

import random
import shlex

import pytest
import trio._core._run as scheduler


def seed_of(config):
    """The value of ``--randomly-seed``; 0 if pytest-randomly is disabled."""
    return getattr(config.option, "randomly_seed", 0)


@pytest.fixture(autouse=True)
def _seeded_scheduler(request):
    saved = scheduler._ALLOW_DETERMINISTIC_SCHEDULING, scheduler._r
    scheduler._ALLOW_DETERMINISTIC_SCHEDULING = True
    scheduler._r = random.Random(f"{seed_of(request.config)}/{request.node.nodeid}")
    yield
    scheduler._ALLOW_DETERMINISTIC_SCHEDULING, scheduler._r = saved


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        command = ["ops/test", f"--randomly-seed={seed_of(item.config)}", item.nodeid]
        report.sections.append(("reproduce with", shlex.join(command)))
    return report
