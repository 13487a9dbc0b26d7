"""Finds a server and keeps a session connected to one.

``dialer.py`` opens one connection (``link.py``) after another. ``attempts.py`` decides when an attempt ends, from the
results of the probes in ``probes.py``. ``servers.py`` and ``dns_srv.py`` turn a connect string into servers, whose
names ``host_addresses.py`` and ``resolver.py`` resolve.
"""
