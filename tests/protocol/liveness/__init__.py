"""Checks that elections make progress, and that they lose no write by doing so. All runs use virtual time.

``cases.py`` enumerates lasting network faults, ``outages.py`` measures how long each one stops writes, and
``promise.py`` computes the time that the manual allows for it. ``cold_starts.py`` checks the price of short timeouts:
it starts ensembles in which only a slow minority has an acknowledged write.

CI runs a sample of both. ``python -m tests.protocol.liveness --help`` shows how to run more, or to trace one case.
"""
