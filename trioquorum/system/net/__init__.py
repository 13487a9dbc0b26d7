"""Networking code that the servers, the client and the transports share.

The pure packages use ``framing`` and ``ip_addresses``, so those modules and this one must not import sockets or Trio.
"""
