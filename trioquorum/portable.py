"""The differences between Linux, macOS and Windows. No other module tests the platform or uses a POSIX-only call.

Linux is the production platform; macOS and Windows are supported for development and tests. The exceptions to the rule
are Linux-only features: the epoll backends, the I/O worker processes and huge pages. So is ``tools/lock``, which
refuses to run on Windows. ``tests/compatibility/platforms/test_one_module.py`` enforces this.
"""

import ctypes
import errno
import json
import mmap
import os
import secrets
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NoReturn, Protocol
from weakref import WeakSet

import trio

if sys.platform == "win32":
    import _winapi
    import msvcrt
else:
    import fcntl
    import resource

LINUX: Final = sys.platform == "linux"
WINDOWS: Final = sys.platform == "win32"

TYPER_EXPANDS_WILDCARDS: Final = WINDOWS
"""Whether Typer expands wildcards in arguments, because the shell does not."""

# Polling

ASYNCIO_LACKS_READINESS: Final = WINDOWS
"""Whether asyncio's default event loop has no ``add_reader``."""

# The values of poll(2) on Linux and macOS, which are also epoll's. Python on Windows defines none.
POLLIN: Final = 1
POLLOUT: Final = 4
POLLERR: Final = 8
POLLHUP: Final = 16

SELECT_SOCKETS_MAX: Final = 500
"""Sockets per ``select`` call; Python on Windows is built with a limit of 512."""


class Poll(Protocol):
    """The interface of ``select.poll``."""

    def register(self, fd: int, mask: int, /) -> None:
        """Start polling ``fd`` for the events in ``mask``."""

    def modify(self, fd: int, mask: int, /) -> None:
        """Change the event mask of ``fd``."""

    def unregister(self, fd: int, /) -> None:
        """Stop polling ``fd``."""

    def poll(self, timeout_ms: float, /) -> list[tuple[int, int]]:
        """Return the ready descriptors and their events."""


class SelectPoll:
    """A ``Poll`` built on ``select.select``, for Windows. It reports a broken connection as readable or writable."""

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}

    def register(self, fd: int, mask: int, /) -> None:
        """Start polling ``fd`` for the events in ``mask``."""
        self._masks[fd] = mask

    def modify(self, fd: int, mask: int, /) -> None:
        """Change the event mask of ``fd``."""
        self._masks[fd] = mask

    def unregister(self, fd: int, /) -> None:
        """Stop polling ``fd``."""
        del self._masks[fd]

    def poll(self, timeout_ms: float, /) -> list[tuple[int, int]]:
        """Return the ready descriptors and their events. Does not wait if they need more than one ``select`` call."""
        masks = [(fd, mask) for fd, mask in self._masks.items() if mask & (POLLIN | POLLOUT)]
        timeout_s = timeout_ms / 1000 if len(masks) <= SELECT_SOCKETS_MAX else 0
        ready: dict[int, int] = {}
        for at in range(0, len(masks), SELECT_SOCKETS_MAX):
            batch = masks[at : at + SELECT_SOCKETS_MAX]
            readers = [fd for fd, mask in batch if mask & POLLIN]
            writers = [fd for fd, mask in batch if mask & POLLOUT]
            readable, writable, _ = select.select(readers, writers, [], timeout_s)
            ready |= dict.fromkeys(readable, POLLIN)
            ready |= {fd: ready.get(fd, 0) | POLLOUT for fd in writable}
        return list(ready.items())


def new_poll() -> Poll:
    """Return a ``select.poll`` object, or a substitute where there is none."""
    return select.poll() if hasattr(select, "poll") else SelectPoll()


def has_epoll() -> bool:
    """Return whether this system has epoll."""
    return hasattr(select, "epoll")


class Wakeup(Protocol):
    """A pollable flag with which one thread wakes the event loop. ``fd`` is readable while it is set."""

    fd: int

    def set(self) -> None:
        """Set the flag, which must be clear."""

    def clear(self) -> None:
        """Clear the flag.

        Raises:
            BlockingIOError: the flag is not set.
        """

    async def wait(self) -> None:
        """Wait until the flag is set."""

    def close(self) -> None:
        """Release the descriptors."""


_WAKEUP_VALUE: Final = (1).to_bytes(8, "little")  # An eventfd requires an 8-byte counter.


