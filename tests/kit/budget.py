"""Lets a test choose its size: small for CI, large for ``ops/nightly``."""

import os

NIGHTLY = os.environ.get("TRIOQUORUM_NIGHTLY") == "1"
"""Whether the tests run under ``ops/nightly``, which has no time budget."""
