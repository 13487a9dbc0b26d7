"""The tasks that look after a peer's own machine and files.

``health.py`` runs "health", ``memory_monitor.py`` runs "memory", and ``snapshot_scheduler.py`` runs "snapshots" and its
child "scrub". "snapshots" also replaces deleted files, with ``file_monitor.py``.
"""
