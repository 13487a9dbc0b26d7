"""The guard admits writes up to its allowance without asking for a measurement."""

import pytest

from trioquorum.errors import RequestFailed
from trioquorum.tree.growth import GrowthGuard


def test_allowance_can_be_used_up_to_the_last_byte():
    guard = GrowthGuard()
    guard.allowance_bytes = 10
    guard.on_exhausted = lambda: setattr(guard, "closed", True)
    guard.admit(10)
    assert not guard.closed
    with pytest.raises(RequestFailed, match="SYSTEMERROR"):
        guard.admit(1)
