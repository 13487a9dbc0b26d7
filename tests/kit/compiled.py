"""The mark for tests that cannot run on the compiled build."""

import pytest

from trioquorum import __version__
from trioquorum.server.process.build import BUILD

interpreted_only = pytest.mark.skipif(__version__ != BUILD, reason="not applicable: compiled modules cannot be patched")
