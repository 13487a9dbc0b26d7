"""Probes into the internals of Python, Trio, AnyIO and other libraries, for the client and the embedded server.

``ops/ci/lint_internals.py`` keeps such code out of other packages. Each probe is tested in
``tests/client/test_runtime.py``, which also runs with the lowest and the newest supported versions. A probe that finds
an unknown layout calls ``report_unknown_layout``, and takes a conservative path whose cost is bounded.
"""

import logging
from functools import cache


@cache
def report_unknown_layout(subject: str, consequence: str) -> None:
    """Log, once per process, that a probe does not recognize ``subject``."""
    logging.getLogger("trioquorum.client").warning("trioquorum does not recognize %s, so %s", subject, consequence)
