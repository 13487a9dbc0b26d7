"""The reports of ``ops/ci/coverage``."""
