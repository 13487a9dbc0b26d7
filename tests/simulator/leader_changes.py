"""Faults and settings for small plans in which the leader changes while clients are connected."""

from trioquorum.simulator.faults.connections import Activity
from trioquorum.simulator.plan import Fault

SETTINGS = {"keep_connections": True, "tick_time_ms": 2000, "sync_limit_ticks": 5, "read_only_enabled": False}
LIMITS = {"committed_log_txns_max": 500, "snap_count": 1000, "snapshots_kept": 3}
"""With these, a learner is synchronized by DIFF."""


def fault(kind, at_s=1.0, *, lasts_s=3.0, a=0.0, b=0.0, size=0.0):
    """Return a fault. With the default ``a``, a fault of one peer hits the leader."""
    return Fault(at_s=at_s, kind=kind, lasts_s=lasts_s, a=a, b=b, size=size)


def abandon(move, at_s=1.0):
    return fault("abandon", at_s, size=_draw_for(move))


def interrupt(progress, activity=Activity.WRITING, at_s=1.0):
    return fault("interrupt", at_s, b=_draw_for(progress), size=_draw_for(activity))


def _draw_for(member):
    """Return a random number with which a fault chooses this member of its enumeration."""
    members = list(type(member))
    return (members.index(member) + 0.5) / len(members)
