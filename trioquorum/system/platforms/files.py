"""Opening, flushing, locking and protecting files on Linux, macOS and Windows."""

import ctypes
import errno
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from trioquorum.system.platforms import LINUX, WINDOWS, libc
from trioquorum.system.platforms.processes import LOCKS

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

_NO_FULL_SYNC: Final = frozenset((errno.ENOTSUP, errno.ENOTTY, errno.EINVAL))
_LOCK_OFFSET: Final = 1 << 20
"""Windows locks byte ranges and forbids reading them, so the lock is placed beyond the file's content."""
_SHARING_RETRIES_S: Final = (0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0)


def open_file(path: Path | str, flags: int) -> int:
    """``os.open``, also usable as the ``opener`` of ``open``. Only its owner can access a new file.

    The file is opened in binary mode; by default Windows would write CR LF for each LF.
    """
    return os.open(path, flags | getattr(os, "O_BINARY", 0), 0o600)


def make_private_directory(path: Path) -> None:
    """Create ``path`` and its missing parents for their owner only. Existing directories keep their permissions."""
    for each in (*reversed(path.parents), path):
        if not each.is_dir():
            each.mkdir(0o700, exist_ok=True)


def open_for_flush(path: Path) -> int:
    """Open a file with the least access that ``flush_file`` needs; on Windows that is write access."""
    return open_file(path, os.O_RDWR if WINDOWS else os.O_RDONLY)


def read_at(fd: int, size: int, at: int) -> bytes:
    """Read at most ``size`` bytes at offset ``at``. Only one thread at a time may use ``fd``."""
    if sys.platform == "win32":
        os.lseek(fd, at, os.SEEK_SET)
        return os.read(fd, size)
    return os.pread(fd, size, at)


def write_at(fd: int, data: bytes, at: int, flags: int = 0) -> int:
    """Write at offset ``at`` and return the byte count. ``flags`` is 0 or the result of ``sync_write_flag``."""
    if hasattr(os, "pwritev"):
        return os.pwritev(fd, [data], at, flags)
    os.lseek(fd, at, os.SEEK_SET)
    return os.write(fd, data)


def sync_write_flag(folder: Path) -> int:
    """Return the ``write_at`` flag for synchronous writes in ``folder``, or 0 where it is missing or unreliable.

    Without an underlying block device (9p, FUSE), the file server may never receive the flag.
    """
    if sys.platform == "win32":
        return 0
    flag = int(getattr(os, "RWF_DSYNC", 0))
    if not flag or not os.major(folder.stat().st_dev):
        return 0
    try:
        os.pwritev(-1, [b"\0"], 0, flag)
    except OSError as error:
        # Only a kernel that has pwritev2 (Linux 4.7, and no seccomp filter against it) looks at the descriptor.
        if error.errno != errno.EBADF:
            return 0
    return flag


def flush_file(fd: int) -> None:
    """Flush a file to stable storage. On macOS this needs F_FULLFSYNC: ``fsync`` leaves data in the drive's cache."""
    if sys.platform != "win32" and hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:
                raise
        else:
            return
    os.fsync(fd)


def flush_data(fd: int) -> None:
    """Flush a file's data to stable storage, skipping timestamps where possible (``fdatasync``)."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        flush_file(fd)


def flush_path(path: Path) -> None:
    """Flush a file, or a directory's entries, to stable storage. Windows cannot flush a directory."""
    if WINDOWS and path.is_dir():
        return
    fd = open_for_flush(path)
    try:
        flush_file(fd)
    finally:
        os.close(fd)


