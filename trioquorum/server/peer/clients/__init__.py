"""The tasks that connect a peer's clients to its current role.

``gate.py`` runs "client ports" for the whole life of the peer, and "clients" or "read-only mode" under each role.
``parked.py`` runs "parked clients". ``slices.py`` runs "large transactions", "large replies" and "large requests".
"""
