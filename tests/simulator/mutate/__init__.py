"""Mutation testing of the tests and the simulator: ``python -m tests.simulator.mutate --help``.

The bugs are generated, so no test can be tailored to them. A *check* is one test or one simulator seed.

The core is ``zab/``, the verdict on a data directory, the membership rule, and the client's rules for locks and for
connection attempts. Each of its conditions is forced to be true and false, each term is dropped, each comparison is
shifted by one, and each call is removed. A bug is found if a check fails twice with it, and passes without it in
between; an endless loop is a failure too. ``--bugs N`` estimates the share that is found in the whole server from a
random sample.

``places`` generates the bugs, and ``planting`` patches a bug or probes into the loaded modules. ``checks`` collects the
checks once, and ``trial`` runs them in forked processes. ``hunting`` chooses the checks for a bug and saves the
results, and ``score`` sums them up. ``equivalents`` has the reason for each bug of the core that no test can catch.
"""
