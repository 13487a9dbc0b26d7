"""Fronts: separate processes that read and write the sockets of the peer's clients, each on a core of its own.

The peer accepts a connection, passes the socket to a front, and continues to use it through a ``FrontSocket``
(``sockets.py``). That behaves like a non-blocking socket, with a buffer of limited size in each direction. So a front
only moves bytes: it knows neither the protocol nor the state of the peer.

``processes.py`` starts the fronts and restarts those that end. ``process.py`` is the program that a front runs, and
``records.py`` the format of what the two send each other.
"""
