"""The lease of a session, and the rules for the locks that depend on it.

``lease.py`` computes the session's earliest expiry, and ``lease_keeper.py`` renews it with heartbeats. ``ownership.py``
and ``loss.py`` have the rules for held and for lost locks, and ``record.py`` tracks which code runs under which lock.
"""
