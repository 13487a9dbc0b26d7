"""Support for ZooKeeper's configuration format: ``zoo.cfg`` and the files that it references."""
