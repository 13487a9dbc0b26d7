"""The tests mirror the package: those of ``trioquorum/peer/`` are in ``tests/peer/``, and so on.

The other directories are:

==============  ========================================================================================================
``bench``       the benchmark harness
``browser``     the live page in a real browser
``coverage``    which branches of the protocol the stories and the simulator take
``docs``        the pages, the rules of the house, the compiled build
``explorer``    exhaustive search over the state machines of the protocol
``fuzz``        decoders and ports against mutated bytes
``hostile``     clients and strangers that hold to no protocol, at every port
``interop``     programs that others wrote: clients, and Apache ZooKeeper itself
``kit``         what tests of several folders share: processes, clients that speak bytes, load, other servers
``plugins``     pytest plugins of this suite: the seeded scheduler, retries, and skips and sampling in CI
``promises``    what earlier versions had and this one must have: names, options, programs
``reconfig``    whole ensembles that change their members
``replay``      conversations recorded from Apache ZooKeeper, played again
``scripts``     stories of the protocol as text files that one can read and rewrite (``pytest --rewrite``)
``upstream``    the situations of Apache ZooKeeper's own server tests
==============  ========================================================================================================
"""
