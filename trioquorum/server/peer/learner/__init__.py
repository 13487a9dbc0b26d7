"""The tasks "role: FOLLOWING" and "role: OBSERVING", and their child "learner" (``following.py``).

The children of "learner" include "send to leader", "leader timeout" and "leader probe". ``history_transfer.py`` runs
"history transfer" and "send to history source", by which one voter catches up from another before an election.
"""
