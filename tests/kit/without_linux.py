"""A pytest plugin that removes from the standard library what macOS lacks: ``-p tests.kit.without_linux``.

This tests the fallbacks, not macOS itself. ``tests/compatibility/platforms/test_macos.py`` imitates single calls that
differ there.
"""

import os
import select
import selectors
from types import SimpleNamespace

import trio._core._io_epoll as trio_io

from trioquorum.system.platforms import files, libc, memory, sockets

MISSING = {
    os: (
        "eventfd",
        "eventfd_read",
        "eventfd_write",
        "fdatasync",
        "posix_fadvise",
        "pipe2",
        "memfd_create",
        "RWF_DSYNC",
    ),
    select: tuple(name for name in vars(select) if name.lower().startswith("epoll")),
}


def remove() -> None:
    """Remove the Linux-only features. Trio and ``selectors`` keep epoll, because they have kqueue on macOS."""
    for module in (trio_io, selectors):
        module.select = SimpleNamespace(**vars(select))
    for module, names in MISSING.items():
        for name in names:
            if hasattr(module, name):
                delattr(module, name)
    libc.LINUX = sockets.LINUX = memory.LINUX = False
    files._FALLOCATE = None
    # The probe for overlapping listeners assumes the bind rules of BSD; a Linux kernel would report our own listeners.
    sockets._overlapping_hosts = lambda *_: ()


remove()
