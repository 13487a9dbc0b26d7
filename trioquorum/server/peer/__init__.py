"""The Trio drivers of the quorum protocol: a peer's task tree and its roles.

``run.py`` runs the task "peer", and ``quorum_peer.py`` starts its children "election" and "role". Each branch of the
tree has a directory: ``election/``, ``leader/``, ``learner_master/``, ``learner/``, ``clients/`` and ``upkeep/``. The
branches share ``links/``, ``membership/``, and the state in ``context.py``.
"""
