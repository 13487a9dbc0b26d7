"""Durable state: the transaction log, snapshots and epochs in ZooKeeper's formats, and the database built from them."""
