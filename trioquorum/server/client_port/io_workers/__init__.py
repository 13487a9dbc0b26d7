"""I/O workers: separate processes that read and write client sockets, so that a peer can use more than one core.

The peer accepts a connection, passes the socket to a worker, and continues to use it through a ``WorkerSocket``
(``sockets.py``), which behaves like a non-blocking socket with a bounded buffer in each direction. A worker only relays
bytes: it knows neither the protocol nor the state of the peer.

``processes.py`` starts and restarts the workers. ``process.py`` is the worker's main program, and ``records.py``
defines the messages between the peer and a worker.
"""