def evict_pages(fd: int, at: int, size: int = 0) -> None:
    """Start writeback of a file range and evict its clean pages, where possible. ``size`` 0 means to the end."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(fd, at, size, os.POSIX_FADV_DONTNEED)


def _load_fallocate() -> Callable[..., Any] | None:
    # On 32-bit systems the argument types differ between C libraries.
    if not LINUX or ctypes.sizeof(ctypes.c_long) != ctypes.sizeof(ctypes.c_longlong):
        return None
    try:
        call = ctypes.CDLL(None, use_errno=True).fallocate
    except OSError, AttributeError:
        return None  # a statically linked Python
    call.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_longlong, ctypes.c_longlong)
    call.restype = ctypes.c_int
    return call


_FALLOCATE: Final = _load_fallocate()


def preallocate(fd: int, at: int, size: int) -> None:
    """Preallocate ``size`` zero bytes from offset ``at``, extending the file.

    ``os.posix_fallocate`` is unsuitable: without file system support glibc writes to every block, which takes seconds.

    Raises:
        OSError: no space is left; EOPNOTSUPP or ENOSYS if preallocation is unsupported.
    """
    if _FALLOCATE is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    while _FALLOCATE(fd, 0, at, size):
        number = ctypes.get_errno()
        if number != errno.EINTR:
            raise OSError(number, os.strerror(number))


def open_lock(path: Path) -> int:
    """Open or create a file for ``lock_file``. A forked child does not inherit it. Close it with ``close_lock``."""
    fd = open_file(path, os.O_RDWR | os.O_CREAT)
    LOCKS[fd] = os.getpid()
    return fd


def lock_file(fd: int) -> None:
    """Take an exclusive lock on a file until ``fd`` is closed.

    Raises:
        BlockingIOError: the lock is held through another descriptor.
        OSError: the file system does not support locks.
    """
    if sys.platform == "win32":
        os.lseek(fd, _LOCK_OFFSET, os.SEEK_SET)
        try:
            msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)
        except OSError:  # Windows reports EACCES, and Wine no error number at all.
            raise BlockingIOError(errno.EAGAIN, "the file is locked") from None
    else:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def close_lock(fd: int) -> None:
    """Release the lock, if ``fd`` holds it, and close ``fd``."""
    is_own = LOCKS.pop(fd) == os.getpid()  # A child that was forked without Python's hooks shares its parent's lock.
    if sys.platform != "win32" and is_own:
        with suppress(OSError):  # Closing is not enough: a subprocess shares the descriptor until its exec.
            fcntl.flock(fd, fcntl.LOCK_UN)
    os.close(fd)


def retry_if_in_use(operation: Callable[[], object]) -> None:
    """Run a rename or a deletion. Windows refuses those while a reader has the file open, so retry there. Blocks."""
    for delay_s in _SHARING_RETRIES_S if WINDOWS else ():
        try:
            operation()
        except PermissionError:
            time.sleep(delay_s)
        else:
            return
    operation()


def permission_bits(path: Path) -> int:
    """Return the mode of ``path``; 0 if it cannot be read, and on Windows, whose mode bits do not reflect access."""
    try:
        return 0 if WINDOWS else path.stat().st_mode
    except OSError:
        return 0


def copy_mode(source: Path, target: Path) -> None:
    """Give ``target`` the permissions of ``source``, unless its file system refuses that, as an SMB share may."""
    try:
        shutil.copymode(source, target)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EACCES, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS):
            raise


def set_owner(path: Path, uid: int, gid: int) -> None:
    """Change the owner of ``path`` without following symbolic links. Does nothing on Windows."""
    if sys.platform != "win32":
        os.chown(path, uid, gid, follow_symlinks=False)


@contextmanager
def private_file(data: bytes) -> Iterator[str]:
    """Yield the path of a temporary file with ``data`` that only this user can read; in memory where possible."""
    if Path("/proc/self/fd").is_dir() and (descriptor := libc.create_memory_file("trioquorum-key")) is not None:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        # Not a NamedTemporaryFile: Windows cannot open one of those a second time.
        with tempfile.TemporaryDirectory(prefix="trioquorum-") as folder:
            path = Path(folder, "data")
            path.write_bytes(data)
            yield str(path)


def describe_write_error(path: Path, error: OSError) -> str:
    """Return the cause of a failed write to ``path``. The system reports a lack of inodes as a lack of space."""
    if sys.platform != "win32" and error.errno == errno.ENOSPC:
        with suppress(OSError):
            volume = os.statvfs(path if path.is_dir() else path.parent)
            if volume.f_files and not volume.f_favail:  # A file system without a limit reports no inodes at all.
                return f"{error.strerror} (the volume has no free inodes, so it needs fewer files)"
    return str(error.strerror)
