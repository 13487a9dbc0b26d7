"""Cuts the power under servers and commands on real file systems.

Each disk records its writes and flushes, and completes concurrent writes in any order. A *cut* rebuilds all disks as of
one moment, with none, all or some of the unflushed blocks. The servers must then start, have every write that was
acknowledged before that moment, and accept more. They get an operator's help only for a hole that cannot be told from
damage (disk-format §2). Each run begins with a control, which must lose writes because ``force_sync`` is off.

It needs root, FUSE, three free loop devices, and the packages e2fsprogs, xfsprogs and btrfs-progs. It runs in its own
mount and network namespaces, and its disks are in memory. The timing is real, so no seed repeats a run.
"""
