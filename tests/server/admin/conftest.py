"""Fixtures for the tests of the admin port."""

import gc
import tracemalloc

import pytest


@pytest.fixture
def no_collector():
    """Turn the garbage collector off, because a server runs it rarely."""
    gc.disable()
    yield
    tracemalloc.stop()
    gc.enable()
