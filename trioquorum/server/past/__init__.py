"""Queries about the past of the tree, answered from one server's snapshots and logs, whether or not it runs."""
