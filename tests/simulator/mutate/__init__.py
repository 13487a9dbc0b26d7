"""Mutation testing of the tests and the simulator: ``python -m tests.simulator.mutate --help``.

The bugs are generated, so no test can be tailored to them. A *check* is one test or one simulator seed.

``places`` generates the bugs, and ``planting`` patches a bug or probes into the loaded modules. ``checks`` collects the
checks once, and ``trial`` runs them in forked processes. ``hunting`` chooses the checks for a bug and saves the
results, and ``score`` sums them up. ``equivalents`` has the reason for each bug of the core that no test can catch.
"""
