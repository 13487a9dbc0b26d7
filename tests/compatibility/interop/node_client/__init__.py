"""A program that uses the unmodified node-zookeeper-client, and its transcript, recorded from Apache ZooKeeper.

See ``python -m tests.compatibility.interop.node_client --help`` for how to record it again.
"""
