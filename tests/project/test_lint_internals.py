"""The lint rule that keeps probes into other libraries inside ``trioquorum/system/introspection``."""

import pytest

from ops.ci.lint_internals import lint

PROBES = [
    "sys._getframe(1)",
    "sys._current_frames()",
    "task.coro.cr_frame",
    "import trio._core",
    "from anyio._backends import _asyncio",
    "from asyncio import _get_running_loop",
    "sys.modules['trio._threads']",
    "getattr(thread, '_target', None)",
    "loop._ready = []",
]


@pytest.mark.parametrize("probe", PROBES)
def test_a_probe_is_allowed_only_in_runtime(probe):
    assert lint({"trioquorum/client/a.py": probe})
    assert not lint({"trioquorum/system/introspection/a.py": probe})


def test_the_private_names_of_the_product_are_allowed():
    assert not lint({"trioquorum/a.py": "self._own = 1", "trioquorum/b.py": "other._own"})
