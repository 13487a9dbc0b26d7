"""The report of ``ops/ci/coverage``."""
