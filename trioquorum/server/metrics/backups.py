"""Tells backups from a leader's other learners.

``trioquorum backup`` joins the leader as an unlisted observer, copies the tree, and disconnects. It is not a server, so
only the leader's log mentions it: metrics, learner lists and election reports leave it out. Every version of the
command takes its id from the same range.
"""

from typing import Final

from trioquorum.events import Event, LearnerLeft, LearnerSynced, LearnerSyncing, LearnerSyncProgress

BACKUP_OBSERVER_IDS: Final = range(1 << 32, (1 << 32) + (1 << 16))
"""Above every valid member id. Chosen at random, because two clients with the same id would disconnect each other."""

_LEARNER_EVENTS: Final = (LearnerSyncing, LearnerSyncProgress, LearnerSynced, LearnerLeft)


def is_backup(learner: int) -> bool:
    """Return whether the learner with this id is a backup, which serves no clients and counts in no quorum."""
    return learner in BACKUP_OBSERVER_IDS


def is_backup_event(event: Event) -> bool:
    """Return whether ``event`` reports a step of a backup."""
    return isinstance(event, _LEARNER_EVENTS) and is_backup(event.learner)
