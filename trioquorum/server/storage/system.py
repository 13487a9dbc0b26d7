"""The system calls for writing the log, behind an interface that the simulator can replace."""

import errno
import os
import shutil
from pathlib import Path
from typing import Final

from trioquorum.system.platforms.files import flush_data, preallocate, write_at
from trioquorum.system.platforms.sockets import Wakeup, new_wakeup

UNKNOWN_BYTES: Final = 1 << 62
"""The free space of a file system that reports no size, such as ramfs: more than any threshold."""


class System:
    """The system calls used to write a log file. ``trioquorum.testing.sim_disk`` substitutes simulated ones."""

    def write(self, fd: int, data: bytes, at: int, flags: int) -> int:
        """Write ``data`` at offset ``at`` and return the number of bytes written, which may be fewer."""
        return write_at(fd, data, at, flags)

    def flush(self, fd: int) -> None:
        """Flush the file's data to stable storage."""
        flush_data(fd)

    def reserve(self, fd: int, at: int, size: int) -> None:
        """Preallocate ``size`` bytes from offset ``at``."""
        preallocate(fd, at, size)

    def truncate(self, fd: int, size: int) -> None:
        """Truncate the file to ``size`` bytes."""
        os.ftruncate(fd, size)

    def free_bytes(self, path: Path) -> int:
        """Return the free space on the file system of ``path``, or ``UNKNOWN_BYTES`` if it reports no size."""
        try:
            usage = shutil.disk_usage(path)
        except OSError as error:
            if error.errno != errno.ENOSYS:
                raise
            return UNKNOWN_BYTES
        return usage.free if usage.total else UNKNOWN_BYTES

    def new_wakeup(self) -> Wakeup:
        """Create the flag with which the log thread reports a completed flush."""
        return new_wakeup()

    def close(self, fd: int) -> None:
        """Close the file descriptor."""
        os.close(fd)


SYSTEM: Final = System()