class _DescriptorWakeup:
    def __init__(self, reader: int, writer: int) -> None:
        self.fd = reader
        self._writer = writer

    def set(self) -> None:
        os.write(self._writer, _WAKEUP_VALUE)

    def clear(self) -> None:
        os.read(self.fd, len(_WAKEUP_VALUE))

    async def wait(self) -> None:
        await trio.lowlevel.wait_readable(self.fd)

    def close(self) -> None:
        for fd in {self.fd, self._writer}:
            os.close(fd)
        self._writer = -1  # A late ``set`` must fail instead of writing to a file that has reused the number.


class _SocketWakeup:
    """Windows can poll only sockets."""

    def __init__(self, *, blocking: bool) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(blocking)
        self._writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.fd = self._reader.fileno()

    def set(self) -> None:
        self._writer.send(b"\0")

    def clear(self) -> None:
        self._reader.recv(1)

    async def wait(self) -> None:
        await trio.lowlevel.wait_readable(self.fd)

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


def new_wakeup(*, blocking: bool = False) -> Wakeup:
    """Create a ``Wakeup`` from an eventfd, a pipe or a socket pair, whichever is the best available.

    A ``blocking`` one wakes a thread: ``clear`` waits until the flag is set, and ``set`` may be repeated.
    """
    if sys.platform == "win32":
        return _SocketWakeup(blocking=blocking)
    if hasattr(os, "eventfd"):
        fd = os.eventfd(0, os.EFD_CLOEXEC | (0 if blocking else os.EFD_NONBLOCK))
        return _DescriptorWakeup(fd, fd)
    ends = os.pipe()
    for end in ends:
        os.set_blocking(end, blocking)
    return _DescriptorWakeup(*ends)


# Sockets

WOULD_BLOCK: Final = frozenset({errno.EAGAIN, errno.EWOULDBLOCK, errno.EINPROGRESS})
"""The error numbers of a non-blocking socket call that has not completed. The first two differ on Windows."""

_LOOPBACK: Final = "127.0.0.1"
_FIXED_PORTS: Final = range(15_000, 32_768)
"""Below the ephemeral ports of every system, so that no outgoing connection takes one as its source port."""
_PORT_ATTEMPTS: Final = 100
_RESERVED_PORTS: Final[set[int]] = set()


def socket_error(code: int) -> OSError:
    """Build the exception for an error number from ``connect_ex`` or ``SO_ERROR``."""
    if sys.platform == "win32":
        return OSError(code, ctypes.FormatError(code))
    return OSError(code, os.strerror(code))


def gathering_send(sock: socket.socket) -> Callable[[Iterable[bytes | memoryview]], int]:
    """Return a function that sends several buffers on ``sock`` in one system call and returns the byte count."""
    if sys.platform == "win32":
        return lambda parts: sock.send(b"".join(parts))
    return sock.sendmsg


def accept_connection(listener: socket.socket) -> tuple[socket.socket, tuple[Any, ...]]:
    """Accept a connection, make it non-blocking and disable Nagle's algorithm.

    Raises:
        ConnectionAbortedError: the client reset the connection before it was accepted. macOS then returns no address
            or rejects socket options, and Windows reports ECONNRESET.
        OSError: any other error of ``accept``.
    """
    with suppress(ConnectionResetError):
        sock, address = listener.accept()
        with suppress(OSError):
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if address is not None:
                return sock, address
        sock.close()
    raise ConnectionAbortedError(errno.ECONNABORTED, "the client reset the connection before it was accepted")


def bind_listener(sock: socket.socket, address: tuple[Any, ...], *, may_overlap: bool = False) -> None:
    """Bind a socket that will listen. Connections in TIME_WAIT do not block the port, but another listener does.

    With ``may_overlap``, a wildcard listener and a specific one may share the port if the system allows that.

    Raises:
        OSError: the address cannot be bound.
    """
    if not LINUX and address[1] and not may_overlap:
        # macOS and Windows let a wildcard listener and a specific one share a port. One of them would silently take
        # the other's clients, for example those of a ZooKeeper in Docker.
        for family, host in _overlapping_hosts(sock, address[0]):
            _check_unbound(family, host, address[1])
    LISTENERS.add(sock)
    _reuse_address(sock)
    sock.bind(address)


def _overlapping_hosts(sock: socket.socket, host: str) -> Iterator[tuple[socket.AddressFamily, str]]:
    if sock.family == socket.AF_INET:
        yield socket.AF_INET, _LOOPBACK if host == "0.0.0.0" else "0.0.0.0"
        return
    yield socket.AF_INET6, "::1" if host == "::" else "::"
    if host == "::" and not sock.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY):
        yield from ((socket.AF_INET, _LOOPBACK), (socket.AF_INET, "0.0.0.0"))


