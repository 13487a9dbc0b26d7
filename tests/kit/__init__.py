"""Helpers that several test directories share. ``launcher`` runs server processes, also for the benchmark.

Prefer tests that use Trio's mock clock, because they are deterministic, and a failure prints the command that
reproduces it. A test that waits for real sockets, threads or processes needs the pytest mark ``realtime``. Without that
mark, a worker thread on the mock clock fails the test.

Wait for an event with the common timeout ``launcher.WITHIN_S``, unless the timeout itself is under test. Assert on
elapsed real time only if the fixture ``is_timed`` is true, which it is in the test's nightly case. If only slowness can
fail an assertion, begin its message with "too slow", which allows a retry (``plugins/retry.py``).

These pytest marks decide where a test runs:

================  ===========================================================  ========================================
mark              use it for a test that                                       runs in
================  ===========================================================  ========================================
none              takes less than a second                                     ops/test and CI
``completeness``  finds a missing entry in a table or page                     also ops/check --fast
``slow``          takes a few seconds, alone or in all its cases               CI
``long``          takes longer, or needs third-party programs                  CI, on the default Python and build
``sampled(N)``    is a matrix with one oracle; the other cases are ``daily``   N cases as without this mark
``daily``         is expensive, and varies what another test of CI covers      ops/nightly every night, or ops/test PATH
``nightly``       is too large for that; keep each case below five minutes     its rotation, or ops/test --nightly PATH
================  ===========================================================  ========================================

To run a test in a small and a large size, parametrize it and mark the large case. Do not read the size from an
environment variable. If a parametrized test has too many cases for one night, wrap them in ``samples.sample``.
"""
