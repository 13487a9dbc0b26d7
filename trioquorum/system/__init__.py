"""The operating system and the interpreter. Nothing here knows ZooKeeper.

Import nothing here: the pure packages use ``net/framing.py``.
"""