def _check_unbound(family: socket.AddressFamily, host: str, port: int) -> None:
    try:
        with socket.socket(family) as probe:
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            _reuse_address(probe)
            probe.bind((host, port))
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise


def _reuse_address(sock: socket.socket) -> None:
    # Windows ignores TIME_WAIT anyway, and there this option would share a port that is in use.
    if not WINDOWS:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def reserve_port(port: int) -> tuple[int, Callable[[], None]]:
    """Reserve a loopback TCP port, a free one if ``port`` is 0. Return it and the function that releases it.

    A server can listen on the port meanwhile, and while none does, connections are refused immediately. On Linux a
    bound socket achieves that. macOS would leave connections to such a socket unanswered, so other systems get a
    random port outside the ephemeral range, which is reserved only within this process.

    Raises:
        OSError: the port is in use.
    """
    for _ in range(0 if LINUX or port else _PORT_ATTEMPTS):
        with suppress(OSError):
            return reserve_port(secrets.choice(_FIXED_PORTS))
    with ExitStack() as stack:
        sock = stack.enter_context(socket.socket())
        bind_listener(sock, (_LOOPBACK, port))
        port = sock.getsockname()[1]
        if LINUX:
            return port, stack.pop_all().close
    if port in _RESERVED_PORTS:
        raise OSError(errno.EADDRINUSE, "Address already in use")
    _RESERVED_PORTS.add(port)
    return port, lambda: _RESERVED_PORTS.discard(port)


def send_unix_datagram(address: str, data: bytes) -> None:
    """Send a datagram to a Unix socket without blocking.

    Raises:
        OSError: the receiver is gone or busy, or the system has no Unix sockets.
    """
    if sys.platform == "win32":
        raise OSError(errno.EAFNOSUPPORT, "Windows has no Unix datagram sockets")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        sock.sendto(data, address)


# Files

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
    except (OSError, AttributeError):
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
    _LOCKS[fd] = os.getpid()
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
    is_own = _LOCKS.pop(fd) == os.getpid()  # A child that was forked without Python's hooks shares its parent's lock.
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
    if hasattr(os, "memfd_create") and Path("/proc/self/fd").is_dir():
        with os.fdopen(os.memfd_create("trioquorum-key"), "wb") as file:
            file.write(data)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        # Not a NamedTemporaryFile: Windows cannot open one of those a second time.
        with tempfile.TemporaryDirectory(prefix="trioquorum-") as folder:
            path = Path(folder, "data")
            path.write_bytes(data)
            yield str(path)


# This process

_OPEN_FILES_FALLBACK: Final = 10_240
"""macOS reports an unlimited hard limit, but may refuse a soft limit above this value (OPEN_MAX)."""


def open_files_max() -> int | None:
    """Return this process's limit on open descriptors; ``None`` if it has none."""
    if sys.platform == "win32":
        return None
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if soft == resource.RLIM_INFINITY else soft


def raise_open_file_limit() -> None:
    """Raise the soft limit on open files, which includes connections, as far as the system allows.

    Services and macOS shells start with a low soft limit for the sake of old programs, and are expected to raise it.
    """
    if sys.platform == "win32":
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, _OPEN_FILES_FALLBACK):
        if soft == resource.RLIM_INFINITY or (wanted != resource.RLIM_INFINITY and wanted <= soft):
            return
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return


def can_measure_memory() -> bool:
    """Return whether this system reports memory usage, so that a missing measurement is a failure."""
    return LINUX


def release_free_memory() -> None:
    """Return the free pages of the C heap to the system, if the C library can (glibc)."""
    if LINUX and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(0)


