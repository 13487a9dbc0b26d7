"""The links between peers: listening, authentication, TLS, ZooKeeper's dialect, and the send queues.

The election, the learner master and the learner start the tasks that use these links. ``outbox.py`` has the loop of
"send to leader" and "send to learner N", and ``tls.py`` runs "certificate renewal".
"""
