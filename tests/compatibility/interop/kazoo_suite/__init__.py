"""Run kazoo's own tests against trioquorum, or against Apache ZooKeeper as the reference.

See ``python -m tests.compatibility.interop.kazoo_suite --help``. ``cluster`` replaces kazoo's server launcher.
"""
