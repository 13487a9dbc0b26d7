"""Runs the test classes of Apache ZooKeeper and Apache Curator, from their published jars, against server processes.

``classes.txt`` lists the classes, and ``excluded.txt`` the single tests that cannot run against a process or that show
a deliberate difference. Each class runs in a network namespace with only loopback. A test that fails with trioquorum is
repeated with ZooKeeper as the referee, and is left out of the count if it fails there too. Tests during which no server
process ran are not counted either.

The Java sources in ``src`` put a process behind each server object of a test:

- Curator starts all its servers through ``ZooKeeperServerEmbeddedAdapter``. Ours comes first on the class path.
- For ZooKeeper's tests, ``Patch`` writes copies of a few class files, with some method bodies replaced, to ``build/``.
  ``ZooKeeperServer.startup`` throws, so that no test can pass against a server in its own JVM.
- A test's system properties become the server's JVM options. Waits for JMX beans do nothing, and neither do the helper
  methods that read the server's metrics or watch table; the other assertions of those tests apply.

This needs Linux, a JDK 17, ``mvn``, ``unshare`` and ``ip``, and root or user namespaces.
"""
