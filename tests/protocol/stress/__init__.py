"""A dense stress of DIFF, TRUNC and SNAP, with real peers in virtual time.

An ordinary seed of the simulator hardly ever interrupts a synchronization. A run of this stress interrupts about five,
and takes about a second. ``episodes`` drives the ensemble, ``faults`` injects the faults, and ``reference`` knows the
tree at every zxid. Afterwards, ``audits`` gives copies of the data directories to every reader of old files.

``python -m tests.protocol.stress --help`` shows how to run fresh seeds. The stress does not cover reconfiguration, full
disks, lost data or ZooKeeper's protocol.
"""
