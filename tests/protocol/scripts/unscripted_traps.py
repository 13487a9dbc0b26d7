"""The past ZooKeeper bugs that are tested outside the scripts in ``traps``."""

ELSEWHERE = {
    # ZOOKEEPER-1324, -1783: a new leader completes an unfinished reconfiguration.
    3: ("protocol/scripts/reconfig/pending.txt", "protocol/reconfig/test_crashes.py"),
    # ZOOKEEPER-2819: the config znode is rewritten after SNAP.
    10: ("protocol/reconfig/test_config_znode.py",),
    # ZOOKEEPER-3720: votes default to the old wire version, for rolling upgrades.
    20: ("wire/test_election.py", "compatibility/interop/test_rolling_upgrade.py"),
    # ZOOKEEPER-4787, -4886: text is UTF-8 everywhere.
    29: ("wire/test_election.py",),
    # ZOOKEEPER-3922: a returning voter follows the leader that the oracle chose.
    30: ("protocol/scripts/election/oracle.txt",),
    # ZOOKEEPER-2982, -3112: addresses are resolved at every attempt.
    31: ("transports/test_host_names.py",),
    # The designated leader is found by its configured address, not by the resolved one.
    35: ("protocol/scripts/reconfig/designated.txt",),
}
"""The traps without a script here, and the files below ``tests`` that cover them."""
