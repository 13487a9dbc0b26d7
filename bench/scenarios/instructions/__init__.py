"""Count the machine instructions per operation with Valgrind: ``python -m bench instructions``.

Timings on a shared machine vary by a third between rounds, which hides both gains and losses. An instruction count is
repeatable. It omits the kernel, cache misses and waiting, so it compares two versions of this server, not two servers.

``recording`` runs a workload and keeps its requests, ``replay`` sends them to ``peers`` again under Valgrind,
``counting`` starts the replay for one build, and ``baseline`` compares the counts with the recorded ones.
``occasional`` counts real servers instead, for the requests whose cost is mostly in the event loop.
``crowds`` counts each type of request in ``probes``, on an empty server and on crowded ones.
"""
