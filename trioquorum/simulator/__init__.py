"""Deterministic simulation of whole ensembles under faults, in virtual time: ``trioquorum simulate``.

The simulator runs the production code on in-memory links and disks, injects faults, and compares every reply with a
model of ZooKeeper. A seed reproduces a run exactly. Helpers for users' own tests are in ``trioquorum.testing``.
"""
