"""Fails a test that uses a worker thread of Trio on the mock clock, unless it is marked ``realtime``.

A thread finishes at a point that depends on real time, so no seed can replay such a test. The usual cause is a DNS
lookup.
"""

import pytest
import trio
from trio import _threads
from trio.testing import MockClock


@pytest.fixture(autouse=True)
def _no_threads_on_the_mock_clock(request):
    start, names = _threads.start_thread_soon, set()

    def record_start(function, deliver, name=None):
        if isinstance(trio.lowlevel.current_clock(), MockClock):
            names.add(name)
        start(function, deliver, name)

    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("realtime"):
            patch.setattr(_threads, "start_thread_soon", record_start)
        yield
    if names:
        pytest.fail(f"no seed can replay this test, because it started threads on the mock clock: {names}")
