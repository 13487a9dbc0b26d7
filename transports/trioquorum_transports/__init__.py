"""The transports that ship with trioquorum: TCP, WebSocket and in-memory.

PYTEST_DONT_REWRITE: without this word, pytest warns if this package was imported before it started.
"""
