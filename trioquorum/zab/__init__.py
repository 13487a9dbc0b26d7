"""ZooKeeper's atomic broadcast as pure state machines: inputs in, effects out, with no I/O, clock or randomness."""