def resident_bytes() -> int | None:
    """Return the resident set size of this process; ``None`` where there is no ``/proc``."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:
        return None


def private_bytes(pid: int) -> int | None:
    """Return the resident memory of a process without its shared pages; ``None`` if it cannot be read."""
    try:
        pages = Path(f"/proc/{pid}/statm").read_bytes().split()
    except OSError:
        return None
    return (int(pages[1]) - int(pages[2])) * mmap.PAGESIZE


def limit_data_bytes(more_bytes: int) -> None:
    """Make allocations fail once this process has grown by ``more_bytes``. Only Linux enforces this."""
    if sys.platform == "linux":
        used = int(Path("/proc/self/statm").read_bytes().split()[5]) * mmap.PAGESIZE
        soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
        if soft == resource.RLIM_INFINITY or used + more_bytes < soft:
            resource.setrlimit(resource.RLIMIT_DATA, (used + more_bytes, hard))


def memory_rlimits() -> list[tuple[str, int, int]]:
    """Return the name, current usage and limit of each finite memory rlimit; empty where there is no ``/proc``."""
    if sys.platform != "linux":
        return []
    try:
        pages = Path("/proc/self/statm").read_bytes().split()
    except OSError:
        return []
    kinds = (("RLIMIT_AS", resource.RLIMIT_AS, pages[0]), ("RLIMIT_DATA", resource.RLIMIT_DATA, pages[5]))
    found = [(name, int(used) * mmap.PAGESIZE, resource.getrlimit(kind)[0]) for name, kind, used in kinds]
    return [each for each in found if each[2] != resource.RLIM_INFINITY]


def blocks_read() -> int:
    """Return the number of blocks that this process has read from disk; 0 on Windows."""
    if sys.platform == "win32":
        return 0
    return resource.getrusage(resource.RUSAGE_SELF).ru_inblock


def user_id() -> int | None:
    """Return the effective user id; ``None`` on Windows."""
    if sys.platform == "win32":
        return None
    return os.geteuid()


def lower_priority(increment: int) -> None:
    """Lower this process's scheduling priority, where possible."""
    if sys.platform != "win32":
        with suppress(OSError):
            os.nice(increment)


def after_fork(callback: Callable[[], object]) -> None:
    """Run ``callback`` in the child after each fork. Windows has no fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=callback)


LISTENERS: Final[WeakSet[socket.socket]] = WeakSet()
"""The listening sockets, which a forked child must not keep. ``bind_listener`` adds them."""
_LOCKS: Final[dict[int, int]] = {}  # the id of the process that opened each descriptor


def _release_inherited() -> None:
    """Drop the locks and listening sockets in a forked child, which would block a restart if the parent is killed.

    The null device replaces each descriptor, so that closing it later cannot close an unrelated file.
    """
    for fd in {*_LOCKS, *(each.fileno() for each in LISTENERS)} - {-1}:
        with suppress(OSError), Path(os.devnull).open("rb") as null:
            os.dup2(null.fileno(), fd, inheritable=False)


after_fork(_release_inherited)


def use_utf8_output() -> None:
    """Write UTF-8 and plain LF to redirected output on Windows, whose default code page cannot encode most text."""
    if WINDOWS:
        for stream in (sys.stdout, sys.stderr):
            if hasattr(stream, "reconfigure") and not stream.isatty():
                stream.reconfigure(encoding="utf-8", errors=stream.errors, newline="\n")


_INPUT_POLL_S: Final = 0.02


async def read_input_pipe() -> AsyncGenerator[bytes, None]:  # noqa: ASYNC900  (it holds nothing to clean up)
    """Yield the data that arrives on standard input, which must be a pipe, until its end."""
    if sys.platform == "win32":
        # A thread that blocks in a read would also block every other use of the handle, such as loading a DLL.
        with suppress(BrokenPipeError):
            while True:
                available = _winapi.PeekNamedPipe(msvcrt.get_osfhandle(0))[0]
                if available:
                    yield os.read(0, available)  # noqa: ASYNC119  (suppress() has no cleanup)
                await trio.sleep(_INPUT_POLL_S)
    else:
        os.set_blocking(0, False)
        while True:
            await trio.lowlevel.wait_readable(0)
            if not (data := os.read(0, 1 << 16)):
                return
            yield data


# Signals


def shutdown_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that stop a server; SIGHUP is excluded under ``nohup``."""
    if sys.platform == "win32":
        return signal.SIGINT, signal.SIGTERM, signal.SIGBREAK
    ignored = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return (signal.SIGINT, signal.SIGTERM) if ignored else (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def is_hangup(number: int) -> bool:
    """Return whether the signal is SIGHUP, which Windows does not have."""
    return bool(number == getattr(signal, "SIGHUP", None))


def has_terminal() -> bool:
    """Return whether this process has a controlling terminal, whose closing sends SIGHUP; services have none."""
    if sys.platform == "win32":
        return False
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True


@contextmanager
def signal_blocked(number: signal.Signals) -> Iterator[None]:
    """Block a signal during the block; processes started in it inherit the mask. Windows has no signal masks."""
    if sys.platform == "win32":
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, (number,))
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


# Child processes


def python_executable() -> tuple[str, dict[str, str]]:
    """Return this interpreter's program, and the environment variables that it needs.

    In a virtual environment on Windows ``sys.executable`` is a launcher, and pausing it would not pause Python.
    """
    base: str = getattr(sys, "_base_executable", sys.executable)
    if WINDOWS and base != sys.executable:
        return base, {"__PYVENV_LAUNCHER__": sys.executable}
    return sys.executable, {}


