"""The children of the task "election", which runs in every role.

``mesh.py`` runs "election links", with a task for each link to another peer. ``driver.py`` runs "election rounds", and
``link_monitor.py`` runs "link monitor".
"""
