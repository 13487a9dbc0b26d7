"""Backup, restore and disaster recovery of whole trees, and import of ZooKeeper data directories."""
