"""The task "learner master", which accepts followers and observers, and replicates to them.

``handler.py`` accepts the links. For each one it runs a task "learner ADDRESS", whose child is "send to learner N". A
follower that replicates to observers runs the same tasks under "observer master" (``observer_master.py``).
"""
