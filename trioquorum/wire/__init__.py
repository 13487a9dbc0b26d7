"""Wire codecs: ZooKeeper's jute records and the msgspec frames between peers. Pure; no I/O, no clock."""
