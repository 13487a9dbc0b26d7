"""Fixtures of the recovery tests."""

import pytest

from trioquorum.peer import history_guard, quorum_peer


@pytest.fixture
def impatient(thorough, monkeypatch):
    """Unless the parameter ``thorough`` is true, report refusals after fewer retries, which take most of the time."""
    if not thorough:
        monkeypatch.setattr(quorum_peer, "BACKOFF_FIRST_S", quorum_peer.BACKOFF_MAX_S)
        monkeypatch.setattr(history_guard, "REPORT_AFTER_S", 1.5)
