"""Real file systems on disks that have a volatile write cache, and that can be rebuilt as of any earlier moment.

Each disk is a loop device on a FUSE file. A child process keeps the files in memory, and records writes and flushes.
All mounts are in a private mount namespace, and the loop devices detach themselves, so nothing outlives the process.
"""

import ctypes
import errno
import fcntl
import heapq
import itertools
import multiprocessing
import os
import random
import select
import signal
import struct
import subprocess
import time
from pathlib import Path

BLOCK, SIZE = 4096, 1 << 30  # On a larger disk, a server takes at most one snapshot per second.
LOOP_CTL_GET_FREE, LOOP_CONFIGURE = 0x4C82, 0x4C0A
ZERO = bytes(BLOCK)
LIBC = ctypes.CDLL(None, use_errno=True)
EXT4 = "mkfs.ext4 -q -F -b 4096 -N 4096 -J size=16 -E lazy_itable_init=0,lazy_journal_init=0"
FILE_SYSTEMS = {  # name: (type, mkfs, mount options)
    "ext4": ("ext4", EXT4, "data=ordered"),
    "ext4-writeback": ("ext4", EXT4, "data=writeback"),
    "xfs": ("xfs", "mkfs.xfs -q -f", ""),
    "btrfs": ("btrfs", "mkfs.btrfs -q -f", "nodiscard"),
}


