"""A program that uses ZooKeeper's unmodified C client, and its expected transcript, recorded from Apache ZooKeeper.

See ``python -m tests.compatibility.interop.c_client --help`` for how to record it again.
"""