def own_process_group() -> dict[str, Any]:
    """Return the ``Popen`` options for a child that does not receive the terminal's Ctrl-C."""
    if sys.platform == "win32":
        return {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
    return {"start_new_session": True}


def set_paused(process: trio.Process, *, paused: bool) -> None:
    """Pause or resume a child process. Does nothing if it has exited."""
    if sys.platform != "win32":
        process.send_signal(signal.SIGSTOP if paused else signal.SIGCONT)
    elif process.poll() is None:
        handle = _winapi.OpenProcess(_winapi.PROCESS_ALL_ACCESS, False, process.pid)
        try:
            ntdll = ctypes.WinDLL("ntdll")
            (ntdll.NtSuspendProcess if paused else ntdll.NtResumeProcess)(ctypes.c_void_p(handle))
        finally:
            _winapi.CloseHandle(handle)


async def request_shutdown(process: trio.Process) -> None:
    """Ask a child process, which may be paused, to shut down cleanly.

    Windows has no SIGTERM between processes, so there the child must stop at the end of its standard input.
    """
    set_paused(process, paused=False)
    if WINDOWS and process.stdin is not None:
        await process.stdin.aclose()
    else:
        process.terminate()


def resolve_command(name: str) -> str:
    """Return the program to pass to ``Popen`` for a command. On Windows ``Popen`` alone does not find ``npm.cmd``."""
    return (shutil.which(name) or name) if WINDOWS else name


CAN_EXEC: Final = not WINDOWS
"""Whether ``exec_command`` and ``start_companion`` are available."""

_PARENT_POLL_S: Final = 0.02


def exec_command(command: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    """Replace this process with ``command``. As in a shell, an executable text file without ``#!`` is a shell script.

    Raises:
        OSError: the program is not found, or cannot be executed.
    """
    assert sys.platform != "win32"
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the command would inherit that.
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(command[0], list(command), environment)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    os.execve("/bin/sh", ["sh", shutil.which(command[0]) or command[0], *command[1:]], environment)


def start_companion(
    service: AbstractContextManager[dict[str, str]], report: Callable[[BaseException], int]
) -> dict[str, str] | int:
    """Enter ``service`` in a forked process, which leaves it when this process exits, even after ``exec_command``.

    Return the value of ``service``. The companion passes any error to ``report``; if it fails to start, return the
    exit code that ``report`` returned. This process must have no threads.

    The companion has its own session, so the terminal's signals do not reach it, and it keeps no inherited descriptor
    but standard error. Where there are pidfds, it is not a child of this process either, so that a command can wait
    for all its children, or kill them.
    """
    assert sys.platform != "win32"
    pid, pidfd = os.getpid(), None
    with suppress(AttributeError, OSError):
        pidfd = os.pidfd_open(pid)  # type: ignore[attr-defined, unused-ignore]
    reader, writer = os.pipe()
    if child := os.fork():
        os.close(writer)
        if pidfd is not None:
            os.close(pidfd)
            with suppress(ChildProcessError):  # SIGCHLD may be ignored.
                os.waitpid(child, 0)
        with os.fdopen(reader, "rb") as pipe:
            started: dict[str, str] | int = json.loads(pipe.readline() or "1")
        return started

    def reply(value: object) -> None:
        with suppress(BrokenPipeError):
            os.write(writer, json.dumps(value).encode() + b"\n")

    try:
        os.setsid()
        if pidfd is None or not os.fork():
            _close_descriptors(keep={2, writer, pidfd})
            with service as value:
                reply(value)
                if pidfd is not None:
                    select.select([pidfd], [], [])
                while os.getppid() == pid and pidfd is None:
                    time.sleep(_PARENT_POLL_S)
    except (Exception, BaseExceptionGroup) as error:  # noqa: BLE001  (top level: report the error and exit)
        reply(report(error))
    finally:
        os._exit(0)


def _close_descriptors(keep: set[int | None]) -> None:
    """Close all descriptors except ``keep``, and open the null device in place of standard input and output."""
    inherited = {0, 1}
    with suppress(OSError):
        inherited |= {int(each.name) for each in Path("/dev/fd").iterdir()}
    for fd in inherited - keep:
        with suppress(OSError):
            os.close(fd)
    for _ in range(2):
        os.open(os.devnull, os.O_RDWR)


def shell_quote(word: str) -> str:
    """Quote one argument of a command that is printed for the user to copy."""
    if WINDOWS:
        return f'"{word}"' if not word or any(char in " \t&|<>^(),;'" for char in word) else word
    return shlex.quote(word)
