"""Workloads as production runs them, with TLS, multis, child lists and failures: ``python -m bench production``."""
