"""Stored states of schedules, for tests that need one without running an instance."""

IDLE_SCHEDULE = '{"format":1,"when":60,"previous":"2020-01-01T00:00:00Z","next_due":"2999-01-01T00:00:00Z"}'
"""A healthy schedule that is not due during any test."""