class Recorder:
    """The child process. A recording is a first state and a list of (time, disk, blocks or None for a flush)."""

    def __init__(self, fds):
        self.fds, self.timers, self.serial = fds, [], itertools.count()
        self.live, self.events, self.saved, self.fault, self.faults = [{} for _ in fds], [], {}, None, 0
        self.base, self.delays = [], (0, 0)

    def load_images(self, name, paths):
        disks = [{} for _ in self.fds]
        for blocks, path in zip(disks, paths, strict=False):
            with path.open("rb") as file:
                at = 0
                while True:
                    try:
                        at = os.lseek(file.fileno(), at, os.SEEK_DATA)
                    except OSError:
                        break
                    if (data := os.pread(file.fileno(), BLOCK, at)) != ZERO:
                        blocks[at // BLOCK] = data
                    at += BLOCK
        self.saved[name] = (disks, [])

    def save(self, name):
        """Keep the recording up to now. Return its events as (time, disk, number of blocks or 0 for a flush)."""
        self.saved[name] = (self.base, list(self.events))
        return [(at, disk, len(blocks or ())) for at, disk, blocks in self.events]

    def rebuild(self, name, until, mode, seed):
        """Start a new recording from the disks as a power failure at the time ``until`` could have left them."""
        base, events = self.saved[name]
        rng, self.base, cached = random.Random(seed), [dict(each) for each in base], [[] for _ in base]
        for at, disk, blocks in events:
            if at >= until:
                break
            if blocks:
                cached[disk] += blocks
            else:
                self.base[disk].update(cached[disk])
                cached[disk] = []
        for disk, blocks in zip(self.base, cached, strict=False):
            share = {"none": 0, "all": 1}.get(mode, rng.choice((0.3, 0.5, 0.9)))
            for number, data in blocks:
                if mode == "sectors":
                    old = disk.get(number, ZERO)
                    parts = ((data if rng.random() < share else old)[at : at + 512] for at in range(0, BLOCK, 512))
                    disk[number] = b"".join(parts)
                elif rng.random() < share:
                    disk[number] = data
        self.live, self.events, self.fault = [dict(each) for each in self.base], [], None

    def set_delays(self, write_s, flush_s):
        """Set the mean latencies. Concurrent writes complete in any order, as on a disk with a command queue."""
        self.delays = (write_s, flush_s)

    def set_fault(self, what=None, code=errno.EIO, times=1 << 30):
        """Fail "flush", "all", or the writes that contain the bytes ``what``. Return the number of earlier failures."""
        self.fault, count, self.faults = what and (what, code, times), self.faults, 0
        return count

    def _error(self, data):
        if self.fault and self.faults < self.fault[2]:
            what = self.fault[0]
            if what == "all" or (what == "flush" if data is None else isinstance(what, bytes) and what in data):
                self.faults += 1
                return self.fault[1]
        return 0

    def _reply(self, disk, unique, body=b"", error=0):
        body = b"" if error else body
        os.writev(self.fds[disk], [struct.pack("<IiQ", 16 + len(body), -error, unique), body])

    def _read(self, disk, at, size):
        get = self.live[disk].get
        return b"".join(get(n, ZERO) for n in range(at // BLOCK, -(-(at + size) // BLOCK)))[at % BLOCK :][:size]

    def _complete(self, disk, unique, at, data):
        if error := self._error(data):
            self._reply(disk, unique, error=error)
            return
        blocks = None
        if data is not None:
            start, end = at - at % BLOCK, at + len(data)
            whole = self._read(disk, start, at - start) + data + self._read(disk, end, -end % BLOCK)
            blocks = [((start + i) // BLOCK, whole[i : i + BLOCK]) for i in range(0, len(whole), BLOCK)]
            self.live[disk].update(blocks)
        self.events.append((time.monotonic(), disk, blocks))
        self._reply(disk, unique, struct.pack("<II", len(data), 0) if blocks else b"")

    def _request(self, disk, request):
        opcode, unique = struct.unpack_from("<IQ", request, 4)
        if opcode == 26:  # INIT, with ASYNC_READ, BIG_WRITES, ASYNC_DIO and MAX_PAGES
            flags = 1 | 1 << 5 | 1 << 15 | 1 << 22
            self._reply(disk, unique, struct.pack("<IIIIHHIIH34x", 7, 31, 0, flags, 128, 128, 1 << 20, 1, 256))
        elif opcode in (3, 4):  # GETATTR, SETATTR
            self._reply(disk, unique, struct.pack("<Q8xQQQ36xII12xI4x", 3600, 1, SIZE, SIZE // 512, 0o100600, 1, BLOCK))
        elif opcode == 14:  # OPEN, with DIRECT_IO
            self._reply(disk, unique, struct.pack("<QI4x", 0, 1))
        elif opcode == 15:  # READ
            self._reply(disk, unique, self._read(disk, *struct.unpack_from("<QI", request, 48)))
        elif opcode in (16, 20):  # WRITE, FSYNC
            work = (struct.unpack_from("<Q", request, 48)[0], bytes(request[80:])) if opcode == 16 else (0, None)
            due = time.monotonic() + random.expovariate(1) * self.delays[opcode == 20]
            heapq.heappush(self.timers, (due, next(self.serial), disk, unique, *work))
        elif opcode not in (2, 36, 42):  # FORGET, INTERRUPT and BATCH_FORGET have no reply.
            self._reply(disk, unique, error=0 if opcode in (18, 25) else errno.ENOSYS)

    def run(self, pipe):
        pipe.recv()  # The files are mounted.
        buffer = memoryview(bytearray((1 << 20) + BLOCK))
        while True:
            wait = max(self.timers[0][0] - time.monotonic(), 0) if self.timers else None
            for ready in select.select([pipe, *self.fds], [], [], wait)[0]:
                if ready is pipe:
                    name, arguments = pipe.recv()
                    pipe.send(getattr(self, name)(*arguments))
                else:
                    self._request(self.fds.index(ready), buffer[: os.readv(ready, [buffer])])
            while self.timers and self.timers[0][0] <= time.monotonic():
                self._complete(*heapq.heappop(self.timers)[2:])


def _checked(result, what):
    if result:
        raise OSError(ctypes.get_errno(), f"{what}: {os.strerror(ctypes.get_errno())}")


def _mount(source, target, kind, options, flags=0):
    _checked(LIBC.mount(source.encode(), os.fsencode(target), kind.encode(), flags, options.encode()), f"mount {kind}")


class Disks:
    """Three disks, mounted at ``paths``. Moves this process, which must have one thread, into new namespaces."""

    def __init__(self, top):
        self.top, self.paths, self.mounted, self.made = top, [top / f"disk{n}" for n in range(3)], [], set()
        fds = [os.open("/dev/fuse", os.O_RDWR) for _ in self.paths]
        self.pipe, other = multiprocessing.Pipe()
        if not os.fork():
            self.pipe.close()
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # It ends when the pipe closes.
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            try:
                Recorder(fds).run(other)
            finally:
                os._exit(0)
        other.close()
        _checked(LIBC.unshare(0x20000 | 0x40000000), "unshare")  # mounts and network
        _mount("none", "/", "", "", 0x4000 | 0x40000)  # In the new namespace, make all mounts private.
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        for fd, path in zip(fds, self.paths, strict=False):
            path.mkdir()
            path.with_suffix(".img").touch()
            _mount("power-loss", path.with_suffix(".img"), "fuse", f"fd={fd},rootmode=100000,user_id=0,group_id=0")
            os.close(fd)
        self.pipe.send(None)

    def call(self, name, *arguments):
        self.pipe.send((name, arguments))
        return self.pipe.recv()

    def format(self, name, count):
        """Mount ``count`` empty file systems."""
        self.name, self.count = name, count
        if name not in self.made:
            images = [path.with_suffix(".new") for path in self.paths]
            for image in images:
                with image.open("wb") as file:
                    file.truncate(SIZE)
                subprocess.run([*FILE_SYSTEMS[name][1].split(), image], check=True, capture_output=True)
            self.call("load_images", name, images)
            self.made.add(name)
            for image in images:
                image.unlink()
        self.boot(name, 0, "none")

    def boot(self, recording, until, mode, seed=0):
        """Mount the disks as they were after a power failure. Every process that used them must have ended."""
        self.unmount()
        self.call("rebuild", recording, until, mode, seed)
        kind, _, options = FILE_SYSTEMS[self.name]
        for path in self.paths[: self.count]:
            with Path("/dev/loop-control").open() as control, path.with_suffix(".img").open("r+b", 0) as image:
                while path not in self.mounted:
                    with Path(f"/dev/loop{fcntl.ioctl(control, LOOP_CTL_GET_FREE)}").open("r+b", 0) as loop:
                        try:  # with AUTOCLEAR and DIRECT_IO
                            fcntl.ioctl(loop, LOOP_CONFIGURE, struct.pack("<II52xI240x", image.fileno(), 512, 4 | 16))
                        except OSError as error:
                            if error.errno == errno.EBUSY:
                                continue  # Another program took this device first.
                            raise
                        _mount(loop.name, path, kind, options)
                        self.mounted.append(path)

    def unmount(self):
        self.call("set_delays", 0, 0)
        while self.mounted:
            path, end = self.mounted.pop(), time.monotonic() + 10
            while (result := LIBC.umount2(os.fsencode(path), 0)) and time.monotonic() < end:
                time.sleep(0.05)
            _checked(result, "umount")

    def close(self):
        self.unmount()
        for path in self.paths:
            LIBC.umount2(os.fsencode(path.with_suffix(".img")), 2)
        self.pipe.close()
