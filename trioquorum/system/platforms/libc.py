"""Linux calls that ``os`` lacks if Python was built for an old C library, as conda-forge's is."""

import ctypes
import errno
import os
from typing import Final

from trioquorum.system.platforms import LINUX

_MFD_CLOEXEC: Final = 1
_SYS_PIDFD_OPEN: Final = 434
"""The number of the system call, because glibc has a function for it only from version 2.36."""


def create_memory_file(name: str) -> int | None:
    """Return the descriptor of a new file in memory, or None if the system has no such files."""
    if create := getattr(os, "memfd_create", None):
        return int(create(name))
    return _open("memfd_create", name.encode(), _MFD_CLOEXEC)


def open_pidfd(pid: int) -> int | None:
    """Return a descriptor that becomes readable when the process exits, or None if the system has none."""
    if open_process := getattr(os, "pidfd_open", None):
        return int(open_process(pid))
    return _open("syscall", *map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0)))


def _open(function: str, *arguments: object) -> int | None:
    call = getattr(ctypes.CDLL(None, use_errno=True), function, None) if LINUX else None
    if call is None:
        return None
    if (descriptor := int(call(*arguments))) >= 0:
        return descriptor
    if (number := ctypes.get_errno()) == errno.ENOSYS:
        return None
    raise OSError(number, os.strerror(number))
