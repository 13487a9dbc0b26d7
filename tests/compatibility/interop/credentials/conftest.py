"""The servers of one procedure."""

import pytest

from tests.compatibility.interop.credentials.deployment import Deployment


@pytest.fixture
def deployment(tmp_path):
    """Yield three servers that are not started yet."""
    with Deployment(tmp_path) as servers:
        yield servers
