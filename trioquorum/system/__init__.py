"""Access to the operating system and the interpreter, without any knowledge of ZooKeeper.

This file must import nothing, because the pure packages use ``net/framing.py``, and must not load sockets or Trio.
"""
