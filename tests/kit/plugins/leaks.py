"""``-p tests.kit.plugins.leaks``: find the test that leaves a socket or file open.

Python reports such a leak when it collects the object, which usually fails a later test. This plugin collects garbage
after each test that leaves a new file descriptor open, so that the leaking test fails instead. It needs ``/dev/fd``.
"""

import gc
from pathlib import Path

import pytest

_DESCRIPTORS = pytest.StashKey[set[Path]]()


def _list_descriptors():
    return set(Path("/dev/fd").iterdir())


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.config.stash[_DESCRIPTORS] = _list_descriptors()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    yield
    item.funcargs.clear()  # pytest would keep the values of the fixtures until it has reported the test.
    if _list_descriptors() - item.config.stash[_DESCRIPTORS]:
        gc.collect()
    item.config.pluginmanager.getplugin("unraisableexception").collect_unraisable(item.config)
