"""The mark that skips the tests of the model checker on the compiled build."""

import pytest

from tests.zab.kit import config
from trioquorum.zab.leader import Leader

needs_copyable_machines = pytest.mark.skipif(
    not hasattr(Leader(1, config(1), epoch=1), "__dict__"), reason="not applicable: compiled machines cannot be copied"
)
